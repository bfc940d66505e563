"""Call the libpq that psycopg2 has loaded, under the names that psycopg 3 gives these calls.

psycopg2's own methods keep only the last result of a message. With them, an error before the commit could not
be told from an error after it.
"""

import os
from ctypes import CDLL, PyDLL, c_char_p, c_int, c_size_t, c_void_p, string_at
from typing import Any

# These are libpq's numbers for the states of connections, logins and results, and for an error's fields.
CONNECTION_BAD = 1
CONNECTION_STARTED = 2
POLLING_READING = 1
POLLING_WRITING = 2
POLLING_OK = 3
FATAL_ERROR = 7
SEVERITY, SQLSTATE, MESSAGE = b"VCM"

# Each signature has the type of the result, and then those of the arguments.
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "connectStart": (c_void_p, c_char_p),
    "connectPoll": (c_int, c_void_p),
    "status": (c_int, c_void_p),
    "errorMessage": (c_char_p, c_void_p),
    "socket": (c_int, c_void_p),
    "backendPID": (c_int, c_void_p),
    "setnonblocking": (c_int, c_void_p, c_int),
    "isnonblocking": (c_int, c_void_p),
    "setNoticeReceiver": (c_void_p, c_void_p, c_void_p, c_void_p),
    "libVersion": (c_int,),
    "escapeLiteral": (c_void_p, c_void_p, c_char_p, c_size_t),
    "freemem": (None, c_void_p),
    "sendQuery": (c_int, c_void_p, c_char_p),
    "flush": (c_int, c_void_p),
    "consumeInput": (c_int, c_void_p),
    "isBusy": (c_int, c_void_p),
    "getResult": (c_void_p, c_void_p),
    "finish": (None, c_void_p),
    "resultStatus": (c_int, c_void_p),
    "resultErrorField": (c_char_p, c_void_p, c_int),
    "ntuples": (c_int, c_void_p),
    "getvalue": (c_char_p, c_void_p, c_int, c_int),
    "clear": (None, c_void_p),
}
# Only these let other threads run. After each such call, a busy thread may keep the interpreter for 5 ms.
_SLOW = ("connectStart", "connectPoll")


class Library:
    """libpq's functions, without their prefix PQ."""

    def __init__(self, path: str) -> None:
        """Find them through a shared library that is linked with libpq. Raises ImportError."""
        try:
            quick = PyDLL(path)
            slow = CDLL(path)
            for name, (result, *arguments) in _SIGNATURES.items():
                function = getattr(slow if name in _SLOW else quick, f"PQ{name}")
                function.restype = result
                function.argtypes = arguments
                setattr(self, name, function)
        except (OSError, AttributeError) as error:
            raise ImportError(f"this build of psycopg2 hides its libpq ({error})") from None


class StatementResult:
    """The result of one statement."""

    def __init__(self, pq: Any, pointer: int) -> None:
        self._pq = pq
        self._pointer = pointer
        self.status: int = pq.resultStatus(pointer)
        self.ntuples: int = pq.ntuples(pointer)

    def __del__(self) -> None:
        self._pq.clear(self._pointer)

    def get_value(self, row: int, column: int) -> Any:
        return self._pq.getvalue(self._pointer, row, column)

    def error_field(self, field: int) -> Any:
        return self._pq.resultErrorField(self._pointer, field)


class LibpqConnection:
    """A connection that has begun to log in. After `finish`, libpq treats it as a broken one."""

    _pointer: int | None = None

    def __init__(self, pq: Any, conninfo: bytes, error: type[Exception]) -> None:
        """A call that fails raises `error`."""
        self._pq = pq
        self._error = error
        self._pid = os.getpid()
        self._pointer = pq.connectStart(conninfo)
        # libpq would print the server's notices. A C function that does nothing receives them instead.
        pq.setNoticeReceiver(self._pointer, pq.libVersion, None)

    def __del__(self) -> None:
        # A forked child must not end its parent's connection.
        if self._pointer and self._pid == os.getpid():
            self.finish()

    def finish(self) -> None:
        pointer = self._pointer
        self._pointer = None
        self._pq.finish(pointer)

    @property
    def status(self) -> Any:
        return self._pq.status(self._pointer)

    @property
    def error_message(self) -> Any:
        return self._pq.errorMessage(self._pointer)

    @property
    def socket(self) -> Any:
        return self._unless(-1, self._pq.socket(self._pointer))

    @property
    def backend_pid(self) -> Any:
        return self._pq.backendPID(self._pointer)

    @property
    def nonblocking(self) -> Any:
        return self._pq.isnonblocking(self._pointer)

    @nonblocking.setter
    def nonblocking(self, value: int) -> None:
        self._unless(-1, self._pq.setnonblocking(self._pointer, value))

    def connect_poll(self) -> Any:
        return self._pq.connectPoll(self._pointer)

    def literal(self, text: bytes) -> bytes:
        escaped = self._unless(None, self._pq.escapeLiteral(self._pointer, text, len(text)))
        try:
            return string_at(escaped)
        finally:
            self._pq.freemem(escaped)

    def send_query(self, statements: bytes) -> None:
        self._unless(0, self._pq.sendQuery(self._pointer, statements))

    def flush(self) -> Any:
        # Older releases of libpq do not check here whether the connection is closed.
        self._unless(None, self._pointer)
        return self._unless(-1, self._pq.flush(self._pointer))

    def consume_input(self) -> None:
        self._unless(0, self._pq.consumeInput(self._pointer))

    def is_busy(self) -> Any:
        return self._pq.isBusy(self._pointer)

    def get_result(self) -> StatementResult | None:
        pointer = self._pq.getResult(self._pointer)
        return StatementResult(self._pq, pointer) if pointer else None

    def _unless(self, failure: int | None, result: Any) -> Any:
        """Return the result of a call, or raise if it is the value that stands for a failure."""
        if result == failure:
            raise self._error(self.error_message.decode(errors="replace") or "the connection is closed")
        return result
