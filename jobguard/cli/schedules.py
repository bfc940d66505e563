"""`jobguard schedules`: list, make, change and remove jobs; pause, resume and start them."""

import codecs
import os
import pwd
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path
from shlex import quote
from typing import BinaryIO

import click
from msgspec.structs import replace

from jobguard import observe
from jobguard import schedules as operations
from jobguard.cli.command import (
    REASON,
    Invocation,
    by_cli,
    command,
    current_project,
    one_line,
    page_options,
    print_table,
    utc,
    warn,
)
from jobguard.cli.jobs import delay_text, jobs
from jobguard.cli.options import NO_AFTER
from jobguard.cli.schedule_options import Changing, definition_command, read_duration, read_end, read_moment
from jobguard.errors import ConfigurationError
from jobguard.hosts.crontab.convert import Daemon, converted, count_not_converted
from jobguard.hosts.crontab.lines import setting_names
from jobguard.hosts.crontab.users import names_users
from jobguard.jobs.preview import Fire, by_the_clock
from jobguard.jobs.time_zones import zone_name
from jobguard.observe.facts.schedules import resumed_schedule
from jobguard.observe.wording import counted, counted_runs, named
from jobguard.operate import actions, sent_by_celery, warnings
from jobguard.operate.audited import Actor
from jobguard.operate.definition import Definition
from jobguard.operate.edits import carry_out
from jobguard.operate.holds import hold_state, waits_for_caller
from jobguard.operate.import_schedules import Move, import_schedules
from jobguard.operate.rewind import rewind as rewind_jobs
from jobguard.operate.schedules import (
    Draft,
    definition_of,
    preview_add,
    preview_change,
    sent_back,
    with_masks,
)
from jobguard.operate.warnings import ActionWarning, texts
from jobguard.runs.keys import Keys, stamp
from jobguard.system.clock import host_zone

_CRONTAB_BYTES_MAX = 2**20
_DAEMONS = (Path("/usr/sbin/crond"), Path("/usr/sbin/cron"), Path("/usr/bin/crond"))


@click.group()
def schedules() -> None:
    """List, add, change and remove jobs; pause, resume and start them."""


schedules.add_command(jobs, "list")


@command(schedules, epilog="Example: jobguard schedules preview digest -n 10")
@click.argument("job")
@click.option("-n", "count", type=click.IntRange(1, 1000), default=5, show_default=True)
def preview(call: Invocation, job: str, count: int) -> None:
    """Show when a job is due next.

    A note says if daylight saving time moves or skips a run.
    """
    fires = observe.upcoming_fires(call.client, job, count, stale=call.stale)
    call.answer({"job": job, "fires": fires}, lambda: _print_fires(fires))
    if delay := delay_text(observe.schedule(call.client, job, stale=call.stale)):
        click.echo(f"It starts {delay}.", err=True)


def _print_fires(fires: list[Fire]) -> None:
    rows = [(utc(fire.nominal), fire.local.isoformat(), fire.note) for fire in fires]
    print_table(("UTC", "LOCAL TIME", "NOTE"), rows, "The job is never due again.")


@command(schedules, epilog="Example: jobguard schedules late")
def late(call: Invocation) -> None:
    """List overdue runs.

    They should have been planned, published or started by now.
    """
    page = observe.late(call.client, stale=call.stale)
    call.answer(page, lambda: _print_late(page))


def _print_late(page: observe.Page[observe.Late]) -> None:
    rows = [
        (late.job, utc(late.nominal_time), late.state, f"{late.seconds} s", late.why) for late in page.items
    ]
    print_table(("JOB", "DUE", "STATE", "OVERDUE", "WHY"), rows, "No runs are overdue.")


@command(schedules, epilog="Example: jobguard schedules changes digest")
@click.argument("job", required=False)
@page_options(50)
def changes(call: Invocation, job: str | None, limit: int, cursor: str | None) -> None:
    """List the changes of schedules by deploys and operators, the latest first."""
    page = observe.schedule_changes(call.client, job=job, limit=limit, cursor=cursor, stale=call.stale)
    call.answer(page, lambda: _print_changes(page))


