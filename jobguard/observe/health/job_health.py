"""Decide whether each job is healthy, for the pages, the REST API, `jobguard status` and the metrics."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from operator import is_
from typing import Any, TypeVar

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue
from jobguard.jobs.policy import NOTHING, About
from jobguard.observe.consistent_reads import Page, run_id, under
from jobguard.observe.duration_text import duration
from jobguard.observe.facts.audit import BadEnd
from jobguard.observe.facts.runs import Run, clock, ending, open_ranges, open_runs
from jobguard.observe.facts.schedules import no_such_job
from jobguard.observe.facts.workers import Route, route
from jobguard.observe.health.overdue import Late, Lateness
from jobguard.observe.problems import KINDS, URGENT, Kind
from jobguard.observe.records_by_job import JobSummaries, RecordsByJob, read_again
from jobguard.runs.job_summary import Blocked, JobSummary, Pace, usual
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, NAME_BYTES_MAX, Control, StoredSchedule
from jobguard.runs.records.worker import Worker
from jobguard.runs.subtasks import RETIRED_FOR, Failing, Outstanding, of_subtasks

KNOWN_MIN = 3
"""From so many durations on, they say what is usual. With fewer, a run hangs once the next one is due."""
FAR_LONGER = 3
SHORTEST_HANG = timedelta(minutes=1)
FAR_SLOWER = 2
SLOWER_BY_S = 10.0
"""The durations of jobs that take only seconds vary by a factor, and so few seconds matter to nobody."""
CRASHES = 3
"""A run with so many lost attempts is reported, even if each of them makes progress."""
SKIPS, SKIPS_FOR = 3, timedelta(minutes=1)
"""A job is blocked if so many runs in a row were skipped, over at least so long a time."""
NO_WORKER_S, BUSY_S = 90.0, 3600.0
"""How long a run may wait if its job does not say: with no worker for its queue, and with busy ones."""
QUIET = timedelta(minutes=1)
"""Outstanding subtasks are mentioned if none has ended for so long."""

_PRINTED_MAX = 300
_NEVER = datetime.max.replace(tzinfo=UTC)
_NO_SUMMARY = JobSummary()
_NO_CONTROL = Control()
_BY_GROUND = {Ground.NOT_PUBLISHED: Kind.NEVER_SENT, Ground.RESTORED: Kind.RESTORED}

_OfJob = TypeVar("_OfJob", Run, Late)
FindRoute = Callable[[str, str], Route]  # by task and queue


class JobHealth(msgspec.Struct, frozen=True, kw_only=True):
    """How a job stands.

    `state` is "well", "new" if no run has ended yet, "paused" or "disabled". Otherwise it says what is wrong:
    "hanging" if a run takes far longer than usual, the state of a late run, the latest verdict, or "slower"
    if runs take far longer than last month. `why` explains it in a sentence, and `since` is when it began.
    `run_id` names the run that is the cause, which was due at `nominal_time`. `lock_id` releases it if it is
    running. `host` has it, or had it. `error` is what its task or its verdict says. If `by_hosts`, hosts
    start the job themselves, so no beat can start or repeat it. `started_by` is then "command", "function" or
    "apscheduler", if it is known. `route` explains why no worker starts a run, or has started it. `kind`
    names the problem more exactly than `state`. `detail` is the part of the error that other jobs can share.
    """

    job: str
    state: str
    kind: Kind | None = None
    urgent: bool = False
    why: str = ""
    since: datetime | None = None
    run_id: str = ""
    nominal_time: datetime | None = None
    lock_id: str = ""
    host: str = ""
    error: str = ""
    detail: str = ""
    by_hosts: bool = False
    started_by: str = ""
    printed: str = ""  # the last line of a command that has failed
    subtasks: str = ""  # how many have failed or not reported, in a few words, if that is the problem
    route: Route | None = None
    disabled: bool = False  # in the project's own scheduler
    paused: bool = False
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    last_run: datetime | None = None  # the planned time of the latest run that has ended and was not skipped
    last_verdict: str = ""
    last_succeeded: bool = False
    running: int = 0
    running_since: datetime | None = None  # of the run that has been running longest
    behind: int = 0  # late runs
    late_seconds: int = 0  # of the latest one
    skipped: int = 0  # how many runs were skipped since the last one that was not
    failed_in_a_row: int = 0
    ended: dict[str, int] = {}  # how many runs have ended with each verdict
    succeeded_at: datetime | None = None
    usual_seconds: float | None = None
    due_next: datetime | None = None  # the first run that is not planned yet; null if paused or not known
    delay_seconds: float = 0.0  # by which `spread` holds back each run
    about: About = NOTHING

    @property
    def starts_next(self) -> datetime | None:
        return self.due_next and self.due_next + timedelta(seconds=self.delay_seconds)

    @property
    def troubled(self) -> bool:
        return self.kind is not None

    def having(self, kind: Kind, why: str, run: Occurrence | None = None, **facts: Any) -> "JobHealth":
        """Return this job with a problem, whose cause may be a `run`."""
        if run:
            facts = {"run_id": run_id(run), "nominal_time": run.nominal, "since": run.nominal} | facts
        urgent = kind.row.level is URGENT
        return msgspec.structs.replace(self, kind=kind, state=kind.state, urgent=urgent, why=why, **facts)


@dataclass(frozen=True, slots=True)
class LooseEnds:
    """What a look at the jobs has found that is no job's own problem."""

    unguarded: Sequence[Open] = ()  # overdue runs that a worker without jobguard may have taken
    without_job: Sequence[Late] = ()  # overdue runs whose job is gone
    retired: Sequence[BadEnd] = ()  # the recent bad runs of jobs that are gone or disabled
    unreadable: Sequence[str] = ()  # the jobs whose schedule, pause or open run cannot be read
    unknown_times: Sequence[str] = ()  # the jobs of hosts whose times cannot be read here
    long_names: Sequence[str] = ()


