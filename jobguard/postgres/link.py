"""One connection to PostgreSQL, on which every step has a deadline.

It uses libpq without blocking, because the drivers' own calls wait for a silent server forever. It waits with
`select.poll`, so under gevent other greenlets run meanwhile. No socket object exists, so any thread or
greenlet may use the connection next.

All deadlines are on the monotonic clock.
"""

import os
import select
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any
from weakref import WeakSet

from jobguard.errors import ConfigurationError
from jobguard.etcd.http import AnswerLost, NotConnected
from jobguard.inputs.urls import without_schema
from jobguard.postgres import drivers, libpq
from jobguard.system.forks import PerProcess, after_fork, no_fork

Parameters = dict[str, str | int | None]

_DEFAULTS: Parameters = {
    "application_name": "jobguard",
    # These notice in half a minute that the server has vanished.
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
}

# Pgpool-II may send a single SELECT to a replica. It sends several statements to the primary, like a request.
_IS_READ_ONLY = b"SELECT; SELECT current_setting('transaction_read_only')"


class Failed(Exception):
    """The server has answered a statement with an error, and has rolled its transaction back."""

    def __init__(self, state: str, text: str) -> None:
        super().__init__(text)
        # This is the error's SQLSTATE.
        self.state = state


def parameters_of(url: str, credentials: tuple[str, str] | None = None) -> Parameters:
    """Read a URL that has no password, and add the user and password. Raises ConfigurationError."""
    login = {"user": credentials[0], "password": credentials[1]} if credentials else {}
    driver = drivers.installed()
    try:
        return {**_DEFAULTS, **driver.parse(without_schema(url)), **login, "client_encoding": "UTF8"}
    except (driver.error, UnicodeError) as error:
        reason = _one_line(error).removeprefix("invalid dsn: ")
        raise ConfigurationError(f"the database's URL cannot be used: {reason}") from None


_open: PerProcess[WeakSet[Link]] = PerProcess(WeakSet)


@after_fork
def _disown_inherited() -> None:
    # To close a connection would end it for the parent too, because libpq says goodbye to the server. So the
    # child only replaces its copy of the socket. No driver closes the connections of another process.
    for link in list(chain.from_iterable(_open.pop_inherited())):
        # The driver raises its error if the link has no socket.
        with suppress(link._driver.error), open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), link._connection.socket, inheritable=False)


