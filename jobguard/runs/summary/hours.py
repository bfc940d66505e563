"""Count a job's runs that went as they should, for each hour of the last two days.

The daily report says "1,437 of 1,440 runs succeeded". But the history of a minutely job holds less than a
day, so most of those verdicts are gone by then. The three bad runs are in setbacks.py. The good ones are
counted here, along with those that were skipped behind another run.
"""

from collections.abc import Iterator
from datetime import timedelta

import msgspec

from jobguard.runs.periods import Work, is_overlapped, work_of
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.setbacks import KEPT, hour_of
from jobguard.system.struct_types import build_decoders, structs_in

_HOURS = KEPT // timedelta(hours=1)


class Hours(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How many runs have `worked`, and how many were `overlapped` by another run and so were skipped.

    Each list begins with the runs that ended in the hour `last`, as by `hour_of`, and goes back from there.
    """

    last: int = 0
    worked: list[int] = []
    overlapped: list[int] = []

    def each(self) -> Iterator[tuple[int, int, int]]:
        """Yield each hour with its two counts."""
        for ago in range(max(len(self.worked), len(self.overlapped))):
            yield self.last - ago, sum(self.worked[ago : ago + 1]), sum(self.overlapped[ago : ago + 1])


def has_worked(done: Done) -> bool:
    """Whether a run counts as a success. An unrecorded run needs a look, but its body has finished."""
    return work_of(done) is Work.DONE or done.verdict is Verdict.UNRECORDED


def counted(hours: Hours | None, done: Done) -> Hours:
    """Return the counts with one more verdict."""
    hours = hours or Hours()
    hour = hour_of(done.finished)
    last = max(hours.last, hour)
    passed = min(last - hours.last, _HOURS)
    ago = last - hour
    return Hours(
        last=last,
        worked=_plus(hours.worked, passed, ago, done.count * has_worked(done)),
        overlapped=_plus(hours.overlapped, passed, ago, done.count * is_overlapped(done)),
    )


def _plus(counts: list[int], passed: int, ago: int, runs: int) -> list[int]:
    """Move the counts back by the hours that have `passed`, and add some `runs` of so many hours `ago`."""
    counts = ([0] * passed + counts)[:_HOURS]
    if runs and ago < _HOURS:
        counts += [0] * (ago + 1 - len(counts))
        counts[ago] += runs
    while counts and not counts[-1]:
        counts.pop()
    return counts


build_decoders(*structs_in(globals()))