class HealthCheck:
    """Decides how all jobs stand. It is cheap to repeat, because it keeps what has not changed."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._keys = Keys(client.namespace)
        self._lateness = Lateness(client)
        self._summaries = JobSummaries(self._keys)
        self._failing = RecordsByJob(self._keys, "failed-subtasks", Failing)
        self._outstanding = RecordsByJob(self._keys, "outstanding-subtasks", Outstanding)
        self._workers = RecordsByJob(self._keys, "workers", Worker)
        # Nothing changes for a job that does not run, until its summary, next time or definition does.
        self._idle: dict[str, tuple[tuple[object, ...], JobHealth]] = {}
        self.runs: list[Run] = []  # the runs that had not ended at the last look
        self.loose_ends = LooseEnds()

    @property
    def leader(self) -> str:
        """Where the leading beat was at the last look, or an empty text if none led."""
        return self._lateness.leader

    def definition(self, job: str) -> StoredSchedule | None:
        return self._lateness.definition(job)

    def look(self, *, stale: bool = False) -> Page[JobHealth]:
        """Return how all planned jobs stand: the urgent ones first, then other unhealthy ones, by name."""
        lateness, summaries = self._lateness, self._summaries
        records: list[RecordsByJob[Any]] = [
            *lateness.known,
            summaries.written,
            self._failing,
            self._outstanding,
        ]
        asked = [*open_ranges(self._keys), under(self._keys.prefix("elections"))]
        asked += summaries.asked(self._client, stale=stale)
        snapshot = read_again(self._client, records, asked, stale=stale)
        if not summaries.continues(snapshot.cluster, snapshot.revision):
            return self.look(stale=stale)
        *unended, elections, mark, ended = snapshot.ranges
        opened, running, *_ = unended
        now = self._client.store_time()
        self.runs = open_runs(self._client, self._keys, unended, stale)
        runs, behind = _by_job(self.runs), _by_job(lateness.found(opened, running, elections, now))
        told = summaries.found(mark, ended)
        workers = cache(lambda: self._read_workers(stale))  # only if a run needs one
        find = cache(lambda task, queue: route(task, queue, workers()))
        busy = runs.keys() | behind.keys() | lateness.controls.revisions.keys() | self._failing.records.keys()
        busy |= self._outstanding.records.keys()
        before, self._idle, items = self._idle, {}, []
        for job in (*lateness.schedules.revisions, *lateness.once.revisions):
            facts = told.get(job, _NO_SUMMARY), lateness.due_next(job), lateness.definition(job)
            known, health = before.get(job, ((), None))
            if job in busy or health is None or not all(map(is_, known, facts)):
                health = self._health(job, facts[0], runs.get(job, []), behind.get(job, []), find, now)
                health = _idle_clean_up(health) if job == CLEAN_UP else health
            if job not in busy and not health.route:  # a route changes with the workers
                self._idle[job] = facts, health
            items.append(health)
        failing = self._failing.records
        gone = (behind.keys() | told.keys() | failing.keys()) - {each.job for each in items}
        waiting = (each for job in sorted(gone) for each in behind.get(job, ()))
        retired = gone.union(each.job for each in items if each.disabled) - {CLEAN_UP}
        ends = (_bad_end(job, told.get(job, _NO_SUMMARY).last, failing.get(job)) for job in sorted(retired))
        self.loose_ends = LooseEnds(
            unguarded=lateness.unguarded,
            without_job=[each for each in waiting if _is_overdue(each, NOTHING, find)],
            retired=[each for each in ends if each and now - each.finished < RETIRED_FOR],
            unreadable=self._unreadable(opened),
            unknown_times=[job for job, record in lateness.once.records.items() if record.times is None],
            long_names=self._long_names(),
        )
        items.sort(key=lambda each: (not each.urgent, not each.troubled, each.job))
        return Page(items=items, revision=snapshot.revision, stale=stale)

    def _long_names(self) -> list[str]:
        planned, by_hosts = self._lateness.schedules.records, self._lateness.once.records
        jobs = {job for job in (*planned, *by_hosts) if len(job.encode()) > NAME_BYTES_MAX}
        return sorted(jobs.union(job for job in planned if len(planned[job].task.encode()) > NAME_BYTES_MAX))

    def _unreadable(self, opened: Sequence[KeyValue]) -> list[str]:
        jobs = {job for each in self._lateness.known for job in each.unreadable}
        if len(opened) > sum(run.trigger != "host" for run in self.runs):
            shown = {self._keys.open(run.occurrence) for run in self.runs}
            jobs |= {self._keys.parts(kv.key)[1] for kv in opened if kv.key not in shown}
        return sorted(jobs)

    def _read_workers(self, stale: bool) -> list[Worker]:
        read_again(self._client, [self._workers], [], stale=stale)
        unknown = [Worker(worker=name, host="", pid=0, since=_NEVER) for name in self._workers.unreadable]
        return [*self._workers.records.values(), *unknown]

    def _health(
        self,
        job: str,
        summary: JobSummary,
        runs: list[Run],
        behind: list[Late],
        find: FindRoute,
        now: datetime,
    ) -> JobHealth:
        going = [run for run in runs if run.is_at_work]
        first = min(going, key=lambda run: run.started_at or now, default=None)
        control, last = self._lateness.controls.records.get(job, _NO_CONTROL), summary.last
        paused = control.pauses(now)
        at_hosts, definition = self._lateness.once.records.get(job), self.definition(job)
        about = definition.about if definition else NOTHING
        overdue = [each for each in behind if _is_overdue(each, about, find)]
        disabled = definition is not None and definition.disabled
        failing = self._failing.records.get(job)
        healthy = "well" if summary.last or summary.skipped else "new"
        facts = JobHealth(
            job=job,
            by_hosts=job not in self._lateness.schedules.revisions,
            started_by=at_hosts.started_by if at_hosts else "",
            state="disabled" if disabled else "paused" if paused else healthy,
            disabled=disabled,
            about=about,
            paused=paused,
            paused_by=control.by if paused else "",
            paused_why=control.why if paused else "",
            paused_until=control.until if paused else None,
            last_run=last.nominal if last else None,
            last_verdict=str(last.verdict) if last else "",
            last_succeeded=last is not None and (last.verdict is Verdict.RAN or last.is_broadcast),
            running=len(going),
            running_since=first.started_at if first else None,
            behind=len(overdue),
            late_seconds=overdue[0].seconds if overdue else 0,
            skipped=summary.skipped,
            failed_in_a_row=0 if last and last.is_fine else summary.bad,
            ended=summary.ended,
            succeeded_at=failing.succeeded_at if failing else summary.succeeded_at,
            usual_seconds=usual(summary.took),
            due_next=None if paused else self._lateness.due_next(job),
            delay_seconds=definition.delay.total_seconds() if definition else 0.0,
        )
        # A job shows only the first of its problems.
        if not paused and (abandoned := next((run for run in runs if run.abandoned), None)):
            return _abandoned(facts, abandoned)
        for run in sorted(going, key=lambda run: run.started_at or now):
            if run.started_at and now > _hangs_from(definition, summary, run, run.started_at):
                return _hanging(facts, summary, run, now)
        if overdue:
            found = _late(facts, overdue[0], overdue[0].kind, find)
            is_the_same = found.run_id and last and last.verdict is Verdict.LATE  # as of the run before
            return msgspec.structs.replace(found, since=summary.bad_since) if is_the_same else found
        if crashing := next((run for run in runs if run.lost >= CRASHES), None):
            return _crashing(facts, crashing)
        if disabled:  # no run will come that could end a problem
            return facts
        if last and not last.is_fine:
            return _ended_badly(facts, last, summary.bad_since, find)
        if summary.blocked and _is_blocked(summary.blocked) and not paused and not going:
            return _blocked(facts, summary.blocked)
        if failing:
            return _subtasks_failed(facts, failing)
        if last and last.killed and last.verdict is Verdict.RAN:
            how = {"since": last.finished, "last_succeeded": False}
            return facts.having(Kind.AFTER_KILL, ending(last), last.occurrence, **how)
        left = self._outstanding.records.get(job)
        quiet = _quiet_subtasks(facts, left, now) if left else None
        if behind and not (quiet and quiet.kind is Kind.SUBTASKS_NOT_REPORTED):
            return _late(facts, behind[0], Kind.WAITING, find)
        if quiet:
            return quiet
        if summary.pace and is_slower(summary.pace) and not paused:
            return _slower(facts, summary.pace)
        return facts


def job_health(client: Client, *, stale: bool = False) -> Page[JobHealth]:
    """Return how all planned jobs stand: the urgent ones first, then other unhealthy ones, each by name."""
    return HealthCheck(client).look(stale=stale)


def health_of(client: Client, job: str, *, stale: bool = False) -> JobHealth:
    """Return the health of one job. Raises NotFound if it is not planned."""
    found = next((each for each in job_health(client, stale=stale).items if each.job == job), None)
    if found is None:
        raise no_such_job(client, job, stale=stale)
    return found


def need_beat(jobs: Sequence[JobHealth]) -> bool:
    """Whether a beat must lead. Not if hosts start all jobs themselves."""
    return not jobs or not all(each.by_hosts for each in jobs)


def is_slower(pace: Pace) -> bool:
    """Whether runs take far longer than last month, and longer than they did then on almost every day."""
    longer_by = pace.lately - pace.before
    return longer_by >= SLOWER_BY_S and pace.lately >= FAR_SLOWER * pace.before and pace.lately > pace.at_most


def _by_job(runs: Iterable[_OfJob]) -> dict[str, list[_OfJob]]:
    found: dict[str, list[_OfJob]] = {}
    for each in runs:
        found.setdefault(each.job, []).append(each)
    return found


def _hanging(facts: JobHealth, summary: JobSummary, run: Run, now: datetime) -> JobHealth:
    assert run.started_at
    took = duration((now - run.started_at).total_seconds())
    cause = Occurrence(run.job, run.nominal_time)
    if run.waits_for:
        why = f"The run is still waiting for its subtasks after {took}{_usually(summary)}."
        return facts.having(Kind.SUBTASKS_HANGING, why, cause, since=run.started_at)
    why = f"{run.where} has been running it for {took}{_usually(summary)}."
    if run.progress:
        age = duration((now - run.progress.at).total_seconds())
        why += f" Its last checkpoint is {age} old: {run.progress.text}."
    return facts.having(
        Kind.HANGING, why, run.occurrence, since=run.started_at, lock_id=run.lock_id or "", host=run.host
    )


def _abandoned(facts: JobHealth, run: Run) -> JobHealth:
    """A run of hosts gets its verdict only from the next start, which may be a month away."""
    return facts.having(Kind.ABANDONED, run.why, run.occurrence, error=run.why, detail=Kind.ABANDONED.value)


def _crashing(facts: JobHealth, run: Run) -> JobHealth:
    progress = f" Progress so far: {run.progress.text}." if run.progress else ""
    why = f"{run.lost} attempts of its run were lost.{progress}"
    return facts.having(Kind.CRASHING, why, run.occurrence)


def _is_blocked(skips: Blocked) -> bool:
    return skips.count >= SKIPS and skips.last.finished - skips.since >= SKIPS_FOR


def _blocked(facts: JobHealth, skips: Blocked) -> JobHealth:
    why = f"The last {skips.count} runs were skipped. {ending(skips.last)}"
    return facts.having(Kind.BLOCKED, why, skips.last.occurrence, since=skips.since)


def _is_overdue(late: Late, about: About, find: FindRoute) -> bool:
    """Whether a late run is worth an alarm. A run that was sent may wait for as long as its job allows."""
    if late.kind is not Kind.NOT_STARTED:
        return True
    allowed = about.alert_if_waiting or late.allowed_seconds
    if allowed is None:
        allowed = BUSY_S if find(late.task, late.queue).is_served else NO_WORKER_S
    return late.waited_seconds > allowed


def _late(facts: JobHealth, late: Late, kind: Kind, find: FindRoute) -> JobHealth:
    why = f"{late.why[0].upper()}{late.why[1:]}."
    if kind in (Kind.NOT_PLANNED, Kind.NO_HOST):  # there is no run yet
        return facts.having(kind, why, since=late.nominal_time, nominal_time=late.nominal_time)
    found = find(late.task, late.queue) if late.kind is Kind.NOT_STARTED else None
    cause = Occurrence(late.job, late.nominal_time)
    return facts.having(kind, f"{why} {found.text}" if found else why, cause, route=found, detail=late.error)


def _idle_clean_up(job: JobHealth) -> JobHealth:
    """Celery adds this job by itself, and often to a queue that no worker reads. Few backends need it."""
    if job.kind not in (Kind.WAITING, Kind.NOT_STARTED, Kind.LATE, Kind.EXPIRED):
        return job
    idle = job.having(Kind.CLEAN_UP_IDLE, job.why, behind=0, late_seconds=0, route=None, error="", detail="")
    return msgspec.structs.replace(idle, kind=None, state="paused", why="") if job.paused else idle


def _ended_badly(facts: JobHealth, last: Done, since: datetime | None, find: FindRoute) -> JobHealth:
    ground, detail = last.read_reason()
    printed = last.output.strip().rpartition("\n")[2][:_PRINTED_MAX] if last.verdict is Verdict.FAILED else ""
    if ground is Ground.EXIT_CODE:
        # Unrelated commands end with the same exit code, so only their output can show a common cause.
        detail = printed and f"{detail}: {printed}"
    found = find(last.task, last.queue) if ground is Ground.NO_WORKER else None
    return facts.having(
        _BY_GROUND.get(ground, KINDS[last.verdict]),
        # What the workers do now says nothing about this run, unless they still could not start it.
        f"{ending(last)} {found.text}" if found and found.problem else ending(last),
        last.occurrence,
        since=since,
        host=last.host,
        error=last.error or last.reason,
        detail=detail,
        printed=printed,
        subtasks=detail.partition(":")[0].partition(";")[0] if ground is Ground.SUBTASKS else "",
        route=found,
    )


def _bad_end(job: str, last: Done | None, failing: Failing | None) -> BadEnd | None:
    """Return what went wrong last: the job's latest run, or the subtasks of a run."""
    if last and not last.is_fine and not (failing and failing.at > last.finished):
        return BadEnd(job, last.nominal, last.finished, ending(last))
    if failing:
        return BadEnd(job, failing.nominal, failing.at, f"{_how_many(failing)}: {failing.error}")
    return None


