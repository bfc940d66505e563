"""Say which runs have left their work undone, although their jobs may be healthy again.

The import failed at 10:00, and has succeeded since. The job is healthy, but "All is well" would hide that one
run's work was never done. So `status` mentions it for a day, as something that can wait.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.inputs.excerpts import first_line
from jobguard.observe.health.concern import FINISHED_BY_RERUNS, Concern, system_concern
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.observe.wording import as_argument, as_lines, clock, counted, named
from jobguard.runs.keys import stamp
from jobguard.runs.summary.setbacks import Setback, What, by_kind

_SHOWN_FOR = timedelta(days=1)
_JOBS_DESCRIBED = 5
SINCE_LAST_SUCCESS = "A task that starts from last_success has moved past it. To get it done"
"""The scheduled task itself has succeeded, so the next window begins after its failed subtasks' work."""

_PHRASES: dict[str, str] = {
    What.FAILED: "{runs} failed",
    What.LOST: "{runs} {were} lost",
    What.DROPPED: "{runs} {were} dropped, because {they} could not start in time",
    What.MISSED: "{runs} {were} missed",
    What.PAUSED: "{runs} {were} skipped in a pause",
    What.HELD: "{runs} {were} skipped while a deploy held all jobs",
    What.STOPPED: "{runs} {were} stopped by an operator",
    What.UNKNOWN: "{runs} may not have taken place",
    What.SUBTASKS: "{subtasks} of {runs} did not succeed",
}


def undone_runs(jobs: Iterable[JobHealth], now: datetime) -> Iterator[Concern]:
    """Sum up the last day's setbacks that no job's present problem shows: as advice, and as good news."""
    undone: list[tuple[JobHealth, list[Setback]]] = []
    finished: list[tuple[JobHealth, Setback]] = []
    for job in jobs:
        if not job.setbacks:
            continue
        if left := undone_of(job, now):
            undone.append((job, left))
        finished += [(job, setback) for setback in _not_shown(job, now) if setback.what == What.RERUN]
    if undone:
        yield _advice(sorted(undone, key=lambda pair: pair[1][-1].at, reverse=True))
    if finished:
        yield _good_news(finished)


def undone_of(job: JobHealth, now: datetime) -> list[Setback]:
    """Return what `status` lists as a job's undone runs. The job's page shows the same."""
    return [setback for setback in _not_shown(job, now) if setback.what != What.RERUN]


def undone_since(jobs: Iterable[JobHealth], now: datetime) -> datetime:
    """Return the start of a list that has the last day's undone runs. Some may have been due much earlier."""
    recent = (setback for job in jobs for setback in job.setbacks if now - setback.at < _SHOWN_FOR)
    return min([now - _SHOWN_FOR, *(setback.due for setback in recent if setback.what != What.RERUN)])


def _advice(undone: Sequence[tuple[JobHealth, list[Setback]]]) -> Concern:
    zone = undone[0][0].zone
    text = as_lines(f"{job.job}: {described(setbacks, zone)}." for job, setbacks in undone[:_JOBS_DESCRIBED])
    if others := [job.job for job, _ in undone[_JOBS_DESCRIBED:]]:
        text += f"\nAlso: {named(others, 10)}."
    left = [(job, setback) for job, setbacks in undone for setback in setbacks]
    steps = steps_to_repeat(left, is_one_job=len(undone) == 1)
    concern = system_concern(Kind.UNDONE_RUNS, text=text, steps=steps)
    if any(setback.what == What.SUBTASKS for _, setback in left):
        return replace(
            concern, fix=f"check whether later runs redo the subtasks' work. {SINCE_LAST_SUCCESS}, {steps}"
        )
    return concern


def steps_to_repeat(left: Sequence[tuple[JobHealth, Setback]], *, is_one_job: bool) -> str:
    if all(job.needs_a_call for job, _ in left):
        return "start the work again on a host, a command with --again"
    job, first = left[0]
    name = as_argument(job.job)
    if len(left) > 1 or not first.is_one:
        name = name if is_one_job else "JOB"
        may_have_run = any(setback.what == What.UNKNOWN for _, setback in left)
        return (
            f"find the runs, and repeat each{' that did not take place' if may_have_run else ''}:\n"
            f"  jobguard runs list --job {name.removeprefix('-- ')}\n"
            f"  jobguard runs again {name} DUE"
        )
    # Do not advise a repeat of these runs, because it could do some work twice.
    if first.what in (What.SUBTASKS, What.UNKNOWN) or job.is_repeating(first.due):
        return f"see the details:\n  jobguard runs show {name} {stamp(first.due)}"
    return f"start it again:\n  jobguard runs again {name} {stamp(first.due)}"


def _good_news(finished: Sequence[tuple[JobHealth, Setback]]) -> Concern:
    """Say in one line what reruns have finished. Programs know it by the same kind as the advice."""
    job, setback = finished[0]
    runs = sum(setback.runs for _, setback in finished)
    if runs == 1:
        text = f"A rerun has finished the interrupted run of {job.job} due at {clock(setback.due, job.zone)}."
    else:
        names = named({job.job for job, _ in finished})
        text = f"Reruns have finished {runs:,} interrupted runs of {names} in the last day."
    concern = system_concern(Kind.UNDONE_RUNS, text=as_lines([text]), steps="")
    return replace(
        concern, cause=FINISHED_BY_RERUNS, headline="Reruns have finished interrupted work", fix=""
    )


def _not_shown(job: JobHealth, now: datetime) -> list[Setback]:
    if job.disabled:
        return []
    # The task's own code has decided against a refused run, so only the daily report has it.
    recent = [
        setback for setback in job.setbacks if now - setback.at < _SHOWN_FOR and setback.what != What.REFUSED
    ]
    if has_trait(job.kind, Trait.VERDICT) and job.since:
        return [
            setback for setback in recent if setback.at < job.since and setback.last_due != job.nominal_time
        ]
    return recent


def described(setbacks: Sequence[Setback], zone: str) -> str:
    return "; ".join(_phrase(setback, zone) for setback in by_kind(setbacks))


def _phrase(setback: Setback, zone: str) -> str:
    is_one = setback.is_one
    due = clock(setback.due, zone)
    span = (clock(moment, zone, with_date=True) for moment in (setback.due, setback.last_due))
    several = f"{'far more than ' * setback.is_more}{counted(setback.runs, 'run')}"
    several += f" due between {' and '.join(span)}"
    text = _PHRASES.get(setback.what, "{runs} went wrong").format(
        runs=f"the run due at {due}" if is_one else several,
        were="was" if setback.runs == 1 and not setback.is_more else "were",
        they="it" if is_one else "they",
        subtasks=counted(setback.subtasks, "subtask"),
    )
    return f"{text} ({'' if is_one else 'last: '}{first_line(setback.error)})" if setback.error else text
