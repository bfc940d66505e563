"""Start runs by hand: repeat runs that have ended. backfills.py does that for a past window of time.

A run is identified by its job and its planned time. So a new run has the planned time of the old one plus a
microsecond, and the old one stays as it is. A task that works on its planned time then does the same work,
and if two operators repeat the same run, it starts once. No cron and no interval of whole seconds has such
times, so the regular planning is not affected.

A repeat gets a copy of the old run's checkpoint, unless the operator chooses to start over.

Invariant: a repeat has the job's present arguments, so it gets no checkpoint that was made with others.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from shlex import quote
from typing import Annotated

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_absent, compare_mod, compare_present, put_op
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import DAY, known_period_s, times_of
from jobguard.observe.facts.runs import WENT_WRONG, RunProgress
from jobguard.observe.facts.schedules import defined, is_attended
from jobguard.observe.facts.subtasks import is_redone
from jobguard.observe.health.attention import causes_of
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.ids import NotFound, occurrence_of
from jobguard.observe.ids import run_id as id_of
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.observe.reader import Reader
from jobguard.observe.views.run_in_full import latest_repeat
from jobguard.operate.audited import Actor, IdempotentRequest, commit, store_time
from jobguard.operate.followers import following
from jobguard.operate.schedules import record_at
from jobguard.runs import claim_endings, host_runs
from jobguard.runs.keys import Keys, Occurrence, cluster_name, stamp
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Checkpoint, Done, Open, Verdict
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.state import reads, state_of

AT_ONCE = 200
"""How many runs one request starts at most, because each takes a transaction."""

Moment = Annotated[datetime, msgspec.Meta(tz=True)]

# Unreported subtasks are not included, because their work may have been done.
_UNDONE_SUBTASKS = (Kind.SUBTASKS_FAILED, Kind.SUBTASKS_LOST)
_MICROSECOND = timedelta(microseconds=1)


class CannotResume(ConfigurationError):
    """A run's checkpoint belongs to other arguments than its job has now, so nothing was started."""


class NotConfirmed(JobguardError):
    """The window's number of runs differs from the confirmed one, or the job has changed since."""


