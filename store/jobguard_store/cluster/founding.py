"""Let the empty founders of a cluster agree on its id, which is random.

A cluster that has lost all its data starts again with the same flags. Its id must differ, or clients would
take it for the old one, and fencing tokens would start again under the same id.

Each empty founder keeps asking the others for their member list. If one of them has a cluster, the asker
takes its place there, or is refused. If all are empty, the first by name draws the id, and the others learn
it from its next answer. A majority does the same after ALL_FOUNDERS_S, unless one of them has ever seen a
cluster at these addresses: that cluster's last copy may just be down. With initial users, it always waits.

Invariant: a founder exchanges no Raft message before the cluster's id is on its disk. So even if a split
network lets two founders draw an id, at most one of the two clusters has a majority.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Mapping
from pathlib import Path

from jobguard_store.cluster.identity import identity_from, new_id
from jobguard_store.cluster.joining import ask_others, newest, place_in
from jobguard_store.cluster.messages import Roster
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StartupError

log = logging.getLogger("jobguard_store.founding")

ALL_FOUNDERS_S = 10.0
"""How long a majority of empty founders waits for the rest, which may have data."""
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.02, 1.0


async def agree_on_id(config: NodeConfig, asked_by: Collection[str]) -> int:
    """Return the id of this founder's cluster. Raises StartupError if that cluster has no place for it.

    `asked_by` has the names of the empty founders that have asked this one, and grows meanwhile.
    """
    loop = asyncio.get_running_loop()
    began, logged = loop.time(), False
    flagged = identity_from(config)
    heard = {config.name}
    while True:
        rosters = await ask_others(config, as_founder=True)
        if (roster := newest(rosters)) is not None:
            return _id_to_adopt(config, roster)
        empty = {name: each for name, each in rosters.items() if each.founders == flagged.cluster_id}
        # A founder that comes before this one may have drawn an id already, even if it is silent now.
        heard.update(empty, asked_by)
        waited = loop.time() - began
        silent = [each.name for each in config.initial_cluster if each.name not in (config.name, *empty)]
        if config.name == min(heard) and (not silent or _majority_may_found(config, empty, waited)):
            if silent:
                log.warning("founding a new, empty cluster without %s", ", ".join(silent))
            return new_id()
        if silent and waited >= ALL_FOUNDERS_S and not logged:
            logged = True
            log.warning("no cluster yet: waiting for %s, with the same --initial-cluster", ", ".join(silent))
        await asyncio.sleep(min(_PAUSE_S_MIN + waited / 10, _PAUSE_S_MAX))


def _majority_may_found(config: NodeConfig, empty: Mapping[str, Roster], waited: float) -> bool:
    if config.initial_users:  # it would serve nobody, because turning authentication on needs all founders
        return False
    if has_seen_a_cluster(config) or any(each.has_seen_a_cluster for each in empty.values()):
        return False
    return waited >= ALL_FOUNDERS_S and 2 * (len(empty) + 1) > len(config.initial_cluster)


def _id_to_adopt(config: NodeConfig, roster: Roster) -> int:
    place = place_in(config, roster)
    if isinstance(place, str):
        with contextlib.suppress(OSError):  # the reason for the refusal matters more
            _note(config).write_text(f"{roster.cluster_id:x}\n")
        raise StartupError(place)
    if not place.initial_members:  # this process already runs under a founder's id
        raise StartupError(f"this node was added to cluster {place.cluster_id:x}: start it again to join.")
    return place.cluster_id


def has_seen_a_cluster(config: NodeConfig) -> bool:
    """Whether a running cluster has refused this empty node before."""
    return _note(config).exists()


def _note(config: NodeConfig) -> Path:
    return config.data_dir / "refused-by"
