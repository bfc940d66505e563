"""`jobguard run`: run any command once across all hosts, or one at a time."""

import logging
import math
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import click

from jobguard.cli import checkpoint
from jobguard.cli.foreground_command import (
    CUT_SHORT,
    OUR_FAILURE,
    EndedBySignal,
    Foreground,
    end_by,
    environment,
    exit_like,
    say,
    why,
)
from jobguard.cli.options import about_options, read_settings, store_options
from jobguard.client import Client
from jobguard.errors import JobguardError, LeaseExpired, LockLost, NotAcquired, OutcomeUnknown, Unavailable
from jobguard.hosts.leased_command import CommandEnded
from jobguard.hosts.start import Ended, is_skip
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.policy import NOTHING, About
from jobguard.lock import Lock, holders
from jobguard.once import Once, Turn
from jobguard.runs.records.run import Ground, Verdict
from jobguard.system.clock import boottime

_REVOKE_S = 2.0
_OUTPUT_KEPT = 4096
_BY_KEYBOARD = frozenset((signal.SIGINT, signal.SIGQUIT))
_SILENT_S = 5.0
# The release gets only this long if the store has stopped renewing the lock.
_LAST_TIMEOUT_S = 1.0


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
    """The options that only --once uses, as they were given."""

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
@click.option("--every", metavar="TIME", help="Or how often, counted from midnight: 5m, 1h or 1d.")
@click.option("--zone", help="The time zone of these times, such as Europe/Berlin. [default: this host's]")
@click.option("--tries", type=click.IntRange(1), help="How often to try a run that fails. [default: 1]")
@click.option("--again", is_flag=True, help="Start the latest run again, although it has ended.")
@click.option("--start-over", is_flag=True, help="With --again: do not resume at its last checkpoint.")
@click.option("--no-wait", is_flag=True, help="Do not wait on standby while another host runs the job.")
@click.option("--lock", metavar="NAME", help="Or run while holding this lock, so one at a time.")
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
                ended = _run_with_lock(
                    foreground, command, client, lock, ttl, wait=wait, without_store=without_store
                )
            else:
                job = job_options.job(client, once or "", ttl, queues=wait > 0)
                job.command_timeout = timeout
                job.command = _readable(shlex.join(command))
                ended = _run_once(foreground, command, job, options, without_store=without_store)
    except JobguardError as error:
        say(why(error))
        sys.exit(OUR_FAILURE)
    except EndedBySignal as interrupted:
        _let_leases_go()
        end_by(interrupted.number)
    if ended.error:
        say(_failure(command, ended))
    exit_like(ended)


def _let_leases_go() -> None:
    """Wait until this process has revoked its leases, or other hosts would wait until they expire."""
    deadline = time.monotonic() + _REVOKE_S
    for thread in threading.enumerate():
        if thread.name.startswith("jobguard-lease-"):
            thread.join(max(deadline - time.monotonic(), 0.0))


# --- with --once: run a command once for each planned time, on one of the hosts that start it ---


def _run_once(
    foreground: Foreground,
    command: Sequence[str],
    job: Once,
    store: Mapping[str, str | None],
    *,
    without_store: bool,
) -> CommandEnded:
    """Run the command if it is this host's turn. Returns exit code 0 if another start has the work.

    `store` has the options that say where the store is. `without_store` says to run the command if the store
    does not answer, although other hosts may do the same.
    """
    try:
        found = job.take()
    except (Unavailable, OutcomeUnknown) as error:
        if not without_store:
            raise
        say(f"running the command because of --if-unavailable, possibly on other hosts too: {why(error)}")
        return foreground.run(command, _environment(job, None, store), until=lambda: math.inf, ttl=job.ttl)
    failed = None
    while isinstance(found, Turn):
        if found.warning and not failed:
            say(found.warning)
        ended = _run(foreground, command, _environment(job, found, store), found)
        failed, is_left_open = _end_try(foreground, command, found, ended)
        if not is_left_open or foreground.ending_signals:
            return failed
        found = job.take()
        if ended.stopped and isinstance(found, Turn):
            say("the command is started again")
    return _end_without_turn(job, found, failed)


def _end_try(
    foreground: Foreground, command: Sequence[str], turn: Turn, ended: CommandEnded
) -> tuple[CommandEnded, bool]:
    """Give up the turn. Returns how this process would end, and whether it may make another try."""
    if ended.stopped:
        lost = turn.session.why_lost
        say(f"the command was stopped: {f'its lease is lost: {lost}' if lost else ended.stopped}")
        turn.lose()
        return replace(ended, exit_code=OUR_FAILURE, signal=0), True
    if _is_interrupted(foreground, ended):
        # Leave the run without a verdict, as if this host had died.
        turn.session.close()
        say("the command was interrupted by SIGTERM; a standby host, or the next start, takes over")
        return ended, False
    return _finish(foreground, command, turn, ended)


def _end_without_turn(job: Once, outcome: Ended, own_failure: CommandEnded | None) -> CommandEnded:
    """Say why nothing is left to do. This host's own failure counts, unless another try has succeeded."""
    verdict = outcome.done.verdict if outcome.done else None
    if own_failure and verdict is not Verdict.RAN:
        if outcome.done and verdict is Verdict.RELEASED:
            say(f"{job.name!r} was {outcome.done.reason}")
        return own_failure
    if outcome.warning and not is_skip(outcome):
        say(outcome.warning)
    # Say this only on a terminal, because cron would send it as a mail from each host.
    elif sys.stderr.isatty():
        say(f"nothing to do: {outcome.why}")
    return CommandEnded(OUR_FAILURE if outcome.undone else 0)