class Link:
    """A connection to one address of the database, for one query at a time."""

    def __init__(self, parameters: Parameters) -> None:
        """Begin to log in. `continue_login` does the rest."""
        self.on_close: Callable[[], object] = lambda: None
        # Whether the database was read-only at the login.
        self.is_read_only = False
        self._driver = drivers.installed()
        self._awaited = select.POLLOUT
        conninfo = " ".join(f"{name}={_quoted(value)}" for name, value in parameters.items())
        with no_fork():
            self._connection = self._driver.start(conninfo.encode(errors="surrogateescape"))
            _open.get().add(self)
        self._login = self._log_in()

    @property
    def has_reached_host(self) -> bool:
        return bool(self._connection.status != libpq.CONNECTION_STARTED)

    def continue_login(self) -> bool:
        """Take the first step, or the next one if the link is `ready`. Return whether the login is complete.

        Raises NotConnected.
        """
        try:
            self._awaited = next(self._login, 0)
        except (self._driver.error, AnswerLost, Failed) as error:
            raise NotConnected(_reason(str(error))) from None
        return not self._awaited

    def _log_in(self) -> Iterator[int]:
        status = libpq.POLLING_WRITING
        while status != libpq.POLLING_OK:
            if self._connection.status == libpq.CONNECTION_BAD:
                raise NotConnected(_reason(self._connection.error_message.decode(errors="replace")))
            yield select.POLLIN if status == libpq.POLLING_READING else select.POLLOUT
            with no_fork():
                status = self._connection.connect_poll()
        self._connection.nonblocking = 1
        # A pooler lets a client in while the server is down. Without a first query, each write would get an
        # unknown outcome.
        self.is_read_only = (yield from self._exchange(_IS_READ_ONLY)) == b"on"

    def still_open(self) -> bool:
        """Whether this idle connection seems usable. A server that ends one sends an error first."""
        self._awaited = select.POLLIN
        return not ready([self], 0.0)

    @property
    def server_pid(self) -> int:
        """The server's process, as it was named at the login. A pooler makes up a number."""
        return int(self._connection.backend_pid)

    def literal(self, text: bytes) -> bytes:
        return self._driver.literal(self._connection, text)

    def run(self, statements: bytes, deadline: float) -> bytes:
        """Send statements as one message, and return the last value that is not empty.

        Raises Failed for an error that comes before any such value, and otherwise AnswerLost. After either,
        the connection must be closed, unless `roll_back` succeeds.
        """
        return self._finish(self._exchange(statements), deadline)

    def roll_back(self, deadline: float) -> bool:
        """After Failed, end the transaction. Return whether the connection can be used again."""
        try:
            # First read the rest of the answer to the failed message.
            self._finish(self._last_value(), deadline)
            self.run(b"ROLLBACK", deadline)
        except AnswerLost, Failed:
            return False
        return True

    def _finish(self, steps: Generator[int, None, bytes], deadline: float) -> bytes:
        try:
            while True:
                self._awaited = next(steps)
                if not ready([self], deadline):
                    raise AnswerLost("timed out")
        except StopIteration as end:
            return bytes(end.value)
        except self._driver.error as error:
            raise AnswerLost(_one_line(error)) from None

    def _exchange(self, statements: bytes) -> Generator[int, None, bytes]:
        """Send and receive. Whenever that would block, yield the events to wait for."""
        self._connection.send_query(statements)
        while self._connection.flush():
            yield select.POLLIN | select.POLLOUT
            self._connection.consume_input()
        return (yield from self._last_value())

    def _last_value(self) -> Generator[int, None, bytes]:
        value = b""
        while True:
            while self._connection.is_busy():
                yield select.POLLIN
                self._connection.consume_input()
            if (result := self._connection.get_result()) is None:
                return value
            if result.status == libpq.FATAL_ERROR:
                raise _error_of(result, is_answered=bool(value))
            if result.ntuples:
                value = result.get_value(0, 0) or value

    def close(self) -> None:
        # A link that is not in `_open` is closed already, or belongs to the parent process.
        if self in _open.get():
            _open.get().discard(self)
            self._connection.finish()
        self.on_close()


def ready(links: Iterable[Link], deadline: float) -> list[Link]:
    """Wait until some of the links can take their next step, and return those. Empty at the deadline."""
    # After the deadline it still takes what has arrived, because this process may not have run in time.
    poll = select.poll()
    by_socket = {}
    for link in links:
        poll.register(socket := link._connection.socket, link._awaited)
        by_socket[socket] = link
    return [by_socket[socket] for socket, _ in poll.poll(1000 * max(deadline - time.monotonic(), 0.0))]


def _error_of(result: Any, *, is_answered: bool) -> Failed | AnswerLost:
    def field(name: int) -> str:
        return (result.error_field(name) or b"").decode(errors="replace")

    state = field(libpq.SQLSTATE)
    text = field(libpq.MESSAGE) or "the server closed the connection"
    # A connection may end after the commit, and a pooler reports that as an error of class 08.
    is_error = field(libpq.SEVERITY) == "ERROR" and not state.startswith("08")
    return Failed(state, text) if is_error and not is_answered else AnswerLost(text)


def _quoted(value: object) -> str:
    return "'{}'".format(str(value).replace("\\", "\\\\").replace("'", "\\'"))


def _reason(message: str) -> str:
    """Return why a login has failed, without the address, and without the hints for people who use psql."""
    return _one_line(message.partition("\n\t")[0]).rpartition(" failed: ")[2].removeprefix("FATAL: ")


def _one_line(text: object) -> str:
    return " ".join(str(text).split())
