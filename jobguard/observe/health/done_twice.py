"""Find the work that was done twice within the last day.

The digest's worker freezes, and a rerun sends the digest. Then the first worker wakes up, and finishes too.
The store rejects that outcome, but keeps a `LateFinish`. Together with the rerun's success, that is two.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from jobguard.observe.facts.runs import verdicts_of_repeats
from jobguard.observe.health.concern import Concern, digest, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.reader import Reader
from jobguard.observe.wording import as_argument, clock, named
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done, LateFinish, Verdict

_SHOWN_FOR = timedelta(days=1)
# Each run costs a reading of its verdicts, and one outage may supersede thousands.
_RUNS_MAX = 50


@dataclass(frozen=True, slots=True)
class DoneTwice:
    """The work of a `run` was finished by each of these `processes`, for the last time `at` that moment."""

    run: Occurrence
    processes: Sequence[str]
    at: datetime


def done_twice(reader: Reader, finishes: Iterable[LateFinish], now: datetime) -> list[DoneTwice]:
    """Return the runs whose work a late finish has doubled, the latest first."""
    by_period = defaultdict[Occurrence, list[LateFinish]](list)
    for finish in sorted(finishes, key=lambda late: late.finished, reverse=True):
        if now - finish.finished < _SHOWN_FOR:
            by_period[finish.occurrence.original].append(finish)
    doubled = []
    for late in list(by_period.values())[:_RUNS_MAX]:
        run = min(finish.occurrence for finish in late)
        own, repeats = reader.read(reader.keys.done(run), verdicts_of_repeats(reader.keys, run)).ranges
        successes = [done for done in readable([*own, *repeats], Done) if _has_done_the_work(done)]
        ends: list[LateFinish | Done] = [*late, *successes]
        if len(ends) > 1:
            ends.sort(key=lambda end: end.finished)
            doubled.append(DoneTwice(run, [f"{end.host} pid {end.pid}" for end in ends], ends[-1].finished))
    return doubled


def _has_done_the_work(done: Done) -> bool:
    return done.verdict is Verdict.RAN or (done.verdict is Verdict.UNRECORDED and not done.error)


def concern_about(doubled: Sequence[DoneTwice]) -> Concern:
    """Return one concern for all runs. The latest stands for them."""
    latest = doubled[0]
    run = latest.run
    count = len(latest.processes)
    # Each further run makes a new cause, so an acknowledgement covers only the runs before it.
    key = (run.job, run.stamp)
    return system_concern(
        Kind.DONE_TWICE,
        key,
        since=latest.at,
        run=run,
        jobs_named=named({twice.run.job for twice in doubled}),
        job=run.job,
        quoted=as_argument(run.job),
        due=clock(run.nominal, with_date=True),
        stamp=run.stamp,
        times="twice" if count == 2 else f"{count} times",
        processes=", and by ".join(latest.processes),
        others=f" In all, this has happened to {len(doubled)} runs." if doubled[1:] else "",
        cause=digest(Kind.DONE_TWICE.value, key),
    )
