"""Find the repeat that has succeeded for a run that went wrong."""

from collections.abc import Sequence
from datetime import timedelta

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest, int64
from jobguard.observe.consistent_reads import read
from jobguard.observe.facts.runs import WENT_WRONG, Run, as_run
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode_known
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.transaction_parts import TOGETHER

_MICROSECOND = timedelta(microseconds=1)
_REPEATS_MAX = 20
"""Each repeat of a run is due one microsecond after the one before."""


def successful_repeats(client: Client, runs: Sequence[Run], *, stale: bool = False) -> dict[str, Run]:
    """Return the repeat that succeeded for each run that went wrong and has one, by that run's id."""
    keys, wrong = Keys(client.namespace), [run for run in runs if run.verdict in WENT_WRONG]
    found = {}
    for position in range(0, len(wrong), TOGETHER):
        part = wrong[position : position + TOGETHER]
        ranges = read(client, [_repeats(keys, run) for run in part], stale=stale).ranges
        for run, kvs in zip(part, ranges, strict=True):
            for done in decode_known((kv.value for kv in kvs), Done):
                if done.verdict is Verdict.RAN:
                    found[run.id] = as_run(done)
    return found


def _repeats(keys: Keys, run: Run) -> RangeRequest:
    first, end = (
        keys.done(Occurrence(run.job, run.nominal_time + count * _MICROSECOND)) for count in (1, _REPEATS_MAX)
    )
    return RangeRequest(key=first, range_end=end, limit=int64(_REPEATS_MAX))