def _print_changes(page: observe.Page[observe.Change]) -> None:
    rows = [
        (utc(change.at), change.job, change.action, change.by, change.reason, change.what)
        for change in page.items
    ]
    heads = ("AT", "JOB", "ACTION", "BY", "WHY", "WHAT")
    print_table(heads, rows, "No changes.", page.next_cursor)


# --- change the schedule --------------------------------------------------------------------------


@definition_command(
    schedules, epilog="Example: jobguard schedules add digest --task app.digest --cron '30 2 * * *'"
)
def add(call: Invocation, job: str, definition: Changing, reason: str, dry_run: bool) -> None:
    """Create a schedule for JOB. The leading beat plans it within a second, and no deploy removes it."""
    actor = by_cli(reason)
    draft = preview_add(call.client, job, definition(Definition(task="")), actor=actor)
    _carry_out(call, draft, actor, dry_run=dry_run)


@definition_command(
    schedules, epilog="Example: jobguard schedules change digest --cron '0 3 * * *' --zone Europe/Berlin"
)
def change(call: Invocation, job: str, definition: Changing, reason: str, dry_run: bool) -> None:
    """Change a schedule that was created at run time. Options that you leave out keep their values."""
    actor = by_cli(reason)
    draft = preview_change(call.client, job, lambda old: sent_back(definition(old), old), actor=actor)
    _carry_out(call, draft, actor, dry_run=dry_run)
    assert draft.before
    old = definition_of(draft.before)
    given = definition(old).policy
    now = definition_of(draft.after).policy
    if reset := [
        f"{name}={was}" for name, was in old.policy.items() if name not in given and now.get(name) != was
    ]:
        drops = "would drop" if dry_run else "has dropped"
        warn([ActionWarning(f"--policy replaces the whole policy, so it {drops} {', '.join(reset)}.")])


def _carry_out(call: Invocation, draft: Draft, actor: Actor, *, dry_run: bool) -> None:
    project = current_project()
    edited = carry_out(call.client, draft, actor=actor, dry_run=dry_run)
    wanted = definition_of(draft.after)
    raised = list(warnings.of_definition(call.client, edited.job, wanted, project.knows if project else None))
    call.answer(replace(edited, warnings=texts(raised)), "\n".join(_about_edit(edited, dry_run=dry_run)))
    warn(raised)
    if dry_run:
        click.echo("Nothing was changed, because this is a dry run.", err=True)


def _about_edit(edited: observe.Schedule, *, dry_run: bool) -> Iterator[str]:
    if edited.ended:
        ends = "would end" if dry_run else "has ended"
        yield f"{edited.job} {ends}: no run is due before its end date {utc(edited.until)}."
    else:
        planned = f"{edited.job} {'would be' if dry_run else 'is'} planned {by_the_clock(edited.text)}"
        delay = delay_text(edited)
        yield f"{planned}, next {_next_time(edited.due_next)}.{f' It starts {delay}.' if delay else ''}"
    if edited.catch_up:
        yield f"Before that, the run due at {utc(edited.catch_up)} starts at once, so that it is not lost."
    if edited.missed:
        yield f"The run due at {utc(edited.missed)} is missed, because it is too late to catch up."
    if dry_run:
        yield from (f"  {one_line(change.text)}" for change in edited.changes or ())


def _next_time(due: datetime | None) -> str:
    """Format a time in UTC, and also in the app's time zone, because a crontab in code uses that zone."""
    project = current_project()
    if project and due and (local := due.astimezone(project.zone())).utcoffset():
        return f"{utc(due)} ({local:%a %H:%M} in {zone_name(project.zone())})"
    return utc(due)


