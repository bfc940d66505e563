"""`jobguard run`: run any command once across all hosts, or one at a time.

    jobguard run --once backup --cron "0 2 * * *" -- ./backup
    jobguard run --lock reports -- make reports

This module reads the options, and exits as the command did. If jobguard itself fails, it exits with 125, so
that a caller can tell the two apart. run_once.py and run_with_lock.py do the work.
"""

import logging
import math
import shlex
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click

from jobguard.cli.foreground_command import (
    OUR_FAILURE,
    EndedBySignal,
    Foreground,
    end_by,
    exit_like,
    failure_text,
    readable_argument,
    say,
    why,
)
from jobguard.cli.options import about_options, read_settings, store_options
from jobguard.cli.run_with_lock import run_with_lock
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.policy import NOTHING, About
lazy from jobguard.cli.run_once import run_once
lazy from jobguard.once import Once

_REVOKE_S = 2.0


class _RunCommand(click.Command):
    """Exits with OUR_FAILURE after a usage error, because click's code 2 could be the command's own."""

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        with _usage_errors():
            return super().make_context(*args, **kwargs)

    def invoke(self, ctx: click.Context) -> Any:
        with _usage_errors():
            return super().invoke(ctx)


@contextmanager
def _usage_errors() -> Iterator[None]:
    try:
        yield
    except click.UsageError as error:
        error.show()
        sys.exit(OUR_FAILURE)


def _read_wait(ctx: click.Context, parameter: click.Parameter, text: str | None) -> float:
    seconds = math.inf if text == "inf" else seconds_in(text or "0s")
    if seconds is None:
        raise click.UsageError(f"--wait {text} is not a time such as 30s or 10m; write -- before the command")
    return seconds


