"""Show how many of the tasks that a run has sent have succeeded, have failed, or are outstanding."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta

import msgspec
from msgspec.structs import replace

from jobguard.etcd.wire import RangeRequest
from jobguard.observe.reader import Reader, readable_by_name
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.subtasks import FailedDays, SubtaskError, Tally


class RunSubtasks(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks that a run has sent, and those that they have sent.

    `outstanding` ones may be waiting or running. After `subtasks_timeout` without any report, they count as
    `not_reported` instead: they were lost, ran on a worker without jobguard, or take longer than that.
    `too_many_failed` goes by the policy `subtasks_may_fail`. `errors` has the first ten kinds of failure. If
    `incomplete`, more tasks were sent than a run follows. `text` says it in a few words.
    """

    sent: int
    succeeded: int
    failed: int
    outstanding: int
    not_reported: int
    text: str
    too_many_failed: bool = False
    incomplete: bool = False
    last_ended_at: datetime | None = None
    errors: list[SubtaskError] = []

    @property
    def counts(self) -> str:
        left = self.not_reported or self.outstanding
        word = "not reported" if self.not_reported else "outstanding"
        return f"{self.succeeded:,} succeeded, {self.failed:,} failed, {left:,} {word}"

    @property
    def other_failures(self) -> int:
        return self.failed - sum(each.count for each in self.errors)


def subtasks_of(reader: Reader, runs: Iterable[Occurrence]) -> dict[Occurrence, RunSubtasks]:
    """Return the subtasks of those runs that have any. It reads one range for each job."""
    by_job: dict[str, list[bytes]] = {}
    for run in runs:
        by_job.setdefault(run.job, []).append(reader.keys.subtasks(run))
    asked = [RangeRequest(key=min(each), range_end=max(each) + b"\0") for each in by_job.values()]
    return {run: _shown(tally, reader.client.store_time()) for run, tally in _tallies(reader, asked)}


def with_failed_subtasks(reader: Reader, job: str | None, since: datetime) -> set[Occurrence]:
    """Return the runs from `since` on of which too many subtasks have failed.

    It reads only the jobs that `FailedDays` knows, so it may miss runs whose verdict is *failed*.
    """
    days = readable_by_name(reader.keys, reader.read_one(reader.part("subtask-days")), FailedDays)
    day = since.astimezone(UTC).date()
    jobs = [name for name, its in days.items() if job in (None, name) and its.runs and max(its.runs) >= day]
    first = since.replace(microsecond=0) - timedelta(seconds=1)  # "00Z" follows "00.000001Z"
    asked = [
        replace(reader.part("subtasks", name), key=reader.keys.subtasks(Occurrence(name, first)))
        for name in jobs
    ]
    return {run for run, tally in _tallies(reader, asked) if tally.has_too_many_failed}


def _tallies(reader: Reader, asked: list[RangeRequest]) -> Iterator[tuple[Occurrence, Tally]]:
    found = (kv for kvs in reader.read_each(asked) for kv in kvs)
    return ((reader.keys.occurrence(kv.key), each) for kv in found for each in readable([kv], Tally))


def _shown(tally: Tally, now: datetime) -> RunSubtasks:
    is_silent = tally.is_silent(now)
    return RunSubtasks(
        sent=tally.sent,
        succeeded=tally.succeeded,
        failed=tally.failed,
        outstanding=0 if is_silent else tally.outstanding,
        not_reported=tally.outstanding if is_silent else 0,
        text=tally.text(is_silent=is_silent),
        too_many_failed=tally.has_too_many_failed,
        incomplete=tally.cut,
        last_ended_at=tally.last_ended,
        errors=tally.errors,
    )
