"""Word undone work: the lines of a report, and the lines with which an alarm ends.

The import fails at 10:00, and succeeds at 10:05. "Recovered" alone would suggest that nothing is left to do.
So the message adds "Still undone: the run of import due at 10:00", and the command that repeats it. The rules
of message_text.py apply here, too.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, tzinfo

from jobguard.alarms.plain_text import pasteable, plain
from jobguard.alarms.reports import Jobs, Report
from jobguard.inputs.excerpts import first_line
from jobguard.jobs.time_zones import zone_or_utc
from jobguard.observe.health.account import Account
from jobguard.observe.health.attention import NAME_MAX
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.undone import SINCE_LAST_SUCCESS, steps_to_repeat
from jobguard.observe.problems import BEATS, SCHEDULE
from jobguard.observe.wording import clock, counted, some_of
from jobguard.runs.records.alarm import Alarm, Sighting
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.setbacks import Setback, What

_IN_FULL = 5
_COUNTED = 20
_NAMED = 50
"""The worst jobs have their times and errors, the next ones their counts, and further ones their names."""
_ERROR_MAX = 80

_CAUSES: dict[str, str] = {
    What.FAILED: "failed",
    What.LOST: "lost",
    What.DROPPED: "dropped as late",
    What.MISSED: "missed",
    What.PAUSED: "skipped in a pause",
    What.HELD: "skipped in a hold",
    What.REFUSED: "skipped for a lock or by a hook",
    What.STOPPED: "stopped by an operator",
    What.UNKNOWN: "may not have run",
    What.SUBTASKS: "with failed subtasks",
    What.RERUN: "of the successes needed a rerun",
}

Undone = Mapping[str, Sequence[Setback]]


def account_lines(report: Report, jobs: Jobs, zone: str) -> Iterator[str]:
    """Yield one line for each job, and then say which time they cover."""
    local = zone_or_utc(zone)
    for position, account in enumerate(report.accounts[:_COUNTED]):
        parts = [f"{account.worked:,} of {counted(account.due, 'run')} succeeded"] if report.period else []
        parts += [_cause(setback, local, in_full=position < _IN_FULL) for setback in account.setbacks]
        if account.overlapped:
            parts.append(f"{account.overlapped:,} skipped behind another run")
        if account.outstanding:
            parts.append(f"{account.outstanding:,} with subtasks outstanding")
        yield f"{_title(account, jobs)}: {'; '.join(parts)}."
    if others := report.accounts[_COUNTED:]:
        counts = [f"{plain(account.job, NAME_MAX)} ({account.undone:,})" for account in others[:_NAMED]]
        yield f"Also undone: {some_of(counts, len(others))}."
    if report.period and report.accounts:
        since, until = (_short(moment, local) for moment in (report.period.since, report.period.until))
        yield f"These runs ended between {since} and {until} {report.period.until.astimezone(local):%Z}."
    elif report.accounts:
        yield f"Times are in {zone}."


def _title(account: Account, jobs: Jobs) -> str:
    job = jobs.get(account.job)
    name = plain(account.job, NAME_MAX)
    if job is None:
        return f"{name} (removed)"
    return f"{name} (fails often)" if job.fails_often else name


def _cause(setback: Setback, zone: tzinfo, *, in_full: bool) -> str:
    text = f"{'far more than ' * setback.is_more}{setback.runs:,} {_CAUSES.get(setback.what, 'went wrong')}"
    if not in_full:
        return text
    first = _short(setback.due, zone)
    last = _short(setback.last_due, zone)
    due = first if first == last else f"{first} to {last}"
    # The cause of a loss is a long sentence, which would not fit here.
    if setback.error and setback.what != What.LOST:
        due += f", {'' if setback.is_one else 'last '}with {plain(first_line(setback.error), _ERROR_MAX)}"
    return f"{text} (due {due})"


def _short(moment: datetime, zone: tzinfo) -> str:
    local = moment.astimezone(zone)
    return f"{local.day} {local:%b %H:%M}"


def what_stays_undone(alarm: Alarm, jobs: Jobs) -> str:
    """Say which runs of an alarm that ends have not been made up for; empty if none."""
    undone = _undone_during(alarm, jobs)
    overlapped = {
        name: count
        for name, seen in alarm.jobs.items()
        if name in jobs and (count := _overlapped(jobs[name], seen, undone.get(name, ())))
    }
    if not (undone or overlapped):
        return ""
    kinds = {setback.what for setbacks in undone.values() for setback in setbacks}
    is_unknown = not overlapped and kinds == {What.UNKNOWN}
    lead = "Not known to have run" if is_unknown else "Still undone"
    return " ".join((f"{lead}: {_which_runs(undone, overlapped, jobs)}.", *how_to_repeat(undone, jobs)))


def _undone_during(alarm: Alarm, jobs: Jobs) -> Undone:
    """Return the setbacks since an alarm's problem began. A problem of the beats concerns all jobs."""
    began = {name: min(seen.since or seen.at, seen.at) for name, seen in alarm.jobs.items() if name in jobs}
    if not alarm.jobs and alarm.subject in (BEATS, SCHEDULE):
        began = dict.fromkeys(jobs, alarm.began)
    undone = {}
    for name, since in began.items():
        recent = (setback for setback in jobs[name].setbacks if setback.at >= since)
        if setbacks := [setback for setback in recent if setback.what != What.RERUN]:
            undone[name] = setbacks
    return undone


