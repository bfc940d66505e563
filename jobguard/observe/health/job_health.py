"""Decide whether a job is healthy, from the facts that `check` has read.

A job shows only the first of its problems. `judge` has their order: a run that has not ended, then how the
last runs have ended, then advice.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from jobguard.jobs.policy import NOTHING, About
from jobguard.observe.facts.runs import Run
from jobguard.observe.facts.subtasks import repeat_warning
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.episode import Episode, episode_of
from jobguard.observe.health.hanging import KNOWN_MIN, hangs_from
from jobguard.observe.health.lateness import Late
from jobguard.observe.health.retrying import held_up_until, retrying
from jobguard.observe.ids import run_id
from jobguard.observe.problems import CLOSABLE, FAILURES, KINDS, URGENT, Kind
from jobguard.observe.wording import clock, duration, sentence, why_ended
from jobguard.runs.job_summary import Blocked, JobSummary, Pace, usual
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.alarm import Acknowledgement
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, Control, StoredSchedule
from jobguard.runs.records.subtasks import Failing, OpenAccount
from jobguard.runs.setbacks import Recent, Setback
from jobguard.runs.subtasks.patience import GIVEN_UP_WITHIN
from jobguard.runs.subtasks.problems import counts_of, foremost, runs_of

FAR_SLOWER, SLOWER_BY_S = 2, 10.0
"""A job is slower by this factor and these seconds. Short jobs vary by a factor, which does not matter."""
CRASHES = 3
"""A run with so many lost attempts is reported, even if each of them makes progress."""
SKIPS, SKIPS_FOR = 3, timedelta(minutes=1)
"""A job is blocked if so many runs in a row were skipped, over at least so long a time."""
NO_WORKER_S, BUSY_WORKERS_S = 90.0, 3600.0
"""How long a run may wait if its job does not say: with no worker for its queue, and with busy ones."""
QUIET = timedelta(minutes=1)
"""Subtasks that are due are mentioned if none of their run has reported for so long."""

_PRINTED_MAX = 300
_NEVER = datetime.max.replace(tzinfo=UTC)
_BY_GROUND = {Ground.NOT_PUBLISHED: Kind.NEVER_SENT, Ground.RESTORED: Kind.RESTORED}

FindRoute = Callable[[str, str], Route]  # by task and queue


class JobHealth(msgspec.Struct, frozen=True, kw_only=True):
    """How a job stands.

    `state` is "well", "new" until a run has succeeded, "paused" or "disabled". Or it says what is wrong:
    "hanging" if a run takes far longer than usual, "retrying" or "keeps retrying" if a task does, the state
    of a late run, the latest verdict, "fails often", or "slower" if runs take far longer than last month.
    `why` explains it in a sentence, and `since` is when it began. `episode` sums up its recent failures, and
    `setbacks` has the work that is undone. `run_id` names the run that is the cause, which was due at
    `nominal_time`. `lock_id` releases it if it is running. `host` has it, or had it. `error` is what its task
    or its verdict says. If `by_hosts`, hosts start the job themselves, so no beat can start or repeat it.
    `started_by` is then "command", "function" or "apscheduler", if it is known. `route` explains why no
    worker starts a run, or has started it. `kind` names the problem more exactly than `state`. `detail` is
    the part of the error that other jobs can share.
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
    printed: str = (
        ""  # the last line of a command that has failed; not for viewers or alarms, nor is `detail`
    )
    subtasks: str = ""  # how many are failed, lost or not reported, in a few words, if that is the problem
    repeat_warning: str = ""  # what would go wrong with those subtasks in a repeat of the run
    dead_queue: str = ""  # its lost subtasks wait there, and no worker consumes it
    closed_at: datetime | None = None  # when an operator last closed a problem of its subtasks
    route: Route | None = None
    disabled: bool = False  # in the project's own scheduler
    paused: bool = False
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    paused_since: datetime | None = None  # null if a release before 0.5.0 has paused it
    silenced_until: datetime | None = None  # it raises no alarm before then; null if it is not silenced now
    silenced_by: str = ""
    silenced_why: str = ""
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
    zone: str = "UTC"  # of the times in `why`: its crontab's, or else the zone of most crontabs
    about: About = NOTHING
    episode: Episode | None = None
    setbacks: list[Setback] = []

    @property
    def starts_next(self) -> datetime | None:
        return self.due_next and self.due_next + timedelta(seconds=self.delay_seconds)

    @property
    def troubled(self) -> bool:
        return self.kind is not None

    @property
    def fails_often(self) -> bool:
        return self.episode is not None and self.episode.fails_often

    @property
    def has_routine_failure(self) -> bool:
        """Whether its problem is a failure like earlier ones. If it has `alert_after`, only that decides."""
        is_routine = self.episode is not None and self.episode.is_routine
        return is_routine and self.kind in FAILURES and self.about.alert_after == 1

    def having(self, kind: Kind, why: str, run: Occurrence | None = None, **facts: Any) -> "JobHealth":
        """Return this job with a problem, whose cause may be a `run`."""
        if run:
            facts = {"run_id": run_id(run), "nominal_time": run.nominal, "since": run.nominal} | facts
        urgent = kind.row.level is URGENT
        return replace(self, kind=kind, state=kind.state, urgent=urgent, why=why, **facts)


