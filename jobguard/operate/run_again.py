"""Start runs again that have ended, for example after their tasks have failed.

The new run has the planned time of the old one, plus a microsecond. So a task that works on its planned time
does the same work, and if two operators start the same run again, it starts once. It gets a copy of the old
run's checkpoint, unless the operator chooses to start over.

Invariant: the new run has the job's present arguments, so it gets no checkpoint that was made with others.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from shlex import quote
from typing import Annotated

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_absent, compare_mod, compare_present, put_op
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import NotFound, read
from jobguard.observe.facts.runs import WENT_WRONG, RunProgress, occurrence_of
from jobguard.observe.facts.schedules import defined
from jobguard.observe.health.job_concerns import cause_of
from jobguard.observe.health.job_health import HealthCheck, JobHealth
from jobguard.observe.problems import Kind
from jobguard.observe.views.repeats import latest_repeat
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.backfill import NotConfirmed
from jobguard.operate.manual_run import started_by_hand
from jobguard.operate.requests_once import Once
from jobguard.operate.schedules import record_at
from jobguard.runs.keys import Keys, Occurrence, stamp
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.run import Checkpoint, Done, Verdict
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER

AT_ONCE = 200
"""How many runs one request starts at most, because each takes a transaction."""

Moment = Annotated[datetime, msgspec.Meta(tz=True)]

_MICROSECOND = timedelta(microseconds=1)


class CannotResume(ConfigurationError):
    """A run's checkpoint belongs to other arguments than its job has now, so nothing was started."""


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """Which of the unhealthy jobs are meant. What is not given does not matter."""

    job: str = ""
    containing: str = ""  # in the name of the job
    verdict: list[str] = []
    error: str = ""  # a part of it
    problem: str = ""  # the `cause` of a problem, as the status has it
    since: Moment | None = None  # when the run was due
    until: Moment | None = None

    def has(self, job: JobHealth) -> bool:
        due = job.nominal_time
        return (
            self.job in ("", job.job)
            and self.containing.casefold() in job.job.casefold()
            and job.state in (self.verdict or (*WENT_WRONG, Kind.SUBTASKS_FAILED))
            and self.error.casefold() in job.error.casefold()
            and (not self.problem or self.problem == cause_of(job))
            and (not self.since or (due is not None and due >= self.since))
            and (not self.until or (due is not None and due < self.until))
        )


class BadRun(msgspec.Struct, frozen=True, kw_only=True):
    """The latest run of a job, which did not succeed."""

    run_id: str
    job: str
    nominal_time: datetime
    verdict: str
    why: str
    usual_seconds: float | None = None


class BadRuns(msgspec.Struct, frozen=True, kw_only=True):
    """The `count` runs that would start again, by the names of their jobs.

    `more` of them have to wait for the next request. `busy` names jobs that are left out, because another run
    of them is running or is about to start.
    """

    count: int
    runs: list[BadRun]
    more: int = 0
    busy: list[str] = []


def bad_runs(client: Client, wanted: Wanted, *, stale: bool = False) -> BadRuns:
    """Find the jobs whose latest run ended badly. If a job has succeeded since, it needs no other run.

    Jobs that hosts start themselves are left out, because no beat can start them.
    """
    check = HealthCheck(client)
    found = [each for each in check.look(stale=stale).items if not each.by_hosts and wanted.has(each)]
    found.sort(key=lambda each: each.job)
    unended = {run.job for run in check.runs}
    ready = [each for each in found if each.job not in unended]
    runs = [
        BadRun(
            run_id=each.run_id,
            job=each.job,
            nominal_time=each.nominal_time,
            verdict=each.state,
            why=each.why,
            usual_seconds=each.usual_seconds,
        )
        for each in ready[:AT_ONCE]
        if each.nominal_time
    ]
    return BadRuns(
        count=len(runs),
        runs=runs,
        more=len(ready[AT_ONCE:]),
        busy=[each.job for each in found if each.job in unended],
    )


def run_all_again(
    client: Client, wanted: Wanted, *, count: int, actor: Actor, key: str = "", start_over: bool = False
) -> list[Occurrence]:
    """Start the runs again that `bad_runs` finds, and return the new ones.

    `count` is the number of runs that the caller has seen there. Raises NotConfirmed if it has been
    replaced. A caller that sends the same request again, with the same `key`, gets the same answer. Runs
    that could resume only with other arguments are left out.
    """

    def find() -> list[str]:
        found = bad_runs(client, wanted)
        if found.count != count:
            raise NotConfirmed(f"{found.count} runs can start again now, and {count} were confirmed")
        return [each.run_id for each in found.runs]

    once = Once(client, key, f"run again {wanted} {actor.reason}{' from scratch' * start_over}")
    started = []
    for run_id in once.same_runs(find):
        with suppress(NotFound, CannotResume):  # the job was removed meanwhile, or changed
            started.append(repeat_of(client, run_id, actor=actor, start_over=start_over))
    return started