@command(schedules, reads=False, epilog="Example: jobguard schedules remove digest --reason 'not read'")
@click.argument("job")
@REASON
def remove(call: Invocation, job: str, reason: str) -> None:
    """Remove a schedule that was created at run time. Runs that are already planned still start.

    A job that hosts start themselves is removed until one of them starts it again.
    """
    outcome = actions.remove(call.client, job, actor=by_cli(reason))
    removed = with_masks(outcome.result)
    if call.client.get(Keys(call.client.namespace).schedule(job)):
        call.answer(
            {"job": job, "removed": removed}, f"{job} is no longer a job of hosts. The beat keeps it."
        )
        return
    call.answer({"job": job, "removed": removed}, f"{job} is no longer planned.")
    warn(outcome.warnings)


@command(
    schedules,
    reads=False,
    epilog="Example: celery -A proj jobguard schedules install --force --reason 'the deploy was bad'",
)
@click.option("--version", type=click.IntRange(0), help="[default: jobguard_schedule_version]")
@click.option("--force", is_flag=True, help="Replace a newer version too, to roll back.")
@REASON
def install(call: Invocation, version: int | None, force: bool, reason: str) -> None:
    """Activate the schedule of this version of the code.

    The beats do this by themselves, but they never replace the schedule of a newer version.
    """
    wanted = call.settings.schedule_version if version is None else version
    deploy = operations.install(call.client, wanted, actor=by_cli(reason), force=force)
    over = f" Other versions up to {deploy.over} stay inactive." if deploy else ""
    # No beat of the version that was just deployed has led yet, so the store does not know that version.
    if force and not deploy:
        over = " Nothing had to be replaced. If a newer version's beat still leads, repeat this command."
    call.answer(
        lambda: {"version": wanted, "deploy": observe.find_deploy(call.client)},
        f"The next beat of version {wanted} that leads activates its schedule.{over}",
    )


@command(
    schedules,
    name="take-over",
    reads=False,
    epilog="Example: jobguard schedules take-over blog --reason 'moved'",
)
@click.argument("app")
@REASON
def take_over(call: Invocation, app: str, reason: str) -> None:
    """Give the namespace to the Celery app called APP, or let it move to another broker.

    If another app has the namespace now, its jobs are removed. So stop the beats of that app first.
    """
    identity = operations.take_over(call.client, app, actor=by_cli(reason))
    call.answer(
        {"namespace": call.client.namespace, "app": identity.app},
        f"The next beat of {app} that leads activates its schedule.",
    )


# --- pause, resume and start jobs -----------------------------------------------------------------


@command(
    schedules,
    reads=False,
    epilog="Example: jobguard schedules pause digest --reason 'mail server moves' --until 2026-12-01T06:00Z",
)
@click.argument("job")
@click.option("--reason", required=True, help="The reason, which every skipped run shows.")
@click.option(
    "--until",
    callback=read_end,
    help="When the pause ends: 2h, 3d, or a time with its offset, such as 2026-12-01T06:00Z.",
)
def pause(call: Invocation, job: str, reason: str, until: datetime | None) -> None:
    """Pause a job. Runs that are due meanwhile are skipped, and not caught up. No deploy ends the pause."""
    outcome = actions.pause(call.client, job, actor=by_cli(reason), until=until)
    ends = f"until {utc(until)}" if until else "until it is resumed"
    call.answer(lambda: observe.schedule(call.client, job), f"{job} is paused {ends}.")
    warn(outcome.warnings)


@command(schedules, reads=False, epilog="Example: jobguard schedules resume digest")
@click.argument("job")
@REASON
def resume(call: Invocation, job: str, reason: str) -> None:
    """Resume a paused job with its next planned time, and list the runs that the pause has skipped."""
    outcome = actions.resume(call.client, job, actor=by_cli(reason))
    resumed = resumed_schedule(call.client, job)
    call.answer(resumed, f"{job} is planned again.")
    warn(outcome.warnings)
    for line in _about_skipped(resumed.skipped) if resumed.skipped and call.output != "json" else ():
        click.echo(line, err=True)


