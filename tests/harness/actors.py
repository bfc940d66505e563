"""Run a beat, a worker or another program that the chaos tests and the drills kill, freeze and restart."""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.harness import forked
from tests.harness.patience import PATIENCE_S


class Actor:
    """A program in a process group of its own. `ensure` starts it, unless it is running."""

    def __init__(self, name: str, command: Sequence[str], environment: dict[str, str], log: Path) -> None:
        self.name = name
        self.environment = environment
        self._command = command
        self._log = log
        self._process: forked.Process | None = None

    def ensure(self) -> None:
        if self._process is None or self._process.poll() is not None:
            with self._log.open("ab") as log:
                self._process = forked.start(self._command, log, self.environment, own_group=True)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def children(self) -> list[int]:
        with suppress(FileNotFoundError, ProcessLookupError):
            return [
                int(pid) for pid in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
            ]
        return []

    def send(self, number: signal.Signals, *, children: bool = False) -> None:
        for pid in [self.pid, *(self.children() if children else [])]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def stop(self) -> None:
        """Let the program shut down in good order."""
        assert self._process is not None
        self._process.terminate()
        self._process.wait(PATIENCE_S)

    def restart(self) -> None:
        """Stop the program, and start it again with its present `environment`."""
        self.stop()
        self.ensure()

    def said(self) -> str:
        return self._log.read_text(errors="replace")

    def kill_group(self) -> None:
        """Kill the program with its process group. gunicorn's workers would outlive `kill` by seconds."""
        if self._process is not None and self._process.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)
        self.kill()

    def kill(self) -> None:
        """Kill only the main process. A Celery worker's pool dies with it."""
        if self._process is not None:
            self.send(signal.SIGCONT, children=True)
            self._process.kill()
            self._process.wait(PATIENCE_S)
