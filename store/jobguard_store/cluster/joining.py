"""Find the ids of a node that has no data yet: join a running cluster, or found one with the others.

A node that joins is a founder that starts late, or `member add` has given it an id. It asks all members for
the member list, and finds its entry there by its peer URLs. If the lists differ, the member that has applied
the most log entries is right. A member that lags may still list an earlier node that had the same URLs.

Invariant: a node without data never takes the id of a member that has run before. It would not know how that
member had voted, and could vote a second time in the same term.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from jobguard.etcd.tls import explained
from jobguard_store.addresses import Address, address
from jobguard_store.cluster.identity import NO_CLUSTER, identity_from, new_id
from jobguard_store.cluster.members import about, data_is_gone, was_removed
from jobguard_store.cluster.messages import Roster, RosterRequest
from jobguard_store.cluster.transport import BadFrame, encode_frame, read_frame
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StartupError, TooOld
from jobguard_store.raft.configuration import Configuration, Member
from jobguard_store.storage.database import Identity
from jobguard_store.tls import PeerTls

log = logging.getLogger("jobguard_store.joining")

# The members may still be starting, or may not have applied the entry that adds this node.
JOIN_TIMEOUT_S = 10.0
ASK_AGAIN_S = 0.5
ANSWER_S = 2.0
ALL_FOUNDERS_S = 10.0
"""How long a majority of empty founders waits for the rest, which may have data."""
_PAUSE_S_MIN = 0.02
_PAUSE_S_MAX = 1.0


# --- joining a cluster --------------------------------------------------------------------------------------


async def join(config: NodeConfig) -> Identity:
    """Ask the members for the identity that `member add` gave this node. Raises StartupError."""
    urls = _urls_of_others(config)
    if not urls:
        raise StartupError(
            f"{config.data_dir.absolute()} is empty, and --initial-cluster-state existing needs members to "
            "ask: add the others to --initial-cluster (initial-cluster in store.toml), as name=url,name=url."
        )
    loop = asyncio.get_running_loop()
    deadline = loop.time() + JOIN_TIMEOUT_S
    reason = f"no member of the cluster answers at {', '.join(urls)}."
    while True:
        rosters = await ask_others(config)
        if (roster := newest(rosters)) is not None:
            place = place_in(config, roster)
            if isinstance(place, Identity):
                return place
            reason = place
            has_run = _with_our_urls(config, Configuration.decode(roster.configuration)) is not None
            if has_run and len(rosters) == len(config.initial_cluster) - 1:
                # All members have answered, so none can know a newer member list.
                raise StartupError(reason)
        if loop.time() >= deadline:
            raise StartupError(reason)
        await asyncio.sleep(ASK_AGAIN_S)


async def free_place(config: NodeConfig) -> Identity | None:
    """Ask the members once, and return the identity that their cluster has for an empty node, if any."""
    roster = newest(await ask_others(config))
    place = place_in(config, roster) if roster is not None else None
    return place if isinstance(place, Identity) else None


def place_in(config: NodeConfig, roster: Roster) -> Identity | str:
    """Return the identity of an empty node in the cluster of `roster`, or why it has none. Raises TooOld."""
    configuration = Configuration.decode(roster.configuration)
    if configuration.level > config.level:
        raise TooOld("the cluster", configuration.level, config.level)
    member = _with_our_urls(config, configuration)
    flagged = identity_from(config)
    if member is None:
        gone = flagged.member_id in configuration.removed
        return f"{was_removed(flagged.member_id)}." if gone else _not_added(config)
    said = about(member)
    if not said.name:
        return Identity(roster.cluster_id, member.id, config.name, ())
    # A member announces its client URLs as soon as it runs.
    if said.client_urls:
        return _has_run_before(config, member.id, said.name)
    if member.id == flagged.member_id and flagged.cluster_id in (roster.founders, roster.cluster_id):
        return replace(flagged, cluster_id=roster.cluster_id)
    return (
        f"cluster {roster.cluster_id:x} was restored, or founded with another --initial-cluster or "
        "--initial-cluster-token: set this node up like the others, or run `jobguard cluster member replace "
        f"{said.name}`."
    )


async def refuse_former_data(config: NodeConfig, identity: Identity) -> None:
    """Raise StartupError if another cluster than that of this node's data awaits a new member here.

    That happens after a restore. Two nodes with their former data would bring the former cluster back.
    """
    for name, roster in (await ask_others(config)).items():
        member = _with_our_urls(config, Configuration.decode(roster.configuration))
        if roster.cluster_id != identity.cluster_id and member is not None and not about(member).name:
            raise StartupError(
                f"{config.data_dir.absolute()} has data of cluster {identity.cluster_id:x}, but {name} has "
                f"added this node to cluster {roster.cluster_id:x}. If {name} was restored or recovered, "
                f"move that folder away, and start this node again. If {name} has lost its data, keep the "
                f"folder, and stop {name}."
            )


async def removed(config: NodeConfig, identity: Identity) -> bool:
    """Ask the other members whether this node was removed from the cluster."""
    return any(
        roster.cluster_id == identity.cluster_id
        and identity.member_id in Configuration.decode(roster.configuration).removed
        for roster in (await ask_others(config)).values()
    )


def newest(rosters: Mapping[str, Roster]) -> Roster | None:
    """Return the list of the member that has applied most. None if no member of a cluster has answered."""
    of_members = (roster for roster in rosters.values() if roster.cluster_id != NO_CLUSTER)
    return max(of_members, key=lambda roster: roster.index, default=None)


def _urls_of_others(config: NodeConfig) -> list[str]:
    return [url for voter in config.initial_cluster if voter.name != config.name for url in voter.peer_urls]


def _with_our_urls(config: NodeConfig, configuration: Configuration) -> Member | None:
    for member in configuration.members:
        if sorted(about(member).peer_urls) == sorted(config.initial_advertise_peer_urls):
            return member
    return None


def _has_run_before(config: NodeConfig, member_id: int, name: str) -> str:
    return (
        f"{config.data_dir.absolute()} is empty, but {data_is_gone(member_id, name)}. "
        "If that data is in another folder, start it with that --data-dir instead."
    )


def _not_added(config: NodeConfig) -> str:
    return (
        f"the cluster has no member with the peer URLs {', '.join(config.initial_advertise_peer_urls)}: "
        f"run `jobguard cluster member add {config.name} --peer-urls "
        f"{','.join(config.initial_advertise_peer_urls)}`, and start it again."
    )


# --- founding a cluster -------------------------------------------------------------------------------------
# The empty founders agree on a random id for their cluster. A cluster that has lost all its data starts again
# with the same flags. Its id must differ, or clients would take it for the old one, and fencing tokens would
# start again under the same id.
#
# Each empty founder keeps asking the others for their member list. If one of them has a cluster, the asker
# takes its place there, or is refused. If all are empty, the first by name draws the id, and the others learn
# it from its next answer. A majority does the same after ALL_FOUNDERS_S, unless one of them has ever seen a
# cluster at these addresses: that cluster's last copy may just be down. With initial users, it always waits.
#
# Invariant: a founder exchanges no Raft message before the cluster's id is on its disk. So even if a split
# network lets two founders draw an id, at most one of the two clusters has a majority.


async def agree_on_id(config: NodeConfig, asked_by: Collection[str]) -> int:
    """Return the id of this founder's cluster. Raises StartupError if that cluster has no place for it.

    `asked_by` has the names of the empty founders that have asked this one, and grows meanwhile.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    logged = False
    flagged = identity_from(config)
    heard = {config.name}
    while True:
        rosters = await ask_others(config, as_founder=True)
        if (roster := newest(rosters)) is not None:
            return _id_to_adopt(config, roster)
        empty = {name: roster for name, roster in rosters.items() if roster.founders == flagged.cluster_id}
        # A founder whose name sorts before ours may have drawn an id already, even if it is silent now.
        heard.update(empty, asked_by)
        waited = loop.time() - began
        silent = [voter.name for voter in config.initial_cluster if voter.name not in (config.name, *empty)]
        if config.name == min(heard) and (not silent or _majority_may_found(config, empty, waited)):
            if silent:
                log.warning("founding a new, empty cluster without %s", ", ".join(silent))
            return new_id()
        if silent and waited >= ALL_FOUNDERS_S and not logged:
            logged = True
            log.warning("no cluster yet: waiting for %s, with the same --initial-cluster", ", ".join(silent))
        await asyncio.sleep(min(_PAUSE_S_MIN + waited / 10, _PAUSE_S_MAX))


