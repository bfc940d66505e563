"""Keep what users wrote from doing harm: control characters, and JSON that is nested too deeply."""

import logging
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from functools import cache
from typing import Any, TextIO

import msgspec

from jobguard.errors import ConfigurationError

DEPTH_MAX = 200
TOO_DEEP = f"nested too deeply: use at most {DEPTH_MAX} levels of lists and objects"

# This matches control characters except tab and newline, line separators, and characters that reorder text.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
_COLOUR = re.compile(r"\x1b\[[\d;]*[A-Za-z]")
_OUR_LOGGER = re.compile(r"jobguard(_webui)?(\.|$)")


# --- control characters -------------------------------------------------------------------------------------
# A task's error may quote a remote server, whose escape sequences could overwrite what an operator reads. So
# they are escaped on their way out, and no command or log call has to remember it.


def escaped(text: str) -> str:
    r"""Write each control character as JSON would, such as \u001b. So a JSON text keeps its meaning."""
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def without_controls(text: str) -> str:
    """Drop control characters and a terminal's colour codes. Those that end a line become a newline."""
    text = _COLOUR.sub("", text).replace("\r\n", "\n")
    return _CONTROL.sub(lambda match: "\n" if match[0].isspace() else "", text)


class _EscapingStream:
    # Without these attributes, click would write to `buffer` itself.
    encoding = "utf-8"
    errors = "strict"

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        encoding = self._stream.encoding or "utf-8"
        self._stream.write(escaped(text.encode(encoding, "backslashreplace").decode(encoding)))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape the text that is written to stdout and stderr meanwhile. Bytes pass unchanged."""
    # A closed stream is None.
    out, err = (stream and _EscapingStream(stream) for stream in (sys.stdout, sys.stderr))
    with redirect_stdout(out), redirect_stderr(err):
        yield


@cache
def escape_our_log_records() -> None:
    """From now on, escape the records of jobguard's loggers. The application's own stay as they are.

    A filter would not do, because it does not apply to a logger's children.
    """
    make = logging.getLogRecordFactory()

    def make_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if _OUR_LOGGER.match(record.name or ""):
            # If the record has wrong arguments, the handler will report that.
            with suppress(TypeError, ValueError):
                _escape(record)
        return record

    logging.setLogRecordFactory(make_escaped)


def _escape(record: logging.LogRecord) -> None:
    text = record.getMessage()
    # Further lines are indented, so that none can pass for a record of its own.
    if (safe := escaped(text).replace("\n", "\n  ")) != text:
        record.msg = safe
        record.args = ()
    if record.exc_info and _CONTROL.search(text := "".join(traceback.format_exception(*record.exc_info))):
        record.exc_text = escaped(text.rstrip())


# --- JSON that is nested too deeply -------------------------------------------------------------------------
# Masking or showing it would exceed Python's recursion limit, so it is refused on its way in.


class TooDeep(ConfigurationError):
    def __init__(self, message: str = f"the value is {TOO_DEEP}") -> None:
        super().__init__(message)


def is_too_deep(value: object) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        # Collect by identity, because a Python value may contain itself.
        containers = {id(member): member for member in level if isinstance(member, Mapping | list | tuple)}
        if not containers:
            return False
        level = [
            item
            for container in containers.values()
            for item in (container.values() if isinstance(container, Mapping) else container)
        ]
    return True


def read_json(text: str | bytes, kind: Any = Any) -> Any:
    """Decode what a user has typed. Raises TooDeep, or DecodeError if it is not JSON of this kind."""
    try:
        value = msgspec.json.decode(text, type=kind)
    except RecursionError:
        raise TooDeep from None
    if is_too_deep(value):
        raise TooDeep
    return value


def encode_json(value: object) -> bytes:
    try:
        return msgspec.json.encode(value)
    except RecursionError:
        raise TooDeep from None