class BadEnd(msgspec.Struct, frozen=True):
    """A run with a bad verdict or with failed subtasks. `finished` is when it last went wrong."""

    job: str
    nominal: datetime
    finished: datetime
    why: str


@dataclass(frozen=True, slots=True)
class JobFacts:
    """What the store says about one job. Its `definition` is None if that cannot be read."""

    job: str
    summary: JobSummary
    due_next: datetime | None
    definition: StoredSchedule | None
    by_hosts: bool
    started_by: str
    left_by_hosts: datetime | None  # a run that no host had started when a beat took the job over
    control: Control
    runs: Sequence[Run]  # that have not ended
    late: Sequence[Late]  # those that are furthest behind first
    failing: Failing | None
    unreported: Failing | None
    accounts: Sequence[OpenAccount]
    closed: Acknowledgement | None
    of_subtasks: Recent | None = None
    usual_zone: str = "UTC"  # of the other jobs


def judge(facts: JobFacts, find: FindRoute, now: datetime) -> JobHealth:
    """Return how a job stands, with the first of its problems. `find` says who can start a run."""
    about = facts.definition.about if facts.definition else NOTHING
    overdue = [each for each in facts.late if is_overdue(each, about, find, facts.due_next)]
    job = _without_problem(facts, about, overdue, now)
    found = _problem_of_open_runs(job, facts, overdue, find, now)
    if not job.disabled:  # otherwise no run will come that could end the problem
        found = (
            found or _problem_of_ended_runs(job, facts, find, now) or _lesser_problem(job, facts, find, now)
        )
    if (found := _with_retries(job, facts, found)) is None:
        return job
    if found.kind in CLOSABLE:
        found = replace(found, episode=_episode_of_subtasks(facts, now))
    return _idle_clean_up(found) if job.job == CLEAN_UP else found


def need_beat(jobs: Sequence[JobHealth]) -> bool:
    """Whether a beat must lead. Not if hosts start all jobs themselves."""
    return not jobs or not all(each.by_hosts for each in jobs)


