"""Warn that the store has come back empty, for a day or until an operator acknowledges it."""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

from jobguard.etcd.wire import KeyValue
from jobguard.observe.consistent_reads import readable
from jobguard.observe.facts.store_notices import Notice
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.alarm import Emptied

EMPTIED: Final = "emptied"
SHOWN_FOR = timedelta(days=1)


def emptied(kvs: Iterable[KeyValue], cluster_id: int, now: datetime) -> Iterator[Notice]:
    for each in readable(kvs, Emptied):
        if each.cluster == cluster_name(cluster_id) and now - each.at < SHOWN_FOR:
            yield Notice(
                check=EMPTIED,
                urgent=True,
                headline="The store has lost its data",
                text=f"It came back empty on {each.at:%Y-%m-%d %H:%M} UTC, as cluster {each.cluster} instead "
                f"of {each.former}. Run-time schedules, pauses, config values and history are gone, and "
                "fencing rejects the new tokens.",
                fix='start the nodes with their old data, or restore a backup: see "The store is suddenly '
                'empty" in docs/operations.md. To keep the new store, call `move` on each fencing guard, and '
                f"run: jobguard acknowledge {EMPTIED}",
            )
