"""Show how many of the tasks that a run has sent have succeeded, have failed, are lost or outstanding.

The store keeps a run's `Tally`, which is mostly bitmaps. `RunSubtasks` is what people see of it, such as "3
of 412 subtasks failed", with the errors of those three.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta

import msgspec
from msgspec.structs import replace

from jobguard.etcd.wire import RangeRequest
from jobguard.observe.reader import Reader, last_written, readable_by_name
from jobguard.observe.wording import counted, retries_text
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Retries
from jobguard.runs.records.subtasks import Cause, SubtaskError, SubtaskSummary, Tally, Undone
from jobguard.runs.records.worker import Worker
from jobguard.runs.subtasks import counting, patience, problems

_TALLIES_SEARCHED = 500


class RunSubtasks(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks that a run has sent, and those that they have sent.

    - `outstanding` ones are waiting or running.
    - `lost` ones were given up when their patience had ended.
    - `not_reported` ones were given up, too, but a worker may have done them that cannot report.
      `why_not_reported` says more.
    - `dropped` ones are among the `failed`. They got no place under their task's `limit`.
    - `skipped` ones did not run, because another call held their `lock`. They have neither succeeded nor
      failed.
    - `text` says all this in a few words.
    - `too_many_failed` goes by the policy `subtasks_may_fail`, and counts lost subtasks, too.
    - `incomplete`: some subtasks could not be counted.
    - `errors` has the first kinds of failure and loss.
    - `repeat_warning` says what would go wrong in a repeat of the run, if not all have succeeded.
    - `retrying` describes the subtask that has been retrying longest, which is a call of `retrying_task`.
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
    lost: int = 0
    # This is true if the lost subtasks are the problem, and not the failed ones.
    is_loss: bool = False
    why_not_reported: str = ""
    repeat_warning: str = ""
    retrying: Retries | None = None
    retrying_task: str = ""
    dropped: int = 0
    skipped: int = 0

    @property
    def about_retries(self) -> str:
        return f"A call of {self.retrying_task} {retries_text(self.retrying)}" if self.retrying else ""

    @property
    def counts(self) -> str:
        rest = (self.lost, "lost"), (self.not_reported, "not reported"), (self.outstanding, "outstanding")
        words = [f"{count:,} {word}" for count, word in rest if count] or ["0 outstanding"]
        unrun = (self.dropped, "dropped"), (self.skipped, "skipped")
        ended = [f"{self.succeeded:,} succeeded", f"{self.failed - self.dropped:,} failed"]
        return ", ".join((*ended, *(f"{count:,} {word}" for count, word in unrun if count), *words))

    @property
    def other_failures(self) -> int:
        return self.failed + self.lost - sum(error.count for error in self.errors)


def subtasks_of(
    reader: Reader, runs: Iterable[Occurrence], *, tracebacks: bool = False
) -> dict[Occurrence, RunSubtasks]:
    """Return the subtasks of those runs that have any. This reads one range for each job."""
    by_job: dict[str, list[bytes]] = {}
    for run in runs:
        by_job.setdefault(run.job, []).append(reader.keys.subtasks(run))
    asked = [RangeRequest(key=min(of_job), range_end=max(of_job) + b"\0") for of_job in by_job.values()]
    tallies = dict(_tallies(reader, asked))
    running_on = {run: counting.still_running_on(tally) for run, tally in tallies.items() if tally.lost}
    workers = reader.records("workers", Worker) if any(running_on.values()) else ()
    connected = {worker.incarnation for worker in workers}
    slow = {run for run, holders in running_on.items() if connected.intersection(holders)}
    slow |= {run for run in running_on if counting.is_queued(tallies[run])}
    return {
        run: _shown(tally, reader.client.store_time(), is_slow=run in slow, tracebacks=tracebacks)
        for run, tally in tallies.items()
    }


def with_failed_subtasks(reader: Reader, job: str | None, since: datetime) -> set[Occurrence]:
    """Return the runs from `since` on of which too many subtasks have failed.

    It reads only the jobs that `SubtaskSummary` knows, so it may miss runs whose verdict is *failed*.
    """
    days = readable_by_name(reader.keys, reader.read_one(reader.part("subtask-days")), SubtaskSummary)
    day = since.astimezone(UTC).date()
    jobs = [
        name
        for name, record in days.items()
        if job in (None, name) and record.runs and max(record.runs) >= day
    ]
    # Start a second early, because keys are not in time order within a second: "00Z" follows "00.000001Z".
    first = since.replace(microsecond=0) - timedelta(seconds=1)
    asked = [
        replace(reader.part("subtasks", name), key=reader.keys.subtasks(Occurrence(name, first)))
        for name in jobs
    ]
    return {run for run, tally in _tallies(reader, asked) if counting.has_too_many_failed(tally)}


def with_all_succeeded(reader: Reader, runs: Iterable[Occurrence]) -> set[Occurrence]:
    """Return the runs whose subtasks have all succeeded. A run without subtasks is left out."""
    asked = [RangeRequest(key=reader.keys.subtasks(run)) for run in runs]
    return {
        run
        for run, tally in _tallies(reader, asked)
        if 0 < tally.sent == tally.succeeded and not (tally.unsent or tally.cut)
    }


def failures_with(reader: Reader, text: str) -> dict[Occurrence, SubtaskError]:
    """Return the latest runs with a failed subtask that has this task id, or `text` in its error."""
    wanted = text.casefold()
    stored = reader.read_one(last_written(reader.keys.prefix("subtasks"), _TALLIES_SEARCHED))
    return {
        reader.keys.occurrence(kv.key): error
        for kv in stored
        for tally in readable([kv], Tally)
        for error in counting.reasons(tally)
        if wanted in error.task_ids or wanted in error.error.casefold()
    }


def _tallies(reader: Reader, asked: list[RangeRequest]) -> Iterator[tuple[Occurrence, Tally]]:
    stored = (kv for kvs in reader.read_each(asked) for kv in kvs)
    return ((reader.keys.occurrence(kv.key), tally) for kv in stored for tally in readable([kv], Tally))


def is_redone(reader: Reader, run: Occurrence, repeat: Occurrence) -> bool:
    """Whether a repeat has done what the subtasks of a run have left undone."""
    tallies = dict(
        _tallies(reader, [RangeRequest(key=reader.keys.subtasks(occurrence)) for occurrence in (run, repeat)])
    )
    undone = problems.describe_failures(run.nominal, tallies.get(run, Tally()), run.nominal)
    return not problems.left_undone(undone, tallies.get(repeat, Tally()), is_repeat=True)


def repeat_warning(run: Undone | None) -> str:
    """Say what would go wrong in a repeat of a run. Return "" if it would do just the undone subtasks."""
    if run is None or run.done_twice is None:
        return 'A repeat sends all subtasks again, unless their task has "window": "run".'
    if run.cause == Cause.NOT_SENT:
        return "A repeat sends all of the run's messages again, also those that were sent the first time."
    effects = (
        (
            sum(run.out_of_reach.values()),
            'would not reach {} behind a task with "window": "run", which it skips',
        ),
        (run.done_twice, "may redo the {} that succeeded"),
        (run.interrupted, "may redo work of the {} that a dying worker had begun"),
        (run.may_still_run, "may duplicate the {} that can still run"),
    )
    phrases = [effect.format(counted(count, "subtask")) for count, effect in effects if count]
    return f"A repeat {', and '.join(phrases)}." if phrases else ""


def _shown(tally: Tally, now: datetime, *, is_slow: bool, tracebacks: bool) -> RunSubtasks:
    if is_slow:
        tally = counting.with_lost_as_waiting(tally)
    # The leading beat finds out whether overdue subtasks are slow or lost, so wait for it as `status` does.
    is_overdue = not is_slow and patience.is_overdue(tally, now - patience.GIVEN_UP_WITHIN)
    is_done = tally.succeeded == tally.sent and not tally.unsent
    longest = min(tally.retrying, key=lambda subtask: subtask.retries.since, default=None)
    return RunSubtasks(
        sent=tally.sent + len(tally.unsent),
        succeeded=tally.succeeded - tally.skipped,
        dropped=tally.dropped,
        skipped=tally.skipped,
        failed=tally.failed + len(tally.unsent),
        lost=tally.lost,
        outstanding=0 if is_overdue else tally.waiting,
        not_reported=tally.unreported + tally.waiting * is_overdue,
        text=counting.text(tally, is_overdue=is_overdue),
        too_many_failed=counting.has_too_many_failed(tally),
        is_loss=counting.is_loss(tally),
        incomplete=tally.cut,
        last_ended_at=tally.last_ended,
        errors=[error if tracebacks else replace(error, traceback="") for error in counting.reasons(tally)],
        why_not_reported=problems.describe_unreported(now, tally, now).error if tally.unreported else "",
        repeat_warning="" if is_done else repeat_warning(problems.describe_failures(now, tally, now)),
        retrying=longest.retries if longest else None,
        retrying_task=longest.task if longest else "",
    )