def _majority_may_found(config: NodeConfig, empty: Mapping[str, Roster], waited: float) -> bool:
    # A majority could serve no client, because turning authentication on needs all founders.
    if config.initial_users:
        return False
    if has_seen_a_cluster(config) or any(roster.has_seen_a_cluster for roster in empty.values()):
        return False
    return waited >= ALL_FOUNDERS_S and 2 * (len(empty) + 1) > len(config.initial_cluster)


def _id_to_adopt(config: NodeConfig, roster: Roster) -> int:
    place = place_in(config, roster)
    if isinstance(place, str):
        # An error in writing the note must not hide the reason for the refusal.
        with contextlib.suppress(OSError):
            _note(config).write_text(f"{roster.cluster_id:x}\n")
        raise StartupError(place)
    # This process already runs under a founder's id, and cannot switch to the id of an added member.
    if not place.initial_members:
        raise StartupError(f"this node was added to cluster {place.cluster_id:x}: start it again to join.")
    return place.cluster_id


def has_seen_a_cluster(config: NodeConfig) -> bool:
    """Whether a running cluster has refused this empty node before."""
    return _note(config).exists()


def _note(config: NodeConfig) -> Path:
    return config.data_dir / "refused-by"


# --- asking the other members -------------------------------------------------------------------------------


async def ask_others(config: NodeConfig, *, as_founder: bool = False) -> dict[str, Roster]:
    """Ask the other members in --initial-cluster for their member lists. Return the answers by name."""
    others = [voter for voter in config.initial_cluster if voter.name != config.name]
    asked = [(voter.name, address(url)) for voter in others for url in voter.peer_urls]
    tls = PeerTls(config.peer_tls) if any(where.tls for _, where in asked) else None
    request = RosterRequest(founder=config.name if as_founder else "")
    answers = await asyncio.gather(*(ask(where, tls, request, ANSWER_S) for _, where in asked))
    return {name: roster for (name, _), roster in zip(asked, answers, strict=True) if roster is not None}


async def ask(where: Address, tls: PeerTls | None, request: RosterRequest, within_s: float) -> Roster | None:
    """Ask one address for its member list. Return None if no node answers there."""
    try:
        async with asyncio.timeout(within_s):
            context = tls and tls.context(tls=where.tls)
            reader, writer = await asyncio.open_connection(where.host, where.port, ssl=context)
            try:
                writer.write(encode_frame(request))
                answer = await read_frame(reader)
            finally:
                writer.close()
    except ssl.SSLError as error:
        whom = f"the member at {where.host}:{where.port}"
        log.warning("%s", explained(error, whom, "--peer-trusted-ca-file"))
        return None
    except OSError, EOFError, TimeoutError, BadFrame, ValueError, TypeError:
        # An impossible host name raises ValueError or TypeError.
        return None
    return answer if isinstance(answer, Roster) else None