def _without_problem(facts: JobFacts, about: About, overdue: Sequence[Late], now: datetime) -> JobHealth:
    summary, last, control, definition = facts.summary, facts.summary.last, facts.control, facts.definition
    running = [run for run in facts.runs if run.is_at_work]
    first = min(running, key=lambda run: run.started_at or now, default=None)
    paused, disabled = control.pauses(now), definition is not None and definition.disabled
    healthy = "well" if summary.succeeded_at or (last and last.is_broadcast) else "new"
    return JobHealth(
        job=facts.job,
        by_hosts=facts.by_hosts,
        started_by=facts.started_by,
        state="disabled" if disabled else "paused" if paused else healthy,
        disabled=disabled,
        about=about,
        paused=paused,
        paused_by=control.by if paused else "",
        paused_why=control.why if paused else "",
        paused_until=control.until if paused else None,
        paused_since=control.since if paused else None,
        last_run=last.nominal if last else None,
        last_verdict=str(last.verdict) if last else "",
        last_succeeded=last is not None and (last.verdict is Verdict.RAN or last.is_broadcast),
        running=len(running),
        running_since=first.started_at if first else None,
        behind=len(overdue),
        late_seconds=overdue[0].seconds if overdue else 0,
        skipped=summary.skipped,
        failed_in_a_row=0 if last and last.is_fine else summary.bad,
        ended=summary.ended,
        succeeded_at=undone.succeeded_at
        if (undone := facts.failing or facts.unreported)
        else summary.succeeded_at,
        closed_at=facts.closed.at if facts.closed else None,
        usual_seconds=usual(summary.took),
        due_next=None if paused else facts.due_next,
        delay_seconds=definition.delay.total_seconds() if definition else 0.0,
        zone=definition.zone if definition and definition.has_zone else facts.usual_zone,
        episode=_episode(facts, now),
        setbacks=[] if facts.job == CLEAN_UP else _setbacks(facts),  # see `_idle_clean_up`
    )


def _episode(facts: JobFacts, now: datetime) -> Episode | None:
    """Return the episode of the job's own runs, unless they are fine and its subtasks fail more often."""
    own, last = episode_of(facts.summary.recent, facts.due_next, now), facts.summary.last
    if own and (own.fails_often or (last and not last.is_fine)):
        return own
    return _episode_of_subtasks(facts, now) or own


def _episode_of_subtasks(facts: JobFacts, now: datetime) -> Episode | None:
    return episode_of(facts.of_subtasks, facts.due_next, now, of_subtasks=True)


def _setbacks(facts: JobFacts) -> list[Setback]:
    own = facts.summary.recent.setbacks if facts.summary.recent else []
    if facts.of_subtasks is None:
        return own
    unclosed = (each for each in facts.of_subtasks.setbacks if not facts.closed or each.at > facts.closed.at)
    return sorted((*own, *unclosed), key=lambda each: each.at)


# --- a run has not ended --------------------------------------------------------------------------


def _problem_of_open_runs(
    job: JobHealth, facts: JobFacts, overdue: Sequence[Late], find: FindRoute, now: datetime
) -> JobHealth | None:
    summary = facts.summary
    # A run of hosts gets its verdict only from the next start, which may be a month away.
    if not job.paused and (run := next((each for each in facts.runs if each.abandoned), None)):
        return job.having(Kind.ABANDONED, run.why, run.occurrence, error=run.why, detail=Kind.ABANDONED.value)
    running = (each for each in facts.runs if each.is_at_work)
    for run in sorted(running, key=lambda each: each.started_at or now):
        if now > hangs_from(facts.definition, summary, run, held_up_until(run, facts.accounts, now)):
            return _hanging(job, summary, run, now)
    if overdue:
        found = _late(job, overdue[0], overdue[0].kind, find)
        # If the run before was late, too, the problem has begun with that one.
        continues = found.run_id and summary.last and summary.last.verdict is Verdict.LATE
        return replace(found, since=summary.bad_since) if continues else found
    if run := next((each for each in facts.runs if each.lost >= CRASHES), None):
        progress = f" Progress so far: {run.progress.text}." if run.progress else ""
        why = f"{run.lost} attempts of its run were lost.{progress}"
        return job.having(Kind.CRASHING, why, run.occurrence)
    return None


def _with_retries(job: JobHealth, facts: JobFacts, found: JobHealth | None) -> JobHealth | None:
    """Return the job with its retries as its problem, unless the problem that was `found` matters more."""
    case = retrying(facts.runs, facts.summary.retried, facts.accounts)
    if case is None or (found and not case.comes_before(found.kind, is_quiet=found.has_routine_failure)):
        return found
    error = case.retries.error
    return job.having(case.kind, case.why, case.run, since=case.retries.since, error=error, detail=error)


