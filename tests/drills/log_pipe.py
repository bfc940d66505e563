"""Let a program log through a pipe, as in a container, so that a drill can stall the pipe's reader."""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.harness.actors import Actor
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually

_CHUNK_BYTES = 1 << 16


class PipedActor(Actor):
    def __init__(self, name: str, command: Sequence[str], environment: dict[str, str], log: Path) -> None:
        self._pipe = log.with_suffix(".pipe")
        self._file = log
        self._is_read = threading.Event()
        self._is_read.set()
        os.mkfifo(self._pipe)
        log.touch()
        # It is opened for writing, too, so that the program's end does not end the reading.
        reader = os.open(self._pipe, os.O_RDWR)
        threading.Thread(target=self._copy, args=(reader,), daemon=True).start()
        super().__init__(name, command, environment, self._pipe)

    def said(self) -> str:
        return self._file.read_text(errors="replace")

    def restart_until(self, words: str) -> None:
        """Restart the program, and wait until it logs these words."""
        self.stop()
        before = self.said().count(words)
        self.ensure()
        eventually(lambda: self.said().count(words) > before, PATIENCE_S, f"the start of {self.name}")

    @contextmanager
    def log_blocked(self) -> Iterator[None]:
        """Stop reading, and fill the pipe, as 64 kB of unread lines would."""
        self._is_read.clear()
        filler = os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK)
        is_over = threading.Event()

        def keep_full() -> None:
            while not is_over.wait(0.1):
                with suppress(BlockingIOError):
                    while True:
                        os.write(filler, bytes(4096))

        thread = threading.Thread(target=keep_full, daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
            os.close(filler)
            self._is_read.set()

    def _copy(self, reader: int) -> None:
        with self._file.open("ab", buffering=0) as file:
            while self._is_read.wait():
                file.write(os.read(reader, _CHUNK_BYTES).replace(b"\0", b""))
