"""`jobguard jobs`: list jobs with their state and last run, or show one job."""

import re
from shlex import quote

import click

from jobguard import observe
from jobguard.alarms.explanation import explain
from jobguard.cli.command import Invocation, command, one_line, page_options, print_table, utc
from jobguard.cli.health_json import health_json
from jobguard.jobs.preview import by_the_clock
from jobguard.observe.facts.beats import schedulers
from jobguard.observe.facts.runs import shown_as
from jobguard.observe.facts.schedules import about_facts
from jobguard.observe.facts.subtasks import subtasks_of
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import word_for
from jobguard.observe.reader import Reader
from jobguard.observe.views.overview import ProblemsOnly
from jobguard.observe.wording import duration, some_of
from jobguard.runs.keys import Occurrence, stamp

_LAST_RUNS = 5
_LONG = re.compile(r"(?<![\d.])(\d{4,}) s\b")


@command(epilog="Example: jobguard jobs digest")
@click.argument("job", required=False)
@page_options(100)
def jobs(call: Invocation, job: str | None, limit: int, cursor: str | None) -> None:
    """List jobs with their state, last run and next time. With JOB, show that job and its latest runs."""
    if job is None:
        page = observe.schedules(call.client, limit=limit, cursor=cursor, stale=call.stale)
        call.answer(page, lambda: _print_jobs(call, page))
        return
    details = observe.job(call.client, job, stale=call.stale)
    health = observe.health_of(call.client, job, stale=call.stale)
    answer = {"schedule": details.schedule, "health": health_json(health), "runs": details.runs}
    call.answer(answer, lambda: _print_job(details, health, _about_alarm(call, health)))


def pause_text(schedule: observe.Schedule) -> str:
    if not schedule.paused:
        return ""
    until = f" until {utc(schedule.paused_until)}" if schedule.paused_until else ""
    return f"by {schedule.paused_by}{until}: {schedule.paused_why}"


def _silence_text(job: JobHealth) -> str:
    why = f": {job.silenced_why}" if job.silenced_why else ""
    return f"by {job.silenced_by} until {utc(job.silenced_until)}{why}" if job.silenced_until else ""


def delay_text(schedule: observe.Schedule) -> str:
    """Say how long `spread` holds back each run of the job; empty if it has no such policy."""
    if not schedule.delay_seconds:
        return ""
    return f"{duration(schedule.delay_seconds)} after each planned time (spread={schedule.spread:g})"


def _print_jobs(call: Invocation, page: observe.Page[observe.Schedule]) -> None:
    health = {job.job: job for job in job_health(call.client, stale=call.stale).items}
    last_runs = _last_runs(call, [health[schedule.job] for schedule in page.items if schedule.job in health])
    rows = [
        (
            *(schedule.job, _state(health[schedule.job]), last_runs.get(schedule.job, "")),
            *(_due_next(schedule), _times(schedule), schedule.task, _origin(schedule), pause_text(schedule)),
        )
        for schedule in page.items
        # A job is missing here if it was removed between the two readings.
        if schedule.job in health
    ]
    heads = ("JOB", "STATE", "LAST RUN", "DUE NEXT", "TIMES", "TASK", "FROM", "PAUSED")
    print_table(heads, rows, "No jobs are planned.", page.next_cursor)
    for listed in page.items:
        if listed.job in health and (silence := _silence_text(health[listed.job])):
            click.echo(one_line(f"{listed.job} is silenced {silence}"), err=True)
    if not page.next_cursor and (unsent := schedulers(call.client, stale=call.stale).unsent).disabled:
        click.echo(
            one_line(f"Disabled in the scheduler: {some_of(unsent.disabled, unsent.disabled_count)}"),
            err=True,
        )


def _about_alarm(call: Invocation, job: JobHealth) -> str:
    if not job.troubled:
        return ""
    view = ProblemsOnly(call.client).look(stale=call.stale)
    return explain(call.client, view, job.job, stale=call.stale)


def _print_job(job: observe.JobOverview, health: JobHealth, about_alarm: str) -> None:
    schedule = job.schedule
    click.echo(one_line(f"{schedule.job}: {_state(health)}"))
    of_what = " (of the task alone)" if health.subtasks and health.last_succeeded else ""
    facts = {
        "why": health.why,
        "alarm now": about_alarm,
        "paused": pause_text(schedule),
        "silenced": _silence_text(health),
        **{row.title.lower(): text for row, text in about_facts(schedule)},
        "task": schedule.task,
        "times": _times(schedule),
        "due next": _due_next(schedule),
        "next run": job.fires[0].note if job.fires else "",
        "followed by": ", ".join(health.followers),
        "delay": delay_text(schedule),
        "from": _origin(schedule),
        "policy": _policy(schedule),
        "last success": utc(health.last_success_at) + of_what,
        "usually takes": duration(health.usual_total_seconds),
    }
    for name, value in facts.items():
        if value:
            click.echo(f"  {name + ':':15}{one_line(value)}")
    click.echo()
    last = job.runs[-_LAST_RUNS:]
    latest = [*(run for run in job.in_progress if run.id not in {ended.id for ended in last}), *last]
    rows = [(stamp(run.nominal_time), run.shown_as, duration(run.total_seconds), run.why) for run in latest]
    print_table(("DUE", "VERDICT", "TOOK", "WHY"), rows[::-1], "No runs yet.")
    if health.run_id:
        click.echo(f"For details: jobguard runs show {quote(schedule.job)}", err=True)


def _state(job: JobHealth) -> str:
    if job.running and job.state in ("well", "new"):
        return "running"
    return word_for(job.state)


def _last_runs(call: Invocation, jobs: list[JobHealth]) -> dict[str, str]:
    verdicts = {Occurrence(job.job, job.last_run): job.last_verdict for job in jobs if job.last_run}
    subtasks = subtasks_of(Reader(call.client, call.stale), verdicts)
    return {
        run.job: f"{run.stamp} {shown_as(verdict, subtasks.get(run))}" for run, verdict in verdicts.items()
    }


def _policy(schedule: observe.Schedule) -> str:
    policy = {
        name: "fail unless resumable" if (name, value) == ("on_lost", None) else value
        for name, value in schedule.policy.items()
    }
    policy["after"] = " and ".join(policy.get("after", ())) or None
    return ", ".join(f"{name}={value}" for name, value in policy.items() if value is not None)


def _times(schedule: observe.Schedule) -> str:
    """Return the job's times, with long intervals in larger units: "every 1 h 30 min"."""

    def in_units(match: re.Match[str]) -> str:
        whole = int(match[1])
        counts = {"d": whole // 86400, "h": whole // 3600 % 24, "min": whole // 60 % 60, "s": whole % 60}
        return " ".join(f"{count} {unit}" for unit, count in counts.items() if count)

    text = by_the_clock(schedule.text)
    return _LONG.sub(in_units, text) if text.startswith("every ") else text


def _due_next(schedule: observe.Schedule) -> str:
    return "ended" if schedule.ended and not schedule.disabled else utc(schedule.due_next)


def _origin(schedule: observe.Schedule) -> str:
    return f"{schedule.source}, {schedule.by}" if schedule.by else schedule.source
