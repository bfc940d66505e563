"""Find the problem of a job whose run waits for another job in vain.

The report waits for the invoices, and these for billing. While billing is running, nothing is wrong. If it
has failed, or was skipped, both followers have a problem, whose cause is that run of billing.

Invariant: each waiting run leads to a run that is under way, or its job has a problem.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from jobguard.observe.facts.awaited import PlanningProgress, read_periods
from jobguard.observe.facts.runs import Run
from jobguard.observe.health.jobs.job_health import JobHealth, Obstacle
from jobguard.observe.problems import Kind, Trait, has_trait, word_for
from jobguard.observe.reader import Reader, last_keys
from jobguard.observe.wording import the_run
from jobguard.runs.after import WAIT_MAX, Awaited, awaited_runs
from jobguard.runs.keys import Occurrence
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done, Open, Verdict

HELD_BACK_AFTER_S = 3600.0
"""How long a run may wait in vain before its job raises an alarm, unless `alert_if_waiting` says."""

# This many verdicts of a leader are searched for a run that an operator has triggered.
_SEARCHED = 50


@dataclass(frozen=True, slots=True)
class _Facts:
    waiting: Mapping[Occurrence, Open]
    periods: Mapping[Occurrence, Awaited]
    with_subtasks: frozenset[Occurrence]
    jobs: Mapping[str, JobHealth]


@dataclass(frozen=True, slots=True)
class _Wait:
    """A run that is held up by the run `awaited` of the job `leader`. That is None if no beat plans one."""

    record: Open
    leader: str
    awaited: Occurrence | None


def problems_of_waits(
    reader: Reader,
    waiting: Sequence[Open],
    runs: Sequence[Run],
    jobs: Mapping[str, JobHealth],
    progress_of: Callable[[str], PlanningProgress],
    now: datetime,
) -> Iterator[JobHealth]:
    """Yield a problem for each job with such a run. A job that is gone gets a `JobHealth` of its own."""
    wanted = (run for record in waiting for run in awaited_runs(record).values())
    facts = _Facts(
        waiting={record.occurrence.original: record for record in waiting},
        periods=read_periods(reader, wanted, [run.occurrence for run in runs], progress_of),
        with_subtasks=frozenset(run.occurrence.original for run in runs if run.waits_for),
        jobs=jobs,
    )
    waits = _wait_of_each_job(waiting, facts)
    may_repeat = _may_repeat(reader, {wait.awaited for wait in waits.values() if wait.awaited}, facts)
    for name, wait in waits.items():
        job = jobs.get(name) or JobHealth(job=name, state="new")
        run = wait.awaited
        obstacle = Obstacle(wait.leader, run.nominal if run else None, run in may_repeat)
        if problem := _problem(job, wait.record, obstacle, facts, now):
            yield problem


def _wait_of_each_job(waiting: Sequence[Open], facts: _Facts) -> dict[str, _Wait]:
    """Choose each job's oldest run that is stuck. A run that only waits for subtasks comes last."""
    waits: dict[str, _Wait] = {}
    for record in sorted(waiting, key=lambda run: run.nominal):
        for leader, run in _roots(record, facts, {record.occurrence.original}):
            chosen = waits.get(record.job)
            if chosen is None or chosen.awaited in facts.with_subtasks:
                waits[record.job] = _Wait(record, leader, run)
    return waits


def _roots(record: Open, facts: _Facts, seen: set[Occurrence]) -> Iterator[tuple[str, Occurrence | None]]:
    """Follow the waits to the runs that wait for none, and yield those that hold their followers up."""
    for leader, run in awaited_runs(record).items():
        if run is None:
            yield leader, None
        elif run in facts.waiting:
            if run not in seen:
                seen.add(run)
                yield from _roots(facts.waiting[run], facts, seen)
        elif _is_stuck(run, facts) or run in facts.with_subtasks:
            yield leader, run


def _is_stuck(run: Occurrence, facts: _Facts) -> bool:
    period = facts.periods[run]
    if not period.is_under_way:
        return not (period.is_done or period.successor)
    leader = facts.jobs.get(run.job)
    # A failure stays the job's problem while its repeat is running.
    is_about_open_run = leader and leader.urgent and not has_trait(leader.kind, Trait.VERDICT)
    return bool(is_about_open_run) or leader is None


def _may_repeat(reader: Reader, runs: set[Occurrence], facts: _Facts) -> set[Occurrence]:
    """Return the ended runs that can be repeated, and whose work is not likely to be done already."""
    ended = [run for run in runs if _has_ended_undone(run, facts)]
    leaders = sorted({run.job for run in ended})
    latest = reader.read_each(last_keys(reader.keys.prefix("done", job), _SEARCHED) for job in leaders)
    triggered = {
        job: max((done.nominal for done in readable(kvs, Done) if _was_triggered(done)), default=None)
        for job, kvs in zip(leaders, latest, strict=True)
    }
    return {run for run in ended if (triggered[run.job] or run.nominal) <= run.nominal}


def _has_ended_undone(run: Occurrence, facts: _Facts) -> bool:
    """Whether a run has ended, and neither its verdicts nor its job's health suggest that it was done."""
    job = facts.jobs.get(run.job)
    if job is None:
        return False
    period = facts.periods[run]
    if period.is_under_way or not period.verdicts:
        return False
    may_have_run = any(done.verdict in (Verdict.UNRECORDED, Verdict.UNCLAIMED) for done in period.verdicts)
    was_started_by_hand = any(time > run.nominal for time in job.started_by_hand)
    is_job_in_doubt = job.kind in (Kind.UNRECORDED, Kind.RESTORED)
    return not (may_have_run or was_started_by_hand or is_job_in_doubt)


def _was_triggered(done: Done) -> bool:
    return kind_of(done) is RunKind.TRIGGERED and done.started is not None


def _problem(
    job: JobHealth, record: Open, obstacle: Obstacle, facts: _Facts, now: datetime
) -> JobHealth | None:
    since = (record.deadline or now) - WAIT_MAX
    has_lasted = (now - since).total_seconds() > (job.about.alert_if_waiting or HELD_BACK_AFTER_S)
    run = Occurrence(obstacle.job, obstacle.nominal_time) if obstacle.nominal_time else None
    own = the_run(record.nominal, job.zone)
    waits = f"{own[0].upper()}{own[1:]} waits for {obstacle.job}"
    about = {"since": since, "obstacle": obstacle}
    if run is None:
        why = f"{waits}, but no beat planned a crontab or an interval of that name."
    elif not _is_stuck(run, facts):
        why = f"{waits} and its subtasks. One of them may have a long countdown."
        return job.having(Kind.AWAITS_SUBTASKS, why, record.occurrence, **about) if has_lasted else None
    else:
        why = f"{waits}, namely for {the_run(run.nominal, job.zone)}. {_fate(run, facts)}"
    return job.having(Kind.HELD_BACK if has_lasted else Kind.AWAITS, why, record.occurrence, **about)


def _fate(run: Occurrence, facts: _Facts) -> str:
    period = facts.periods[run]
    if run.job not in facts.jobs:
        return "That job is gone."
    if period.is_under_way:
        return f"That job's state is {word_for(facts.jobs[run.job].state)!r}."
    if not period.verdicts:
        return "No run is recorded for that time."
    verdict = period.verdicts[-1].verdict
    return "It was stopped." if verdict is Verdict.RELEASED else f"Its verdict is {str(verdict)!r}."
