"""Keep what a body returns and its last log lines, for its attempt's record, if the settings say so.

The lines are collected by a filter at the end of each log handler. So they are the lines that were really
written, after the project's own filters, and logging works as before. A context variable says to which body a
line belongs. A pool process also keeps them in a file, because a hard time limit kills it without notice.

Invariant: nothing here raises an error of its own into a body, or into the recording of its verdict.
"""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import suppress

from celery.exceptions import SoftTimeLimitExceeded
from msgspec.structs import replace

from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.task.pool.stacks import process_with
from jobguard.inputs.masking import error_text, kept_text, value_text
from jobguard.runs.records.run import Attempt, Verdict
from jobguard.system.block_variables import BlockVariable
from jobguard.system.memory_files import MemoryFiles
from jobguard.system.with_blocks import around_block

LOG_BYTES_MAX = 4000
# These two count characters, each of which has up to four bytes.
LINE_MAX = 800
RESULT_MAX = 2000


class BodyOutput:
    """The result and the last log lines of one body."""

    def __init__(self) -> None:
        self.returned: object = None
        self._lines: bytes | None = None
        self._last: logging.LogRecord | None = None
        self._files: MemoryFiles | None = None
        self._nonce = b""
        self._pid = 0
        self._keeps_result = False
        self._keeps_log_of_success = False

    @property
    def log(self) -> str | None:
        return None if self._lines is None else _text(self._lines)

    @around_block
    def collected(self, process: PoolProcess, nonce: str) -> Iterator[None]:
        """Collect the lines that the code in a `with` block logs, if the setting asks for that."""
        self._keeps_result = process.settings.record_output
        self._keeps_log_of_success = process.settings.record_all_logs
        if not (self._keeps_result or self._keeps_log_of_success):
            yield
            return
        self._nonce = nonce.encode()
        self._pid = process.pid
        self._files = process.directory.files if process.report_file else None
        self._keep(b"")
        _listen_to_handlers()
        _collecting[nonce] = self
        try:
            with _OUTPUT.set_to(self):
                yield
        finally:
            _collecting.pop(nonce, None)

    def added_to(self, attempt: Attempt, verdict: Verdict) -> Attempt | None:
        """Return the attempt's record with the result or the log lines, or None if neither is kept."""
        if self._lines is None:
            return None
        if verdict is not Verdict.RAN:
            return replace(attempt, log=self.log)
        kept = {}
        if self._keeps_result and self.returned is not None:
            kept["returned"] = value_text(self.returned, RESULT_MAX)
        if self._keeps_log_of_success and self._lines:
            kept["log"] = _text(self._lines)
        return replace(attempt, **kept) if kept else None

    def add(self, record: logging.LogRecord) -> None:
        # Several handlers may get one record. A process that the body has forked shares the file.
        if record is self._last or os.getpid() != self._pid:
            return
        self._last = record
        lines = (self._lines or b"") + _line(record).encode() + b"\n"
        if len(lines) > LOG_BYTES_MAX:
            lines = lines[-LOG_BYTES_MAX:].partition(b"\n")[2]
        self._keep(lines)

    def _keep(self, lines: bytes) -> None:
        self._lines = lines
        if self._files:
            # A write that fails does no harm, because the next one has all lines again.
            with suppress(OSError), self._files.locked(f"log-{self._pid}", wait=False):
                self._files.write(f"log-{self._pid}", b"%s %s" % (self._nonce, lines))


_OUTPUT = BlockVariable[BodyOutput]("jobguard_output")
# This has the output of each body that runs in this process, by the nonce of its claim.
_collecting: dict[str, BodyOutput] = {}


def log_so_far(directory: WorkerDirectory, nonce: str) -> str | None:
    """Return the last log lines of a running body, in any kind of pool. None if they are not collected."""
    if (pid := process_with(directory, nonce)) is not None:
        return log_left_by(directory, pid, nonce)
    output = _collecting.get(nonce)
    return output.log if output else None


def log_left_by(directory: WorkerDirectory, pid: int, nonce: str) -> str | None:
    """Return the last log lines in the file of a pool process, which may have died. None if it has none."""
    owner, _, lines = (directory.files.read(f"log-{pid}") or b"").partition(b" ")
    return _text(lines) if owner == nonce.encode() else None


def _listen_to_handlers() -> None:
    """Put our filter last on each handler. Done for each body, because logging may be configured again."""
    for logger in (logging.root, *tuple(logging.root.manager.loggerDict.values())):
        for handler in tuple(getattr(logger, "handlers", ())):
            filters = getattr(handler, "filters", None)
            if isinstance(filters, list) and not (filters and filters[-1] is _collect):
                # A new list, because another thread may be going through the old one.
                handler.filters = [*(other for other in filters if other is not _collect), _collect]


def _collect(record: logging.LogRecord) -> bool:
    if output := _OUTPUT.get():
        output.add(record)
    return True


def _line(record: logging.LogRecord) -> str:
    try:
        at = time.strftime("%H:%M:%SZ", time.gmtime(record.created))
        error = record.exc_info[1] if record.exc_info else None
        text = f"{at} {record.levelname} {record.getMessage().rstrip()}"
        return kept_text(f"{text} ({error_text(error)})" if error else text, LINE_MAX)
    except SoftTimeLimitExceeded:
        raise
    except Exception as error:  # noqa: BLE001 - a message's arguments may raise anything, and logging reports it
        return f"(a line could not be formatted: {type(error).__name__})"


def _text(lines: bytes) -> str:
    return lines.rstrip(b"\0\n").decode(errors="replace")
