"""Say how many calls a `limit` has dropped, or an outage has made skip each other, within the last day."""

from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime

from jobguard.etcd.wire import KeyValue
from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.wording import counted
from jobguard.runs.call_limits import DROPS_KEPT, DroppedCalls
from jobguard.runs.records.encoding import readable


def dropped_calls(kvs: Iterable[KeyValue], now: datetime) -> Iterator[Concern]:
    """Yield one concern for each task."""
    by_task = Counter[tuple[str, bool]]()
    for kv in kvs:
        for record in readable([kv], DroppedCalls):
            if now - record.hour < DROPS_KEPT:
                by_task[record.task, record.piled_up] += int(kv.version)
    for (task, piled_up), count in sorted(by_task.items()):
        kind = Kind.SKIPPED_CALLS if piled_up else Kind.DROPPED_CALLS
        yield system_concern(kind, task, task=task, calls=counted(count, "call"))
