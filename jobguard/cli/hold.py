"""`jobguard hold`: keep all jobs away from a deploy.

    begin the hold ──▶ wait for the work in progress ──▶ run the command ──▶ end the hold

Invariant: the command is never stopped because the hold has ended. Half a migration would be worse.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from types import FrameType

import click

from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, utc
from jobguard.cli.foreground_command import OUR_FAILURE, EndedBySignal, end_by, why
from jobguard.cli.schedule_options import read_duration
from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable
from jobguard.hosts.command_watchdog import given_environment
from jobguard.hosts.leased_command import NOT_EXECUTABLE, NOT_FOUND
from jobguard.observe.wording import duration
from jobguard.operate.holds import KeptHold, NotHeld, end_hold

LASTS, LASTS_MAX = timedelta(hours=1), timedelta(hours=12)
"""With a wait of the same length, a daily run can still be caught up after the longest hold."""

_LOOK_S = 0.5
_AGAIN_S = 5.0  # between two lists of what it waits for
_NAMED_MAX = 10
_ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)


@command(
    reads=False,
    context_settings={"allow_interspersed_args": False},
    epilog="Example: jobguard hold -- django-admin migrate",
)
@click.argument("argv", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND]")
@click.option(
    "--timeout",
    default="10m",
    show_default=True,
    callback=read_duration,
    metavar="DURATION",
    help="Give up if jobs are still running after this time.",
)
@click.option(
    "--for",
    "lasts",
    callback=read_duration,
    metavar="DURATION",
    help="End the hold at the latest this long after the wait. With a command, the default is 1h.",
)
@click.option("--end", is_flag=True, help="End the hold now.")
@REASON
def hold(
    call: Invocation, argv: Sequence[str], timeout: timedelta, lasts: timedelta | None, end: bool, reason: str
) -> None:
    """Start no new runs, wait for running jobs and their subtasks, and run a command.

    Afterwards, the runs that were due meanwhile start, by each job's catch_up. The exit code is the
    command's, or 125 if the jobs could not be held and the command was not run.

    In a pipeline with separate steps, begin with `jobguard hold --for 30m`, and finish with `jobguard hold
    --end`. That exits with 1 if the hold had already expired.
    """
    if end == bool(argv or lasts):
        raise click.UsageError("give either a command after --, or --for to begin a hold, or --end to end it")
    if max(timeout, lasts or LASTS) > LASTS_MAX:
        raise click.UsageError("--for and --timeout may be 12h at most: for a longer time, pause the jobs")
    if end:
        _end(call, reason)
        return
    try:
        code = _hold(call, argv, timeout, lasts or LASTS, reason)
    except JobguardError as error:
        _say(
            f"{why(error).rstrip('.')}. {'The command was not run' if argv else 'This hold is not in place'}."
        )
        code = OUR_FAILURE
    except EndedBySignal as ended:
        code = -ended.number
    if code < 0:
        end_by(-code)
    sys.exit(code)


def _hold(call: Invocation, argv: Sequence[str], timeout: timedelta, lasts: timedelta, reason: str) -> int:
    """Return the command's exit code, which is negative for a signal."""
    with _Signals() as signals:
        ttl_s = 2 * call.settings.session_ttl
        kept = KeptHold(call.client, by_cli(reason), lasts=timeout + lasts, ttl_s=ttl_s)
        is_detached = False
        try:
            _wait(kept, timeout, signals)
            kept.renew(lasts=lasts, detach=not argv)
            if is_detached := not argv:
                text = f"Jobs are held until {utc(kept.hold.until)}. To end that sooner: jobguard hold --end"
                call.answer({"until": kept.hold.until}, text)
                return 0
            _say("no job is running. Starting the command.")
            return _run(kept, argv, signals)
        finally:
            if not is_detached:
                _release(kept)


class _Signals:
    """Notes the signals that end processes, so that the hold ends in order. The command gets them, too."""

    def __init__(self) -> None:
        self.received = 0
        self.command: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "_Signals":
        heeded = [each for each in _ENDING if signal.getsignal(each) is not signal.SIG_IGN]  # as by nohup
        self._before = {each: signal.signal(each, self._on_signal) for each in heeded}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self.received = number
        is_from_terminal = number == signal.SIGINT and sys.stdin.isatty()  # then the command has it already
        if self.command and not is_from_terminal:
            self.command.send_signal(number)

    def check(self) -> None:
        if self.received:
            raise EndedBySignal(self.received)


