"""Give the cluster and its members their ids, and check that a node's file and its flags belong together.

The founders' ids are hashes of what all their flags have in common: the peer URLs and the token. A member
that joins later gets its id from `member add`. All ids are below 2^63, so that signed 64-bit integers hold
them.

A new cluster's id is random (see `cluster.joining`). An existing cluster's may be the hash of its
founders' ids.

Invariant: an identity never changes after a node's first start has stored it.
"""

import hashlib
import secrets
from collections.abc import Iterable
from dataclasses import replace

from jobguard_store.config import NEW, NodeConfig
from jobguard_store.errors import StartupError
from jobguard_store.storage.database import Identity, InitialMember

NO_CLUSTER = 0
"""The cluster id of an empty founder that has not agreed on one with the others yet."""


def stable_id(parts: Iterable[str]) -> int:
    digest = hashlib.sha256("\0".join(parts).encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1 or 1


def identity_from(config: NodeConfig) -> Identity:
    """Compute the ids of a cluster and its founders as hashes of the flags that all founders share."""
    members = tuple(
        InitialMember(
            stable_id((config.initial_cluster_token, *sorted(voter.peer_urls))),
            voter.name,
            tuple(sorted(voter.peer_urls)),
        )
        for voter in config.initial_cluster
    )
    own = next(member for member in members if member.name == config.name)
    return Identity(hash_of_founders(members), own.id, own.name, members)


def hash_of_founders(members: Iterable[InitialMember]) -> int:
    return stable_id(("cluster", *(str(number) for number in sorted(member.id for member in members))))


def founding_identity(config: NodeConfig) -> Identity:
    """Return the identity that an empty founder starts with. Only a single founder knows its cluster's id."""
    flagged = identity_from(config)
    return replace(flagged, cluster_id=NO_CLUSTER if len(flagged.initial_members) > 1 else new_id())


def new_id() -> int:
    return secrets.randbits(63) or 1


def restored_identity(config: NodeConfig, digest: bytes, skipped: int) -> Identity:
    """Return the identity of a member that is restored from the backup whose SHA-256 is `digest`.

    All members that are restored from the same backup, with the same number of `skipped` revisions, agree on
    their ids.
    """
    founders = identity_from(config)
    origin = digest.hex(), str(skipped)
    members = tuple(
        InitialMember(stable_id((*origin, f"{member.id:x}")), member.name, member.peer_urls)
        for member in founders.initial_members
    )
    own = next(member for member in members if member.name == config.name)
    agreed = stable_id(("restored", *origin, f"{founders.cluster_id:x}"))
    # A member that is restored alone draws a random cluster id, because the same backup may be restored
    # again, as yet another cluster.
    return Identity(agreed if len(members) > 1 else new_id(), own.id, own.name, members)


def check_same_cluster(stored: Identity, config: NodeConfig) -> None:
    """Raise StartupError if the node's file belongs to another cluster or member than its flags describe."""
    # Founders are compared only if both sides name them. The file of a member that joined later does not.
    # With --initial-cluster-state existing, the flags name the current members instead.
    flagged = {member.id for member in identity_from(config).initial_members}
    founders = {member.id for member in stored.initial_members}
    if config.initial_cluster_state == NEW and founders and founders != flagged:
        names = ", ".join(sorted(member.name for member in stored.initial_members))
        raise StartupError(
            f"{config.data_dir} belongs to cluster {stored.cluster_id:x} ({names}), but --initial-cluster "
            "and --initial-cluster-token describe another one: use the flags it was made with, or "
            "--initial-cluster-state existing if the members have changed since. To start an empty node "
            "instead, use another --data-dir."
        )
    if stored.name != config.name:
        raise StartupError(
            f"{config.data_dir} belongs to member {stored.name!r}, but --name is {config.name!r}: "
            "every member needs a --data-dir of its own."
        )