def _how_many(failing: Failing) -> str:
    return f"{failing.failed:,} {of_subtasks(failing.sent)} failed"


def _subtasks_failed(facts: JobHealth, failing: Failing) -> JobHealth:
    return facts.having(
        Kind.SUBTASKS_FAILED,
        f"In the run due at {clock(failing.nominal)}, {_how_many(failing)}: {failing.error}",
        Occurrence(facts.job, failing.nominal),
        since=failing.since,
        subtasks=_how_many(failing),
        error=failing.error,
        detail=failing.error,
        failed_in_a_row=failing.in_a_row,
        last_succeeded=False,
    )


def _quiet_subtasks(facts: JobHealth, left: Outstanding, now: datetime) -> JobHealth | None:
    """Return the job's problem if its latest run has outstanding subtasks, and none has ended lately."""
    is_silent = (now - left.quiet_since).total_seconds() >= left.tally.timeout_s
    if (facts.last_run and facts.last_run > left.nominal) or not (
        is_silent or now - left.quiet_since >= QUIET
    ):
        return None
    kind = Kind.SUBTASKS_NOT_REPORTED if is_silent else Kind.SUBTASKS_OUTSTANDING
    text, run = left.tally.text(is_silent=is_silent), Occurrence(facts.job, left.nominal)
    why = f"In the run due at {clock(left.nominal)}, {text}."
    return facts.having(kind, why, run, since=left.quiet_since, subtasks=text)