def next_repeat(client: Client, run_id: str, *, actor: Actor, start_over: bool = False) -> Occurrence:
    """Start a run again, also if its repeats have gone wrong too. Return a repeat that has not ended.

    Raises NotFound if the run is not known, or if its last repeat has succeeded.
    """
    last = latest_repeat(client, occurrence_of(run_id))
    if last and not last.ended:
        return occurrence_of(last.id)
    if last and last.verdict == Verdict.RAN and not (last.subtasks and last.subtasks.failed):
        how = f"but {last.subtasks.text}" if last.subtasks and last.subtasks.outstanding else "and succeeded"
        again = f"jobguard runs again {quote(last.job)} {stamp(last.nominal_time)}"
        raise NotFound(f"this run was already repeated, {how}; `{again}` starts it once more")
    return repeat_of(client, last.id if last else run_id, actor=actor, start_over=start_over)


def repeat_of(client: Client, run_id: str, *, actor: Actor, start_over: bool = False) -> Occurrence:
    """Start a run again, or return the run that repeats it already. Raises NotFound if it is not known."""
    if started := run_again(client, run_id, actor=actor, start_over=start_over):
        return started
    keys, repeat = Keys(client.namespace), _repeat(occurrence_of(run_id))
    if client.get(keys.open(repeat)) or client.get(keys.done(repeat)):
        return repeat
    raise NotFound("this run has not ended yet, or is not known any more")


def run_again(client: Client, run_id: str, *, actor: Actor, start_over: bool = False) -> Occurrence | None:
    """Plan an ended run once more, with the present schedule of its job, even if the job is paused.

    A resumable run continues at its last checkpoint, unless it is to `start_over`. Return None if the run was
    started again before, or is not known any more. Raises NotFound if the job is gone, and CannotResume.
    """
    keys, before = Keys(client.namespace), occurrence_of(run_id)
    while True:
        schedule, now = defined(client, before.job), store_time(client)
        opened = started_by_hand(schedule.record, _repeat(before).nominal, now, client.cluster_id())
        # The run is not late, although it was due long ago.
        opened = msgspec.structs.replace(opened, not_before=now.replace(microsecond=0))
        after = opened.occurrence
        unchanged = compare_mod(keys.schedule(before.job), schedule.mod_revision)
        seen = [
            compare_present(keys.done(before)),
            compare_absent(keys.open(after)),
            compare_absent(keys.done(after)),
        ]
        writes, how = [put_op(keys.open(after), encode(opened))], ""
        if not start_over and (last := next(_checkpoints(client, [before]))):
            if client.txn(seen).succeeded:
                _check_same_call(client, before, last, schedule.record)
            copy = msgspec.structs.replace(last, lost=0, opened=0)
            writes.append(put_op(keys.checkpoint(after), encode(copy)))
            how = ", from its last checkpoint"
        audit = actor.audit(
            "run again", f"schedule {before.job}", before=before.stamp, after=after.stamp + how
        )
        if commit(client, audit, [unchanged, *seen], writes):
            return after
        if client.txn(seen).succeeded:
            continue  # the schedule was changed meanwhile
        return None


def _check_same_call(client: Client, run: Occurrence, last: Checkpoint, present: StoredSchedule) -> None:
    keys = Keys(client.namespace)
    # A copy was made as its run was opened. For a checkpoint of release 0.2.0, this is the best guess.
    opened = last.opened or (kv.create_revision if (kv := client.get(keys.checkpoint(run))) else 0)
    original = record_at(client, keys, run.job, opened)
    if original is None or not original.calls_the_same(present):
        raise CannotResume(
            f"{run.job} cannot resume, because its task or arguments {'have' if original else 'may have'} "
            "changed since this run began: start it over (--start-over), or change them back"
        )


def resumable(client: Client, run_ids: Sequence[str], *, stale: bool = False) -> dict[str, RunProgress]:
    """Return where those of these runs would continue that can be resumed, by their ids."""
    found = _checkpoints(client, [occurrence_of(each) for each in run_ids], stale)
    return {id: RunProgress.of(last) for id, last in zip(run_ids, found, strict=True) if last}


def _checkpoints(
    client: Client, runs: Sequence[Occurrence], stale: bool = False
) -> Iterator[Checkpoint | None]:
    """Yield for each run its checkpoint, if it is resumable and has ended without success."""
    keys = Keys(client.namespace)
    for position in range(0, len(runs), TOGETHER):
        part = runs[position : position + TOGETHER]
        asked = [RangeRequest(key=of(run)) for run in part for of in (keys.done, keys.checkpoint)]
        values = read(client, asked, stale=stale).ranges
        for verdicts, checkpoints in zip(values[::2], values[1::2], strict=True):
            undone = any(done.verdict is not Verdict.RAN for done in readable(verdicts, Done))
            yield next(
                (last for last in readable(checkpoints, Checkpoint) if undone and last.resumable), None
            )


def _repeat(run: Occurrence) -> Occurrence:
    return Occurrence(run.job, run.nominal + _MICROSECOND)