def started_by_hand(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    """Return the record of a run that an operator starts by hand, with the policies of its job."""
    # The field `planner` stays empty, which tells the leading beat that no beat has published the run yet.
    policy = schedule.policy
    overlap = policy.get("overlap")
    on_lost = policy.get("on_lost")
    seconds = policy.get("start_deadline")
    timing = timing_of(schedule.options)
    try:
        period_s = known_period_s(times_of(schedule.fingerprint), nominal)
    # Only the beat's code knows the job's times.
    except ValueError:
        period_s = 0
    return Open(
        n=1,
        r=0,
        job=schedule.job,
        nominal=nominal,
        task=schedule.task,
        trigger="manual",
        overlap={"queue-one": "wait", "allow": "allow"}.get(str(overlap), "skip"),
        reruns=on_lost["rerun"] if isinstance(on_lost, dict) else 0,
        deadline=now + (timedelta(seconds=seconds) if seconds else DAY) + timing.delay(nominal),
        cluster=cluster_name(cluster_id),
        eta=timing.start(nominal),
        requested_at=now,
        period_s=period_s,
    )


def repeating(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    """Return a repeat's record. It is late on purpose, so it may wait for at least a day."""
    record = started_by_hand(schedule, nominal, now, cluster_id)
    deadline = max(record.deadline or now, now + DAY)
    return msgspec.structs.replace(record, overlap=overlap_of_repeats(schedule), deadline=deadline)


def overlap_of_repeats(schedule: StoredSchedule) -> str:
    """A repeat waits for a run that is in its way, because no other run would do its work."""
    return "allow" if schedule.policy.get("overlap") == "allow" else "wait"


# --- repeat one run -------------------------------------------------------------------------------


def next_repeat(
    client: Client, run_id: str, *, actor: Actor, start_over: bool = False, no_after: bool = False
) -> Occurrence:
    """Start a run again, also if its repeats have gone wrong too. Return a repeat that has not ended.

    Raises NotFound if the run is not known, or if its last repeat has succeeded.
    """
    last = latest_repeat(Reader(client), occurrence_of(run_id))
    if last and not (last.ended or last.abandoned):
        return occurrence_of(last.id)
    if (
        last
        and last.verdict == Verdict.RAN
        and not (last.subtasks and (last.subtasks.failed or last.subtasks.lost))
    ):
        how = "and succeeded"
        if last.subtasks and last.shown_as != last.verdict:
            how = f"but {last.subtasks.text}"
        elif not is_redone(Reader(client), occurrence_of(run_id), last.occurrence):
            how = "but that did not redo the subtasks that had failed"
        again = f"jobguard runs again {quote(last.job)} {stamp(last.nominal_time)}"
        raise NotFound(f"this run was already repeated, {how}; `{again}` starts it once more")
    return repeat_of(
        client, last.id if last else run_id, actor=actor, start_over=start_over, no_after=no_after
    )


def end_of_chain(client: Client, run_id: str, *, stale: bool = False) -> str:
    """Return the run to repeat for the work of this one: its latest repeat, if that has ended in vain.

    A job's problem still names the run if its repeat was stopped, but a run can be repeated only once.
    """
    last = latest_repeat(Reader(client, stale), occurrence_of(run_id))
    return last.id if last and last.ended and last.verdict != Verdict.RAN else run_id


def repeat_of(
    client: Client, run_id: str, *, actor: Actor, start_over: bool = False, no_after: bool = False
) -> Occurrence:
    """Start a run again, or return the run that repeats it already. Raises NotFound if it is not known."""
    if started := run_again(client, run_id, actor=actor, start_over=start_over, no_after=no_after):
        return started
    keys = Keys(client.namespace)
    repeat = _repeat(occurrence_of(run_id))
    at_hosts = host_runs.read(keys, repeat.job, repeat.nominal).send(client).has_open(repeat.nominal)
    if at_hosts or client.get(keys.open(repeat)) or client.get(keys.done(repeat)):
        return repeat
    raise NotFound("this run has not ended yet, or is not known any more")


def run_again(
    client: Client, run_id: str, *, actor: Actor, start_over: bool = False, no_after: bool = False
) -> Occurrence | None:
    """Plan an ended run once more, with the present schedule of its job, even if the job is paused.

    A resumable run continues at its last checkpoint, unless it is to `start_over`. Return None if the run was
    started again before, or is not known any more. Raises NotFound if the job is gone, and CannotResume.

    A run that is presumed lost gets that verdict first. With `no_after`, the repeat waits for no other job.
    """
    keys = Keys(client.namespace)
    before = occurrence_of(run_id)
    if is_attended(client, before.job):
        return _offer_to_hosts(client, before, actor, start_over=start_over)
    state = state_of(client.txn(success=reads(keys, before, n=1, r=0)))
    if state.presumed_lost and not claim_endings.confirm_loss(keys, state).send(client):
        return None
    while True:
        schedule = defined(client, before.job)
        now = store_time(client)
        opened = repeating(schedule.record, _repeat(before).nominal, now, client.cluster_id())
        # The run is not late, although it was due long ago.
        opened = msgspec.structs.replace(opened, not_before=now.replace(microsecond=0))
        if not no_after:
            (opened,) = following(client, schedule.record, [opened], now)
        after = opened.occurrence
        unchanged = compare_mod(keys.schedule(before.job), schedule.mod_revision)
        seen = [
            compare_present(keys.done(before)),
            compare_absent(keys.open(after)),
            compare_absent(keys.done(after)),
        ]
        writes = [put_op(keys.open(after), encode(opened))]
        how = without_leaders(schedule.record) if no_after else ""
        if not start_over and (last := next(_checkpoints(Reader(client), [before]))):
            if client.txn(seen).succeeded:
                _check_same_call(client, before, last, schedule.record)
            copy = msgspec.structs.replace(last, lost=0, opened=0)
            writes.append(put_op(keys.checkpoint(after), encode(copy)))
            how += ", from its last checkpoint"
        audit = actor.audit(
            "run again", f"schedule {before.job}", before=before.stamp, after=after.stamp + how
        )
        if commit(client, audit, [unchanged, *seen], writes):
            return after
        # If these compares hold, only the schedule was changed meanwhile, so try again.
        if not client.txn(seen).succeeded:
            return None


def without_leaders(schedule: StoredSchedule) -> str:
    return f", without {', '.join(schedule.after)}" if schedule.after else ""


def _offer_to_hosts(client: Client, run: Occurrence, actor: Actor, *, start_over: bool) -> Occurrence | None:
    keys = Keys(client.namespace)
    after = _repeat(run)
    audit = actor.audit("run again", f"schedule {run.job}", before=run.stamp, after=after.stamp)
    while True:
        now = host_runs.read(keys, run.job, run.nominal).send(client)
        at = store_time(client)
        step = host_runs.offer_repeat(keys, now, run.nominal, after, at, start_over=start_over)
        if step is None or client.get(keys.done(after)):
            return None
        if commit(client, audit, step.compare, step.success):
            return after


def _check_same_call(client: Client, run: Occurrence, last: Checkpoint, present: StoredSchedule) -> None:
    keys = Keys(client.namespace)
    # A copied checkpoint has no `opened`, and was written when its run was opened. For any other without it,
    # the first revision is the best guess.
    opened = last.opened or (kv.create_revision if (kv := client.get(keys.checkpoint(run))) else 0)
    original = record_at(client, keys, run.job, opened)
    if original is None or not original.calls_the_same(present):
        raise CannotResume(
            f"{run.job} cannot resume, because its task or arguments {'have' if original else 'may have'} "
            "changed since this run began: start it over (--start-over), or change them back"
        )


def resumable(client: Client, run_ids: Sequence[str], *, stale: bool = False) -> dict[str, RunProgress]:
    """Return where those of these runs would continue that can be resumed, by their ids."""
    checkpoints = _checkpoints(Reader(client, stale), [occurrence_of(id) for id in run_ids])
    return {id: RunProgress.of(last) for id, last in zip(run_ids, checkpoints, strict=True) if last}


def _checkpoints(reader: Reader, runs: Sequence[Occurrence]) -> Iterator[Checkpoint | None]:
    """Yield for each run its checkpoint, if it is resumable and has not succeeded."""
    answers = list(
        reader.read_each(of(run) for run in runs for of in (reader.keys.done, reader.keys.checkpoint))
    )
    for verdicts, checkpoints in zip(answers[::2], answers[1::2], strict=True):
        done = first_readable(verdicts, Done)
        last = first_readable(checkpoints, Checkpoint)
        yield last if not (done and done.verdict is Verdict.RAN) and last and last.resumable else None


def _repeat(run: Occurrence) -> Occurrence:
    return Occurrence(run.job, run.nominal + _MICROSECOND)


# --- repeat the latest run of each job that went wrong --------------------------------------------


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """Which of the unhealthy jobs are meant. What is not given does not matter."""

    job: str = ""
    # `containing` is a part of the job's name, and `error` a part of its error. `problem` is the `cause` of a
    # problem, as the status has it. `since` and `until` are about when the run was due.
    containing: str = ""
    verdict: list[str] = []
    error: str = ""
    problem: str = ""
    since: Moment | None = None
    until: Moment | None = None

    def has(self, job: JobHealth) -> bool:
        due = job.nominal_time
        return (
            self.job in ("", job.job)
            and self.containing.casefold() in job.job.casefold()
            and self._has_state(job)
            and self.error.casefold() in job.error.casefold()
            and (not self.problem or self.problem in causes_of(job))
            and (not self.since or (due is not None and due >= self.since))
            and (not self.until or (due is not None and due < self.until))
        )

    def _has_state(self, job: JobHealth) -> bool:
        if self.verdict:
            return job.state in self.verdict
        # A run that no host has started has no verdict yet, so it counts only if its job or problem is named.
        if job.kind is Kind.NO_HOST and job.by_hosts:
            return bool(self.job or self.problem)
        by_subtasks = has_trait(job.state, Trait.CLOSABLE) if self.job else job.state in _UNDONE_SUBTASKS
        return job.state in WENT_WRONG or by_subtasks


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

    Jobs that only a call on a host can start are left out.
    """
    report = job_health(client, stale=stale)
    failed_jobs = [job for job in report.items if not job.needs_a_call and wanted.has(job)]
    failed_jobs.sort(key=lambda job: job.job)
    unended = {run.job for run in report.runs if not (run.abandoned or run.after)}
    ready = [job for job in failed_jobs if job.job not in unended]
    runs = [
        BadRun(
            run_id=job.run_id or id_of(Occurrence(job.job, job.nominal_time)),
            job=job.job,
            nominal_time=job.nominal_time,
            verdict=job.state,
            why=job.why,
            usual_seconds=job.usual_seconds,
        )
        for job in ready[:AT_ONCE]
        if job.nominal_time
    ]
    return BadRuns(
        count=len(runs),
        runs=runs,
        more=len(ready[AT_ONCE:]),
        busy=[job.job for job in failed_jobs if job.job in unended],
    )


def run_all_again(
    client: Client, wanted: Wanted, *, count: int, actor: Actor, key: str = "", start_over: bool = False
) -> list[Occurrence]:
    """Start the runs again that `bad_runs` finds, and return the new ones.

    `count` is the number of runs that the caller has seen there. Raises NotConfirmed if there are more or
    fewer now. A caller that sends the same request again, with the same `key`, gets the same answer. Runs
    that could resume only with other arguments are left out.
    """

    def find() -> list[str]:
        repeatable = bad_runs(client, wanted)
        if repeatable.count != count:
            raise NotConfirmed(f"{repeatable.count} runs can start again now, and {count} were confirmed")
        return [end_of_chain(client, run.run_id) for run in repeatable.runs]

    request = IdempotentRequest(
        client, key, f"run again {wanted} {actor.reason}{' from scratch' * start_over}"
    )
    started = []
    for run_id in request.same_runs(find):
        # Meanwhile, the job may have been removed, or changed so that its checkpoint no longer fits.
        with suppress(NotFound, CannotResume):
            started.append(repeat_of(client, run_id, actor=actor, start_over=start_over))
    return started