def _which_runs(undone: Undone, overlapped: Mapping[str, int], jobs: Jobs) -> str:
    """Name a single run by its planned time, and count several."""
    names = sorted({*undone, *overlapped})
    setbacks = [setback for of_job in undone.values() for setback in of_job]
    runs = sum(setback.runs for setback in setbacks) + sum(overlapped.values())
    whose = plain(names[0], NAME_MAX) if len(names) == 1 else f"{len(names):,} jobs"
    if overlapped:
        return f"{counted(runs, 'run')} of {whose}, {sum(overlapped.values()):,} of them skipped"
    if runs == 1 and setbacks[0].is_one:
        the_run = f"the run of {whose} due at {clock(setbacks[0].due, jobs[names[0]].zone)}"
        return f"subtasks of {the_run}" if setbacks[0].subtasks else the_run
    return f"{counted(runs, 'run')} of {whose}"


def _overlapped(job: JobHealth, seen: Sighting, setbacks: Sequence[Setback]) -> int:
    """Count the runs that were skipped during a problem, and not yet counted as paused, held or refused."""
    if seen.skipped is None:
        return 0
    explained = sum(
        setback.runs for setback in setbacks if setback.what in (What.PAUSED, What.HELD, What.REFUSED)
    )
    skipped = job.ended.get(Verdict.SKIPPED, 0) - seen.skipped
    # Setbacks are added up by the hour, so they may also have runs that were skipped before the problem.
    return skipped - explained if skipped > explained else 0


def how_to_repeat(undone: Undone, jobs: Jobs) -> Iterator[str]:
    """Yield the advice for undone work. Runs whose repeat is under way need none."""
    left: list[tuple[JobHealth, Setback]] = []
    is_repeating = False
    for job in (jobs[name] for name in undone if name in jobs):
        for setback in undone[job.job]:
            if setback.what == What.RERUN:
                continue
            if setback.is_one and job.is_repeating(setback.due):
                is_repeating = True
            else:
                left.append((job, setback))
    if is_repeating:
        yield "A repeat has been requested, and has not ended yet."
    if left:
        steps = steps_to_repeat(left, is_one_job=len(undone) == 1)
        if any(setback.what == What.SUBTASKS for _, setback in left):
            yield f"Later runs may not redo the subtasks' work. {SINCE_LAST_SUCCESS}, {pasteable(steps)}"
        else:
            yield f"If later runs do not make up for it, {pasteable(steps)}"