def _read_timeout(ctx: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    if not (seconds := seconds_in(text) or seconds_in(f"{text}s")):
        raise click.UsageError(f"--timeout {text} is not a time above zero, such as 30s or 10m")
    return seconds


@dataclass(frozen=True, slots=True)
class _JobOptions:
    """The options that only --once uses, as they were given. Their --help describes them."""

    cron: str | None
    every: str | None
    zone: str | None
    tries: int | None
    again: bool
    start_over: bool
    no_wait: bool
    about: About

    @property
    def says_how_to_run(self) -> bool:
        return bool(self.cron or self.every or self.zone or self.tries or self.again or self.no_wait)

    @property
    def has_one_schedule(self) -> bool:
        return (self.cron is None) != (self.every is None) and bool(self.cron or self.every)

    def job(self, client: Client, name: str, ttl: float, *, queues: bool) -> Once:
        job = client.once(
            name,
            cron=self.cron or "",
            every=self.every or "",
            zone=self.zone or "",
            wait=queues,
            stand_by=not self.no_wait,
            tries=self.tries or 1,
            ttl=ttl,
        )
        job.about = self.about.checked()
        job.again = self.again
        job.start_over = self.start_over
        return job


def _check_usage(once: str | None, lock: str | None, wait: float, options: _JobOptions) -> None:
    if (once is None) == (lock is None):
        raise click.UsageError("choose either --once or --lock")
    if lock and options.says_how_to_run:
        raise click.UsageError("--cron, --every, --zone, --tries, --again and --no-wait require --once")
    if lock and options.about != NOTHING:
        raise click.UsageError("--description, --owner, --runbook and the --alert options require --once")
    if once and not options.has_one_schedule:
        raise click.UsageError("a schedule is required: give either --cron or --every a value")
    if options.start_over and not options.again:
        raise click.UsageError("--start-over belongs to --again")
    if once and 0 < wait < math.inf:
        raise click.UsageError("with --once, --wait takes no duration")


@click.command(
    cls=_RunCommand,
    context_settings={"allow_interspersed_args": False},
    epilog='Example, for each crontab: 0 2 * * * jobguard run --once backup --cron "0 2 * * *" -- ./backup',
)
@click.option("--once", metavar="NAME", help="Run this job once for each planned time, on one of the hosts.")
@click.option("--cron", metavar="FIELDS", help='The schedule, such as "0 2 * * *" or @daily.')
@click.option(
    "--every", metavar="TIME", help="Instead of --cron: an interval, counted from midnight: 5m, 1h or 1d."
)
@click.option("--zone", help="The time zone of these times, such as Europe/Berlin. [default: this host's]")
@click.option("--tries", type=click.IntRange(1), help="How often to try a run that fails. [default: 1]")
@click.option("--again", is_flag=True, help="Start the latest run again, although it has ended.")
@click.option("--start-over", is_flag=True, help="With --again: do not resume at its last checkpoint.")
@click.option("--no-wait", is_flag=True, help="Do not wait on standby while another host runs the job.")
@click.option("--lock", metavar="NAME", help="Instead of --once: hold this lock while running.")
@click.option(
    "--wait",
    is_flag=False,
    flag_value="inf",
    callback=_read_wait,
    metavar="[TIME]",
    help="Wait for the lock, at most this long, such as 10m. With --once: wait for the previous run, "
    "instead of skipping this one.",
)
@click.option(
    "--timeout",
    callback=_read_timeout,
    metavar="TIME",
    help="Stop the command after this time, such as 30m, and exit with 124. The run is not tried again.",
)
@click.option(
    "--ttl",
    type=click.FloatRange(2),
    metavar="SECONDS",
    help="Seconds until another host may take over if this one dies. [env: JOBGUARD_SESSION_TTL]",
)
@click.option(
    "--if-unavailable",
    type=click.Choice(["fail", "run"]),
    default="fail",
    show_default=True,
    help="What to do if the store does not answer: fail, or run the command anyway.",
)
@about_options
@store_options
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(
    once: str | None,
    cron: str | None,
    every: str | None,
    zone: str | None,
    tries: int | None,
    again: bool,
    start_over: bool,
    no_wait: bool,
    lock: str | None,
    wait: float,
    timeout: float | None,
    ttl: float | None,
    if_unavailable: str,
    about: About,
    command: tuple[str, ...],
    **options: str | None,
) -> None:
    """Run any command once across all hosts, or one at a time.

    With --once, give each host the same line in its crontab. One host runs the command. The others stand by
    until it has ended, and one of them takes over if that host dies.

    If the line has a pipe, a redirection or &&, give all of it to a shell: -- sh -c 'dump | gzip > FILE'.
    Otherwise each host runs the rest of the line.

    jobguard passes signals on to the command, and exits with the command's exit code. If jobguard itself
    fails, it exits with 125.
    """
    job_options = _JobOptions(cron, every, zone, tries, again, start_over, no_wait, about)
    _check_usage(once, lock, wait, job_options)
    # A renewal that fails is repeated, so it does not concern those who read the command's output.
    logging.getLogger("jobguard").setLevel(logging.ERROR)
    foreground = Foreground(timeout)
    without_store = if_unavailable == "run"
    try:
        settings = read_settings(options)
        ttl = ttl or settings.session_ttl
        with Client.from_settings(settings) as client:
            if lock is not None:
                ended = run_with_lock(
                    foreground, command, client, lock, ttl, wait=wait, without_store=without_store
                )
            else:
                job = job_options.job(client, once or "", ttl, queues=wait > 0)
                job.command_timeout = timeout
                job.command = readable_argument(shlex.join(command))
                ended = run_once(foreground, command, job, options, without_store=without_store)
    except JobguardError as error:
        say(why(error))
        sys.exit(OUR_FAILURE)
    except EndedBySignal as interrupted:
        _let_leases_go()
        end_by(interrupted.number)
    if ended.error:
        say(failure_text(command, ended))
    exit_like(ended)


def _let_leases_go() -> None:
    """Wait until this process has revoked its leases, or other hosts would wait until they expire."""
    deadline = time.monotonic() + _REVOKE_S
    for thread in threading.enumerate():
        if thread.name.startswith("jobguard-lease-"):
            thread.join(max(deadline - time.monotonic(), 0.0))