def _hanging(job: JobHealth, summary: JobSummary, run: Run, now: datetime) -> JobHealth:
    assert run.started_at
    took = duration((now - run.started_at).total_seconds())
    if run.waits_for:
        why = f"The run is still waiting for its subtasks after {took}{_usually(summary)}."
        return job.having(Kind.SUBTASKS_HANGING, why, run.occurrence, since=run.started_at)
    why = f"{run.where} has been running it for {took}{_usually(summary)}."
    if run.progress:
        age = duration((now - run.progress.at).total_seconds())
        why += f" Its last checkpoint is {age} old: {run.progress.text}."
    return job.having(
        Kind.HANGING, why, run.occurrence, since=run.started_at, lock_id=run.lock_id or "", host=run.host
    )


def _usually(summary: JobSummary) -> str:
    text = ""
    if len(summary.took) >= KNOWN_MIN:
        text += f", and it usually takes {duration(usual(summary.took))}"
    if summary.skipped:
        runs = f"{summary.skipped} runs were" if summary.skipped > 1 else "one run was"
        text += f"; {runs} skipped meanwhile"
    return text


def is_overdue(late: Late, about: About, find: FindRoute, due_next: datetime | None = None) -> bool:
    """Whether a late run is worth an alarm. A run that was sent may wait for as long as its job allows.

    A short deadline is no reason for an alarm if the job is soon due again, because a newer run then follows.
    """
    if late.kind is not Kind.NOT_STARTED:
        return True
    if about.alert_if_waiting:
        return late.waited_seconds > about.alert_if_waiting
    if late.allowed_seconds is not None:
        is_due_soon = (
            due_next is not None and (due_next - late.nominal_time).total_seconds() <= BUSY_WORKERS_S
        )
        if late.waited_seconds <= late.allowed_seconds or not is_due_soon:
            return late.waited_seconds > late.allowed_seconds
    return late.waited_seconds > _patience_s(find(late.task, late.queue))


def _patience_s(route: Route | None) -> float:
    return BUSY_WORKERS_S if route is None or route.is_served else NO_WORKER_S


def _late(job: JobHealth, late: Late, kind: Kind, find: FindRoute) -> JobHealth:
    why = sentence(late.why)
    if kind in (Kind.NOT_PLANNED, Kind.NO_HOST):  # there is no run yet
        return job.having(kind, why, since=late.nominal_time, nominal_time=late.nominal_time)
    found = find(late.task, late.queue) if late.kind is Kind.NOT_STARTED else None
    cause = Occurrence(late.job, late.nominal_time)
    return job.having(kind, f"{why} {found.text}" if found else why, cause, route=found, detail=late.error)


# --- the last runs have ended badly ---------------------------------------------------------------


def _problem_of_ended_runs(
    job: JobHealth, facts: JobFacts, find: FindRoute, now: datetime
) -> JobHealth | None:
    last, skips = facts.summary.last, facts.summary.blocked
    if last and not last.is_fine:
        found = _with_subtasks(_ended_badly(job, last, facts.summary.bad_since, find), facts.failing)
        if _is_replaced(found, facts, now):
            found = replace(found.having(Kind.REPLACED, found.why), state=found.state)
        # What raises no alarm must not hide the subtasks, which may.
        is_quiet = found.kind is Kind.REPLACED or (found.has_routine_failure and not found.subtasks)
        return _subtasks_undone(job, facts.failing) if is_quiet and facts.failing else found
    # That run has no verdict. Like a missed run, it is a problem until the job runs again.
    if (due := facts.left_by_hosts) and not facts.runs and (last is None or last.trigger == "host"):
        why = (
            f"No host started the run due at {clock(due, job.zone)}, and a beat took the job over only later."
        )
        return job.having(Kind.NO_HOST, why, since=due, nominal_time=due)
    is_busy = job.running or any(run.retrying for run in facts.runs)
    if skips and skips.last.read_reason()[0] is Ground.LOCKED:  # a message has the lock while it is queued
        is_busy = is_busy or any(run.nominal_time < skips.last.nominal for run in facts.runs)
    if skips and _is_blocked(skips) and not job.paused and not is_busy:
        why = f"The last {skips.count} runs were skipped. {why_ended(skips.last, job.zone)}"
        return job.having(Kind.BLOCKED, why, skips.last.occurrence, since=skips.since)
    if facts.failing:
        return _subtasks_undone(job, facts.failing)
    if last and last.killed and last.verdict is Verdict.RAN:
        why = why_ended(last, job.zone)
        return job.having(Kind.AFTER_KILL, why, last.occurrence, since=last.finished, last_succeeded=False)
    return None


