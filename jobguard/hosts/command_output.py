"""Pass a command's output on unchanged, and keep its end for the run's verdict.

Say that a backup prints "disk full" and exits with 1. cron must still get that line for its mail, and
`jobguard runs show` should have it too. So the command writes into a pipe, and a thread copies from there to
this process's own stdout or stderr. A terminal is left to the command, and nothing is kept of it.
"""

import os
import select
import subprocess
import sys
from threading import Thread

_RELAY = """
import os
with open(1, "wb") as target:
    while data := os.read(0, 65536):
        target.write(data)
        target.flush()
"""
"""This does the work of `cat`, which an image with nothing but Python lacks."""


class CommandOutput:
    """Passes on what a command writes to stdout and stderr, and keeps its end."""

    def __init__(self, tail: int) -> None:
        self._size = tail
        self._tail = b""
        # This says why stdout is incomplete. It is set only if stdout goes elsewhere than stderr.
        self.error = ""
        # For each pipe from the command, this has the descriptor to which its output goes.
        self._targets: dict[int, int] = {}
        self._pipes: dict[tuple[int, int], tuple[int, int]] = {}
        self.file_actions: list[tuple[int, int, int]] = []
        for target in (1, 2):
            if tail and not os.isatty(target):
                self._capture(target)

    def _capture(self, target: int) -> None:
        # If both go to the same place, they share a pipe, which keeps their order.
        place = os.fstat(target)
        same = (place.st_dev, place.st_ino)
        if same not in self._pipes:
            self._pipes[same] = os.pipe()
            self._targets[self._pipes[same][0]] = target
        self.file_actions.append((os.POSIX_SPAWN_DUP2, self._pipes[same][1], target))

    def start(self) -> None:
        """Begin to pass on the output, once the command has the other ends of the pipes."""
        for _, theirs in self._pipes.values():
            os.close(theirs)
        self._ended, self._end = os.pipe()
        self._thread = Thread(target=self._pass_on, name="jobguard-output", daemon=True)
        self._thread.start()

    def finish(self) -> bytes:
        """Return the end of the output, after all of it was passed on."""
        os.close(self._end)
        self._thread.join()
        os.close(self._ended)
        return self._tail

    def _pass_on(self) -> None:
        events = select.poll()
        events.register(self._ended, 0)
        for pipe in self._targets:
            os.set_blocking(pipe, False)
            events.register(pipe, select.POLLIN)
        open_pipes = set(self._targets)
        while open_pipes:
            ready = {pipe for pipe, _ in events.poll()}
            for pipe in ready & open_pipes:
                if not self._pass_on_some(pipe):
                    events.unregister(pipe)
                    os.close(pipe)
                    open_pipes.remove(pipe)
            if self._ended in ready:
                break
        for pipe in open_pipes:
            self._pass_on_rest(pipe)
            os.close(pipe)

    def _pass_on_rest(self, pipe: int) -> None:
        """Empty a pipe after the command's end, or leave it to a relay if a daemon still has its other end.

        Without a reader, the daemon would die of SIGPIPE.
        """
        events = select.poll()
        events.register(pipe, select.POLLIN)
        if any(event & select.POLLIN for _, event in events.poll(0)) and not self._pass_on_some(pipe):
            return
        if any(event & select.POLLHUP for _, event in events.poll(0)):
            while self._pass_on_some(pipe):
                pass
            return
        os.set_blocking(pipe, True)
        # `os.posix_spawn` would not do: it cannot begin a session in a Python built for an old C library.
        relay = subprocess.Popen(
            (sys.executable, "-I", "-S", "-c", _RELAY),
            stdin=pipe,
            stdout=self._targets[pipe],
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        # The relay is meant to outlive this process, so Python must not warn that it still runs.
        relay.returncode = 0

    def _pass_on_some(self, pipe: int) -> bool:
        """Pass on what is in the pipe. Returns False if no more will come, or if it is not wanted."""
        chunk = os.read(pipe, 65536)
        self._tail = (self._tail + chunk)[-self._size :]
        target = self._targets[pipe]
        try:
            return bool(chunk) and _write(target, chunk)
        # A full disk need not end the command.
        except OSError as error:
            # If stdout shares its place with stderr, it is only a log, and its loss is no failure.
            if target == 1 and len(self._pipes) == len(self.file_actions):
                self.error = os.strerror(error.errno or 0)
            return True


def _write(target: int, data: bytes) -> bool:
    """Write all of `data`. Returns False if its reader has gone."""
    while data:
        try:
            data = data[os.write(target, data) :]
        except BrokenPipeError:
            return False
        # Another program has made the pipe or terminal non-blocking.
        except BlockingIOError:
            select.select([], [target], [])
    return True
