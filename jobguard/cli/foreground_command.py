"""Run a command in the foreground, as if the shell or cron had started it without jobguard.

It gets the signals that are sent to this process, and this process ends as the command does.
"""

import os
import resource
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import NoReturn

from jobguard.errors import JobguardError, Unavailable
from jobguard.fencing import Holder
from jobguard.hosts.command_watchdog import given_environment
from jobguard.hosts.leased_command import CommandEnded, LeasedCommand
from jobguard.inputs.harmful_text import escaped
from jobguard.system.clock import boottime

OUR_FAILURE = 125
"""The exit code if jobguard failed, and not the command. `env` and `timeout` use the same code."""

CUT_SHORT = (
    "the command left processes behind, which had to be stopped: let it `wait` for them, or start a daemon "
    "with `setsid -f`. If it uses ssh through a proxy, set ControlPersist=no"
)

ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
_PASSED_ON = (*ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH)


class EndedBySignal(BaseException):
    """A signal that ends processes came while no command ran."""

    def __init__(self, number: int) -> None:
        super().__init__(f"interrupted by {signal.Signals(number).name}")
        self.number = number


class Foreground:
    """Runs commands one after the other. From its creation on, signals go to them or raise EndedBySignal.

    A command that takes more than `timeout` seconds is stopped.
    """

    def __init__(self, timeout: float | None = None) -> None:
        _open_standard_files()
        self._timeout = timeout
        self._command: LeasedCommand | None = None
        self._starting = False
        # These signals came while the command was being started.
        self._early: list[int] = []
        # These are the signals of ENDING that this process has got.
        self.ending_signals: set[int] = set()
        for number in _PASSED_ON:
            # A signal that is ignored stays so. `nohup` ignores SIGHUP, for us and the command.
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        # Ctrl-Z would suspend this process, and its lease would end. Use a handler that does nothing, because
        # the command would inherit SIG_IGN.
        signal.signal(signal.SIGTSTP, lambda *_: None)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number in ENDING:
            self.ending_signals.add(number)
        if self._command is not None:
            self._command.signal(number)
        elif self._starting:
            self._early.append(number)
        elif number != signal.SIGWINCH:
            raise EndedBySignal(number)

    def run(
        self,
        argv: Sequence[str],
        env: Mapping[str, str],
        *,
        until: Callable[[], float],
        ttl: float,
        tail: int = 0,
    ) -> CommandEnded:
        """Run a command while its lease lives. `until` returns when that ends, by the clock of `boottime`."""
        self._starting = True
        try:
            self._command = command = LeasedCommand(argv, env, until=until(), ttl=ttl, tail=tail)
            if self._timeout:
                command.time_out_in(self._timeout)
            while self._early:
                command.signal(self._early.pop(0))
            while (ended := command.wait(_look_s(until(), ttl))) is None:
                command.extend(until())
            return ended
        finally:
            self._starting = False
            self._command = None


def _look_s(until: float, ttl: float) -> float:
    """Return when to look at the lease again. An overdue renewal must reach the watchdog without delay."""
    is_overdue = until - boottime() < ttl / 2
    return ttl / 150 if is_overdue else ttl / 15


def _open_standard_files() -> None:
    """Open /dev/null for a closed stdin, stdout or stderr, or the next file would take its place."""
    while (opened := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(opened, True)
    os.close(opened)
    sys.stdout = sys.stdout or os.fdopen(1, "w")
    sys.stderr = sys.stderr or os.fdopen(2, "w")


def environment(holder: Holder | None = None, **more: str) -> dict[str, str]:
    """Return the environment of a command. Without a holder its fencing token is 0, which guards refuse."""
    token, cluster_id = (holder.fencing_token, holder.cluster_id) if holder else (0, 0)
    return {
        **given_environment(),
        "JOBGUARD_TOKEN": str(token),
        "JOBGUARD_CLUSTER_ID": str(cluster_id),
        **more,
    }


def say(text: str) -> None:
    """Write a line of our own to stderr, where the command writes, too."""
    print(escaped(f"jobguard run: {text}"), file=sys.stderr, flush=True)


def why(error: JobguardError) -> str:
    """Return the error's text, with what to do about it if the other commands say that, too."""
    # This module is slow to import, and most runs end without an error.
    from jobguard.operate.error_codes import kind_of

    text = f"the store does not answer: {error}" if isinstance(error, Unavailable) else str(error)
    next_step = kind_of(error).next_step
    return f"{text}. {next_step}" if next_step else text


def failure_text(command: Sequence[str], ended: CommandEnded) -> str:
    """Say why the run has failed; empty if it has not."""
    if ended.error:
        return f"{readable_argument(command[0])}: {ended.error}"
    if ended.signal:
        # Real-time signals have no name.
        names = {known_signal.value: known_signal.name for known_signal in signal.Signals}
        return f"the command was ended by {names.get(ended.signal, f'signal {ended.signal}')}"
    return f"the command ended with exit code {ended.exit_code}" if ended.exit_code else ""


def readable_argument(argument: str) -> str:
    """Replace bytes that are no UTF-8, such as those of an old crontab, because the store keeps only text."""
    return os.fsencode(argument).decode(errors="replace")


def exit_like(ended: CommandEnded) -> NoReturn:
    """End this process with the command's exit code, or by the signal that has ended the command."""
    if ended.cut_short:
        say(CUT_SHORT)
    if ended.signal:
        end_by(ended.signal)
    sys.exit(ended.exit_code or (OUR_FAILURE if ended.cut_short else 0))


def end_by(number: int) -> NoReturn:
    """End this process by a signal, so that a shell stops its script after Ctrl-C, for example."""
    sys.stdout.flush()
    sys.stderr.flush()
    # Write no core dump of this process. The command has written its own, if any.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    # The first process of a container survives that signal, so exit with the shell's code for it.
    sys.exit(128 + number)