def _is_replaced(job: JobHealth, facts: JobFacts, now: datetime) -> bool:
    """Whether the job's last runs were only dropped, and a newer one can start before the job is overdue."""
    if job.kind is Kind.MISSED:  # the beat that is back catches up, and reports the outage as a whole
        return bool(facts.runs) and not job.by_hosts
    if job.kind not in (Kind.LATE, Kind.EXPIRED) or job.since is None:
        return False
    if job.running:
        return True
    has_newer = bool(facts.runs) or job.paused
    is_due_soon = (
        facts.due_next is not None and (facts.due_next - job.since).total_seconds() <= BUSY_WORKERS_S
    )
    patience_s = job.about.alert_if_waiting or _patience_s(job.route)
    return (has_newer or is_due_soon) and (now - job.since).total_seconds() <= patience_s


def _is_blocked(skips: Blocked) -> bool:
    return skips.count >= SKIPS and skips.last.finished - skips.since >= SKIPS_FOR


def _ended_badly(job: JobHealth, last: Done, since: datetime | None, find: FindRoute) -> JobHealth:
    ground, detail = last.read_reason()
    printed = last.output.strip().rpartition("\n")[2][:_PRINTED_MAX] if last.verdict is Verdict.FAILED else ""
    if ground is Ground.EXIT_CODE:
        # Unrelated commands end with the same exit code, so only their output can show a common cause.
        detail = printed and f"{detail}: {printed}"
    found = find(last.task, last.queue) if ground is Ground.NO_WORKER else None
    why = why_ended(last, job.zone)
    return job.having(
        _BY_GROUND.get(ground, KINDS[last.verdict]),
        # What the workers do now says nothing about this run, unless they still could not start it.
        f"{why} {found.text}" if found and found.problem else why,
        last.occurrence,
        since=since,
        host=last.host,
        error=last.error or last.reason,
        detail=last.error or last.reason if ground is Ground.SUBTASKS else detail,
        printed=printed,
        subtasks=detail if ground is Ground.SUBTASKS else "",
        route=found,
    )


def _with_subtasks(job: JobHealth, failing: Failing | None) -> JobHealth:
    """Add to the problem of a bad verdict what is known of that run's subtasks."""
    own = (
        next((each for each in runs_of(failing) if each.nominal == job.nominal_time), None)
        if failing
        else None
    )
    if not (failing and own and job.subtasks):
        return replace(job, repeat_warning=repeat_warning(own)) if own or job.subtasks else job
    if own.is_loss and job.kind is Kind.FAILED:  # its expired subtasks continue a loss
        return _subtasks_undone(job, failing)
    return replace(job, repeat_warning=repeat_warning(own), dead_queue=own.dead_queue)


def _subtasks_undone(job: JobHealth, failing: Failing) -> JobHealth:
    run = foremost(runs_of(failing))
    others = " It is not the only such run." if failing.runs[1:] else ""
    why = f"In the run due at {clock(run.nominal, job.zone)}, {counts_of(run)}: {run.error}"
    return job.having(
        Kind.SUBTASKS_LOST if run.is_loss else Kind.SUBTASKS_FAILED,
        f"{why.rstrip('.')}.{others}",
        Occurrence(job.job, run.nominal),
        since=failing.since,
        subtasks=counts_of(run),
        repeat_warning=repeat_warning(run),
        dead_queue=run.dead_queue,
        error=run.error,
        detail=run.error,
        failed_in_a_row=failing.in_a_row,
        last_succeeded=False,
    )