@command(schedules, reads=False, epilog="Example: jobguard schedules rewind --reason 'the clock had jumped'")
@REASON
def rewind(call: Invocation, reason: str) -> None:
    """Resume the jobs that have stopped because a clock had jumped ahead.

    First make sure that the clocks are right now. A run that has started during the jump does not run
    again.
    """
    names = rewind_jobs(call.client, actor=by_cli(reason))
    text = f"Planned from now on: {named(names, 10)}." if names else "No job is planned into the future."
    call.answer({"rewound": names}, text)


@command(schedules, name="mark-sent", reads=False, epilog="Example: jobguard schedules mark-sent")
@REASON
def mark_sent(call: Invocation, reason: str) -> None:
    """Record that Celery's own beat has sent all runs of beat_schedule until now.

    Run it when you switch jobguard on again: after you have stopped that beat, and before you start
    jobguard's.
    """
    marked = sent_by_celery.mark_sent(call.client, actor=by_cli(reason))
    count = len(marked.jobs)
    until = stamp(marked.until.replace(microsecond=0))
    text = f"The runs of {counted(count, 'job')} count as sent until {until}."
    if marked.in_doubt:
        names = named(marked.in_doubt, 10)
        text += f" Due within the last minute, perhaps after Celery's beat had stopped: {names}."
    call.answer(marked, text)


def _about_skipped(runs: operations.SkippedRuns) -> Iterator[str]:
    is_one = runs.count == 1
    first = stamp(runs.first)
    last = stamp(runs.last)
    many = f"{'at least ' * runs.at_least}{runs.count:,} runs, due from {first} to {last}"
    yield f"Its last pause skipped {f'the run due at {last}' if is_one else many}."
    if runs.by_hosts:
        yield "If that work is still needed, start the job on one of its hosts."
        return
    dashes = "-- " * runs.job.startswith("-")
    name = quote(runs.job)
    if runs.run_id:
        yield f"To start {'it' if is_one else 'the last one'}: jobguard runs again {dashes}{name} {last}"
    if not (is_one and runs.run_id):
        backfill = f"jobguard schedules backfill --from {first} --to {stamp(runs.end)} {dashes}{name}"
        yield f"To start {'it' if is_one else 'all of these'}: {backfill}"


@command(schedules, reads=False, epilog="Example: jobguard schedules trigger digest --reason 'was edited'")
@click.argument("job")
@click.option("--wait", is_flag=True, help="Wait for the run and its subtasks, and fail if they do.")
@click.option("--timeout", callback=read_duration, metavar="DURATION", help="Wait at most this long.")
@REASON
def trigger(call: Invocation, job: str, wait: bool, timeout: timedelta | None, reason: str) -> None:
    """Start one more run of a job now, even if the job is paused.

    A warning says if another run of the job is running. `jobguard runs stop` stops that one.

    With --wait, the exit code is 0 only if the work was done. After --timeout it is 8, and the run continues.
    """
    if timeout and not wait:
        raise click.UsageError("--timeout needs --wait")
    hold = hold_state(call.client).active(call.client.store_time())
    actor = by_cli(reason)
    if wait and hold and waits_for_caller(call.client, hold, actor):
        raise ConfigurationError(
            f"no run was started, because --wait would wait for your own hold, by {hold.who}: start the job "
            "after the deploy, or leave out --wait"
        )
    outcome = actions.trigger(call.client, job, actor=actor)
    occurrence = outcome.result
    call.answer(
        {
            "job": job,
            "nominal_time": occurrence.nominal,
            "run_id": observe.run_id(occurrence),
            "warning": " ".join(texts(outcome.warnings)),
        },
        f"{job} starts as the run of {occurrence.stamp}.",
    )
    warn(outcome.warnings)
    if wait:
        ended = operations.wait_for(
            call.client, occurrence, timeout=timeout.total_seconds() if timeout else None
        )
        click.echo(ended.why, err=call.output == "json")