def _wait(kept: KeptHold, timeout: timedelta, signals: _Signals) -> None:
    """Return when nothing is running or can start. Raises NotHeld after `timeout`."""
    deadline, renew_at, say_at = time.monotonic() + timeout.total_seconds(), 0.0, 0.0
    said: list[str] = []
    while True:
        try:
            if time.monotonic() >= renew_at:
                kept.renew()
                renew_at = time.monotonic() + kept.ttl.total_seconds() / 6
            found = kept.standstill()
            awaited, is_news = found.awaited, bool(found.at_work)
        except (Unavailable, OutcomeUnknown) as error:
            awaited, is_news = [f"the store, which does not answer: {error}"], True
        signals.check()
        if not awaited:
            if not found.has_beat:
                _say("no beat is running. If one should be, check that this is its store and its namespace.")
            return
        if time.monotonic() >= deadline:
            _list("still waiting for:", awaited)
            raise NotHeld(
                f"gave up after {duration(timeout.total_seconds())}. Try again with a longer --timeout, or "
                "end a run with jobguard runs stop JOB"
            )
        if is_news and awaited != said and time.monotonic() >= say_at:
            _list("no new run starts. Waiting for:", awaited)
            said, say_at = awaited, time.monotonic() + _AGAIN_S
        time.sleep(_LOOK_S)


def _run(kept: KeptHold, argv: Sequence[str], signals: _Signals) -> int:
    """Run the command, and keep the hold meanwhile. Warn at once and again at the end if that fails."""
    signals.check()
    try:
        child = subprocess.Popen(argv, env=given_environment())
    except OSError as error:
        _say(f"{argv[0]} cannot be run: {error.strerror}.")
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
    signals.command = child
    if signals.received:  # while the command was being started
        child.send_signal(signals.received)
    warned: list[str] = []
    code = None
    while code is None:
        try:
            code = child.wait(kept.ttl.total_seconds() / 6)
        except subprocess.TimeoutExpired:
            code = None
        if (breach := _breach(kept)) and breach not in warned:
            warned.append(breach)
            if code is None:
                _say(f"WARNING: {breach}. The command is still running, and jobs may run alongside it.")
    if warned:
        _say(f"WARNING: jobs may have run during the command: {warned[-1]}. See jobguard runs list.")
    return code


def _breach(kept: KeptHold) -> str:
    """Renew the hold, and say why it may not protect the command; empty if it does."""
    try:
        kept.renew()
        return "a run has started despite the hold" if kept.standstill().at_work else ""
    except NotHeld as error:
        return str(error)
    except JobguardError:  # while the store is down for all, no lease expires
        return "" if kept.is_surely_kept() else "the store does not answer, so the hold may have ended"


def _release(kept: KeptHold) -> None:
    try:
        kept.end()
    except JobguardError as error:
        _say(
            f"the hold could not be ended, and expires {kept.ttl.seconds} s after the store is back: {error}"
        )
    else:
        _say("the hold is over.")


def _end(call: Invocation, reason: str) -> None:
    now = call.client.store_time()
    before = end_hold(call.client, actor=by_cli(reason))
    if expired := before.expired(now):
        when = utc(before.end)
        _say(f"WARNING: the hold by {expired.who} had expired at {when}, so jobs may have run since then.")
        sys.exit(1)
    was_held = before.active(now) is not None
    call.answer({"ended": was_held}, "The hold is over." if was_held else "No hold was in place.")


def _list(heading: str, lines: Sequence[str]) -> None:
    _say(heading)
    for line in lines[:_NAMED_MAX]:
        click.echo(f"  {one_line(line)}", err=True)
    if rest := lines[_NAMED_MAX:]:
        click.echo(f"  and {len(rest):,} more", err=True)


def _say(text: str) -> None:
    click.echo(f"jobguard hold: {one_line(text)}", err=True)