def bad_end(job: str, last: Done | None, failing: Failing | None) -> BadEnd | None:
    """Return what went wrong last: the job's latest run, or the subtasks of a run."""
    if last and not last.is_fine and not (failing and failing.at > last.finished):
        return BadEnd(job, last.nominal, last.finished, why_ended(last))
    if failing:
        return BadEnd(
            job, failing.nominal, failing.at, f"{counts_of(foremost(runs_of(failing)))}: {failing.error}"
        )
    return None


# --- what is not urgent ---------------------------------------------------------------------------


def _lesser_problem(job: JobHealth, facts: JobFacts, find: FindRoute, now: datetime) -> JobHealth | None:
    quiet = _quiet_subtasks(job, facts, now)
    if facts.late and not (quiet and quiet.kind is Kind.SUBTASKS_NOT_REPORTED):
        return _late(job, facts.late[0], Kind.WAITING, find)
    if quiet:
        return quiet
    if job.fails_often and not job.paused:
        return failing_often(job)
    if (pace := facts.summary.pace) and is_slower(pace) and not job.paused:
        lately, before = duration(pace.lately), duration(pace.before)
        why = f"A run takes {lately} this week. In the month before, it took {before}."
        return job.having(Kind.SLOWER, why)
    return None


def failing_often(job: JobHealth) -> JobHealth:
    """Return the job with this problem alone. It lasts through the job's successes and other problems."""
    episode = job.episode
    assert episode
    runs = f"{episode.failed:,} of {episode.runs:,} runs since {clock(episode.since, job.zone)}"
    why = f"{runs} {'had subtasks that failed' if episode.of_subtasks else 'failed'}: {episode.error}"
    of_run = ("run_id", "lock_id", "host", "error", "printed", "subtasks", "repeat_warning", "dead_queue")
    plain = replace(job, **dict.fromkeys(of_run, ""), nominal_time=None, route=None)
    return plain.having(Kind.FAILS_OFTEN, f"{why.rstrip('.')}.", since=episode.since, detail=episode.error)


def _quiet_subtasks(job: JobHealth, facts: JobFacts, now: datetime) -> JobHealth | None:
    """Return the job's problem if subtasks are due and silent, and are not known to be lost."""

    def having(kind: Kind, nominal: datetime, text: str, since: datetime, why: str = "") -> JobHealth:
        why = f"In the run due at {clock(nominal, job.zone)}, {text}{why and ': '}{why}."
        return job.having(kind, why, Occurrence(job.job, nominal), since=since, subtasks=text)

    if unreported := facts.unreported:
        run = foremost(runs_of(unreported))
        return having(Kind.SUBTASKS_NOT_REPORTED, run.nominal, counts_of(run), unreported.since, run.error)
    first = min(facts.accounts, key=lambda each: each.look_at or _NEVER, default=None)
    if first is None or first.look_at is None or first.quiet_since is None:
        return None
    known = first.origin.occurrence.nominal, first.text, first.quiet_since
    if now >= first.look_at + GIVEN_UP_WITHIN:
        why = "they are overdue, and no beat of 0.4.0 has been able to find out whether they are lost"
        return having(Kind.SUBTASKS_NOT_REPORTED, *known, why)
    return having(Kind.SUBTASKS_OUTSTANDING, *known) if now >= first.quiet_since + QUIET else None


def is_slower(pace: Pace) -> bool:
    """Whether runs take far longer than last month, and longer than they did then on almost every day."""
    longer_by = pace.lately - pace.before
    return longer_by >= SLOWER_BY_S and pace.lately >= FAR_SLOWER * pace.before and pace.lately > pace.at_most


def _idle_clean_up(job: JobHealth) -> JobHealth:
    """Make advice of a clean-up job that no worker starts.

    Celery adds this job by itself, and often to a queue that no worker reads. Few backends need it.
    """
    if job.kind not in (Kind.WAITING, Kind.NOT_STARTED, Kind.LATE, Kind.EXPIRED, Kind.REPLACED):
        return job
    idle = job.having(Kind.CLEAN_UP_IDLE, job.why, behind=0, late_seconds=0, route=None, error="", detail="")
    return replace(idle, kind=None, state="paused", why="") if job.paused else idle