def _is_interrupted(foreground: Foreground, ended: CommandEnded) -> bool:
    """Whether the command failed because its host or pod is shutting down."""
    got = foreground.ending_signals
    return signal.SIGTERM in got and not got & _BY_KEYBOARD and ended.exit_code != 0 and not ended.timed_out


def _finish(
    foreground: Foreground, command: Sequence[str], turn: Turn, ended: CommandEnded
) -> tuple[CommandEnded, bool]:
    """Write how a try has ended. Returns how this process would end, and whether another try follows."""
    # If the command has the terminal, only it gets Ctrl-C, and we see that in its exit code.
    cancelled = bool(foreground.ending_signals & _BY_KEYBOARD) or ended.exit_code == 128 + signal.SIGINT
    final = cancelled or ended.timed_out or ended.cut_short
    failure = _failure(command, ended)
    if ended.cut_short and not (cancelled and failure):
        failure = "; ".join(filter(None, (failure, CUT_SHORT)))
        ended = replace(ended, exit_code=OUR_FAILURE, signal=0)
    elif not failure and signal.SIGTERM in foreground.ending_signals:
        # Another try could do finished work twice, so leave that to a person.
        failure = "the command exited with 0 after SIGTERM: check that its work is complete"
        final = True
        say(failure)
    output = ended.output.decode(errors="replace")
    stays = not foreground.ending_signals
    # With an `error`, the exit code is ours and not the command's.
    ground = Ground.OTHER if ended.error else Ground.EXIT_CODE
    with _recording_the_end():
        return ended, turn.finish(error=failure, ground=ground, output=output, stays=stays, final=final)


def _run(foreground: Foreground, command: Sequence[str], env: dict[str, str], turn: Turn) -> CommandEnded:
    session = turn.session
    return foreground.run(command, env, until=lambda: session.deadline, ttl=session.ttl, tail=_OUTPUT_KEPT)


def _environment(job: Once, turn: Turn | None, store: Mapping[str, str | None]) -> dict[str, str]:
    planned = turn.planned if turn else job.due()
    named = {"JOBGUARD_ONCE": job.name, "JOBGUARD_PLANNED": f"{planned:%Y-%m-%dT%H:%M:%SZ}"}
    return environment(turn, **named, **checkpoint.variables(turn, store))


def _failure(command: Sequence[str], ended: CommandEnded) -> str:
    """Say why the run has failed; empty if it has not."""
    if ended.error:
        return f"{_readable(command[0])}: {ended.error}"
    if ended.signal:
        # Real-time signals have no name.
        names = {each.value: each.name for each in signal.Signals}
        return f"the command was ended by {names.get(ended.signal, f'signal {ended.signal}')}"
    return f"the command ended with exit code {ended.exit_code}" if ended.exit_code else ""


@contextmanager
def _recording_the_end() -> Iterator[None]:
    """Say what this process waits for, if the store is unreachable when the command has ended."""
    notice = threading.Timer(_SILENT_S, say, ["the command has ended; waiting for the store to record that"])
    notice.daemon = True
    notice.start()
    try:
        yield
    except EndedBySignal:
        say("the command has ended, but this could not be recorded in time, so it may be started again")
        raise
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the command has ended, but this could not be recorded, so it may be started again: {error}"
        ) from error
    finally:
        notice.cancel()


def _readable(argument: str) -> str:
    """Replace bytes that are no UTF-8, such as those of an old crontab, because the store keeps only text."""
    return os.fsencode(argument).decode(errors="replace")


# --- with --lock: run a command while a lock is held, and stop it before the lock can pass on ---


def _run_with_lock(
    foreground: Foreground,
    command: Sequence[str],
    client: Client,
    name: str,
    ttl: float,
    *,
    wait: float,
    without_store: bool,
) -> CommandEnded:
    """Run the command. `without_store` says to run it without the lock if the store does not answer."""
    lock = client.lock(name, ttl)
    try:
        # An endless wait outlasts an outage, unless the command is to run without the store.
        if not lock.acquire(None if wait == math.inf and not without_store else wait):
            raise NotAcquired(f"lock {name!r} is not free{_holder(client, name)}")
    except (Unavailable, OutcomeUnknown, LeaseExpired) as error:
        if not without_store:
            raise
        say(f"the command runs without lock {name!r}, as --if-unavailable says: {why(error)}")
        return foreground.run(command, environment(JOBGUARD_LOCK=name), until=lambda: math.inf, ttl=ttl)
    env = environment(lock, JOBGUARD_LOCK=name)
    ended = foreground.run(command, env, until=lambda: boottime() + lock.seconds_left(), ttl=ttl)
    is_released = lock._is_released()
    if ended.stopped:
        client.timeout = min(client.timeout, _LAST_TIMEOUT_S)
    _release(lock, report_loss=not ended.stopped)
    if ended.stopped:
        cause = f"an operator has taken its lock {name!r}" if is_released else ended.stopped
        raise LockLost(f"the command was stopped: {cause}")
    return ended


def _holder(client: Client, name: str) -> str:
    for queue in holders(client, name):
        if queue.name == name:
            holder = queue.holder.contender
            return f": {holder.host} pid {holder.pid} has it since {holder.since}"
    return ""


def _release(lock: Lock, *, report_loss: bool) -> None:
    try:
        lock.release()
    except (Unavailable, OutcomeUnknown):
        # The lock is free within its TTL anyway.
        pass
    except LockLost as error:
        if report_loss:
            say(str(error))