def _slower(facts: JobHealth, pace: Pace) -> JobHealth:
    lately, before = duration(pace.lately), duration(pace.before)
    return facts.having(
        Kind.SLOWER, f"A run takes {lately} this week. In the month before, it took {before}."
    )


def _hangs_from(
    schedule: StoredSchedule | None, summary: JobSummary, run: Run, started_at: datetime
) -> datetime:
    """Return when a running run counts as hanging. Each checkpoint gives it as much time as its start did."""
    moved = max(started_at, run.progress.at) if run.progress else started_at
    if len(summary.took) >= KNOWN_MIN:
        usual_at_most = timedelta(seconds=FAR_LONGER * max(summary.took))
        return moved + max(usual_at_most, SHORTEST_HANG)
    times = schedule.times if schedule else None
    following = next(times.after(run.nominal_time), None) if times else None
    if following is None:
        return _NEVER
    period = following - run.nominal_time if run.progress else timedelta()
    return max(following, moved + max(period, SHORTEST_HANG))


def _usually(summary: JobSummary) -> str:
    text = ""
    if len(summary.took) >= KNOWN_MIN:
        text += f", and it usually takes {duration(usual(summary.took))}"
    if summary.skipped:
        runs = f"{summary.skipped} runs were" if summary.skipped > 1 else "one run was"
        text += f"; {runs} skipped meanwhile"
    return text