@command(
    schedules,
    reads=False,
    epilog="Example: jobguard schedules backfill digest --from 2026-11-01T00:00Z --to 2026-11-08T00:00Z",
)
@click.argument("job")
@click.option("--from", "start", required=True, callback=read_moment, help="The start of the window.")
@click.option("--to", "end", required=True, callback=read_moment, help="The end of the window (exclusive).")
@click.option(
    "--confirm", type=click.IntRange(1), metavar="COUNT", help="Run them, if there are still this many."
)
@NO_AFTER
@REASON
def backfill(
    call: Invocation,
    job: str,
    start: datetime,
    end: datetime,
    confirm: int | None,
    no_after: bool,
    reason: str,
) -> None:
    """Run a job for each time of its schedule in a past window, whether or not it ran then.

    Without --confirm, the runs are only counted. If the job must not overlap, they run one after the other.
    """
    if confirm is None:
        window = operations.preview_backfill(call.client, job, start, end)
        call.answer(window, lambda: _print_window(window))
        return
    outcome = actions.backfill(
        call.client, job, start, end, count=confirm, actor=by_cli(reason), no_after=no_after
    )
    planned = outcome.result
    call.answer(
        {"job": job, "planned": [run.nominal for run in planned]},
        f"{counted_runs(len(planned))} of {job} {'are' if planned[1:] else 'is'} planned.",
    )
    warn(outcome.warnings)


@command(
    schedules,
    name="cancel-backfill",
    reads=False,
    epilog="Example: jobguard schedules cancel-backfill digest --reason 'wrong month'",
)
@click.argument("job")
@click.argument("started", required=False, callback=read_moment)
@click.option("--reason", required=True, help="The reason, which every stopped run shows.")
def cancel_backfill(call: Invocation, job: str, started: datetime | None, reason: str) -> None:
    """Stop all runs of a backfill that have not started.

    If JOB has several backfills, the command lists their times. Add one of them as STARTED.
    """
    outcome = actions.cancel_backfill(call.client, job, started, actor=by_cli(reason))
    call.answer({"job": job, "stopped": outcome.result}, f"Stopped {counted_runs(outcome.result)} of {job}.")
    warn(outcome.warnings)


def _print_window(window: operations.Window) -> None:
    if not window.count:
        click.echo(f"{window.job} was not due in this window.")
        return
    how = "side by side" if window.overlap == "allow" else "one after the other"
    runs = counted_runs(window.count)
    click.echo(f"{runs} of {window.job}, {utc(window.first)} to {utc(window.last)}, {how}.")
    if window.done or window.open:
        click.echo(f"Already done: {window.done}. Waiting or running now: {window.open}.")
    warn(warnings.of_window(window))
    click.echo(f"Nothing is planned yet: add --confirm {window.count}", err=True)


# --- import the jobs of another scheduler ---------------------------------------------------------


@command(
    schedules,
    name="import",
    reads=False,
    epilog="Example: celery -A proj jobguard schedules import django-celery-beat --yes",
)
@click.argument("scheduler", type=click.Choice(["django-celery-beat", "redbeat", "crontab"]))
@click.argument("file", type=click.File("rb"), required=False)
@click.option("--yes", is_flag=True, help="Add the schedules. Without this flag, it is a dry run.")
@click.option(
    "--users/--no-users",
    default=None,
    help="Whether each line of the crontab names a user, as in /etc/cron.d.  [default: detected]",
)
@REASON
def import_(
    call: Invocation, scheduler: str, file: BinaryIO | None, yes: bool, users: bool | None, reason: str
) -> None:
    """Import the schedules of another scheduler.

    Stop its beat first. The command can be repeated: it then imports what is new or changed there, and keeps
    what was changed here.

    With `crontab FILE`, print that file with `jobguard run --once` before each command, for all hosts.
    """
    if (scheduler == "crontab") != (file is not None):
        raise click.UsageError("only crontab takes a FILE, as in: crontab -l | … import crontab -")
    if file is not None:
        _print_converted(file, users)
        return
    project = current_project()
    if project is None:
        raise click.UsageError("this needs your project: celery -A proj jobguard schedules import …")
    old_schedules = project.old_schedules(scheduler)
    moves = import_schedules(call.client, scheduler, old_schedules, actor=by_cli(reason), write=yes)
    call.answer(moves, lambda: _print_moves(moves, yes))
    if running := project.old_beat(call.client, scheduler, old_schedules):
        click.echo(f"Warning: the old beat may still run: {running}. Stop it, and repeat this.", err=True)


