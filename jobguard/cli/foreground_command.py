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

OUR_FAILURE = 125
"""The exit code if jobguard failed, and not the command. `env` and `timeout` have the same."""

CUT_SHORT = (
    "the command left processes behind, which had to be stopped: let it `wait` for them, or start a daemon "
    "with `setsid`"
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
        self._early: list[int] = []  # signals that came while the command was started
        self.ending_signals: set[int] = set()  # those that this process has got
        for number in _PASSED_ON:
            # `nohup` ignores SIGHUP, for us and the command.
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        # Ctrl-Z would suspend this process, whose lease would end. A handler is not inherited by the command.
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
            while (ended := command.wait(ttl / 15)) is None:
                command.extend(until())
            return ended
        finally:
            self._starting, self._command = False, None


def _open_standard_files() -> None:
    """Open /dev/null for those that a daemon has closed, or the next file would take their place."""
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
    from jobguard.operate.error_codes import kind_of  # slow to import, and most runs end without an error

    text = f"the store does not answer: {error}" if isinstance(error, Unavailable) else str(error)
    next_step = kind_of(error).next_step
    return f"{text}. {next_step}" if next_step else text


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
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the command has left its core, if any
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    sys.exit(128 + number)  # the first process of a container gets no such signals
