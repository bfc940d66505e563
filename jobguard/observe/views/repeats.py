"""Find the repeats of a run: the runs that an operator has started for the same planned time.

Each repeat is due one microsecond after the one before.
"""

from collections.abc import Sequence
from datetime import timedelta

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import read, read_each
from jobguard.observe.facts.runs import WENT_WRONG, Run, as_run, unended, with_subtasks
from jobguard.runs.keys import REPEATS, Keys, Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done, Verdict

_MICROSECOND = timedelta(microseconds=1)


def latest_repeat(client: Client, run: Occurrence, *, stale: bool = False) -> Run | None:
    """Return the last repeat of a run, whether it has ended or not. None if the run was not repeated."""
    keys = Keys(client.namespace)
    # Read the open runs before the verdicts, so that a repeat that ends between the two reads is found.
    going, _ = unended(client, keys, run.job, stale)
    (kvs,) = read(client, [_repeats(keys, run)], stale=stale).ranges
    found = [*map(as_run, readable(kvs, Done)), *going]
    repeats = (each for each in found if run.nominal < each.nominal_time < run.nominal + REPEATS)
    last = max(repeats, key=lambda each: each.nominal_time, default=None)
    return last and with_subtasks(client, [last], stale=stale)[0]


def successful_repeats(client: Client, runs: Sequence[Run], *, stale: bool = False) -> dict[str, Run]:
    """Return the repeat that succeeded for each run that went wrong and has one, by that run's id."""
    keys = Keys(client.namespace)
    wrong = [run for run in runs if run.verdict in WENT_WRONG or run.shown_as != run.verdict]
    repeats = read_each(client, [_repeats(keys, run.occurrence) for run in wrong], stale=stale)
    ran = {
        run.id: as_run(done)
        for run, kvs in zip(wrong, repeats, strict=True)
        for done in readable(kvs, Done)
        if done.verdict is Verdict.RAN and done.nominal > run.nominal_time
    }
    in_full = zip(ran, with_subtasks(client, list(ran.values()), stale=stale), strict=True)
    return {id: repeat for id, repeat in in_full if repeat.shown_as == Verdict.RAN}


def _repeats(keys: Keys, run: Occurrence) -> RangeRequest:
    first, end = (keys.done(Occurrence(run.job, run.nominal + later)) for later in (_MICROSECOND, REPEATS))
    return RangeRequest(key=first, range_end=end)