def _print_moves(moves: Sequence[Move], written: bool) -> None:
    words = {
        "add": "added" if written else "would be added",
        "change": "changed" if written else "would be changed",
        "there": "is there",
        "cannot": "cannot be added",
    }
    rows = [(move.job, words.get(move.step, move.step), move.text) for move in moves]
    print_table(("JOB", "", "TIMES"), rows, "There are no schedules to import.")
    if not written and any(move.step in ("add", "change") for move in moves):
        click.echo("Nothing was written. Stop the old beat, and repeat this with --yes.", err=True)


def _print_converted(file: BinaryIO, users: bool | None) -> None:
    crontab = _read(file)
    if users is None:
        known = {user.pw_name for user in pwd.getpwall()}
        # A crontab that is read from `-` has no path.
        place = os.path.abspath(file.name) if os.path.exists(file.name) else ""
        users = names_users(crontab, place, known, cache(shutil.which))
    if users is None:
        raise ConfigurationError(
            "it is not clear if each line names a user before the command: add --users if so, as in "
            "/etc/crontab, or else --no-users"
        )
    daemon = _daemon()
    result = converted(crontab, users=users, daemon=daemon)
    click.echo(result.encode(errors="surrogateescape"), nl=False)
    for note in _notes(result, daemon):
        click.echo(note, err=True)


def _read(file: BinaryIO) -> str:
    data = file.read(_CRONTAB_BYTES_MAX + 1)
    if len(data) > _CRONTAB_BYTES_MAX:
        raise ConfigurationError("a crontab may have 1 MiB at most: check the file, or convert it in parts")
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", errors="replace")
    # The commands may be in any encoding, so keep their bytes.
    return data.decode("utf-8-sig", errors="surrogateescape")


def _daemon() -> Daemon:
    """Describe this host's cron. If it has none, believe the crontab's author about CRON_TZ."""
    try:
        zone = host_zone()
    # The zone matters only to lines below TZ=, whose comments then say that it is unknown.
    except ConfigurationError:
        zone = ""
    for program in _DAEMONS:
        with suppress(OSError):
            return Daemon(zone, knows_cron_tz=b"CRON_TZ" in program.read_bytes())
    return Daemon(zone)


def _notes(crontab: str, daemon: Daemon) -> Iterator[str]:
    settings = setting_names(crontab)
    yield "Each converted line now runs on only one host. Keep the original of a line that each host needs."
    if count := count_not_converted(crontab):
        yield f"Lines not converted: {count}. They still run on each host, and a comment above each says why."
    if "TZ" in settings and daemon.zone:
        yield (
            f"Cron passes TZ to the commands, but starts them by the host's zone, here {daemon.zone}. Each "
            "line below TZ needs that as its --zone: change it if your hosts have another one."
        )
    if "CRON_TZ" in settings and daemon.knows_cron_tz:
        yield "CRON_TZ has become --zone. Debian's cron and busybox ignore it: there, name the host's zone."
    elif "CRON_TZ" in settings:
        yield "This host's cron ignores CRON_TZ, so the lines keep the times of the host's zone."
    if "JOBGUARD_ENDPOINTS" not in settings and "JOBGUARD_CONFIG_DIR" not in settings:
        yield (
            "Cron does not read your profile: set JOBGUARD_ENDPOINTS in the crontab, and a PATH that has "
            "jobguard. Busybox reads no such setting: give it to crond's own environment."
        )
