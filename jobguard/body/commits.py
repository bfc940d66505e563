"""Hold a checkpoint back until the database transactions that contain its work have committed.

Stored at once, it would mark work as done that a rollback takes back. A hand-over would even cause that
rollback, because it ends the body with an exception. Django and SQLAlchemy are used only if the program has
imported them.

Invariant: a checkpoint is passed on only after all of its transactions have committed, and never after a
later checkpoint.
"""

import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import ref

from jobguard.errors import ConfigurationError
from jobguard.runs.checkpoints import Position

log = logging.getLogger("jobguard.checkpoints")


@dataclass(eq=False, slots=True)
class _Waiting:
    """A checkpoint with the number of transactions that are `left`. Each of them calls it when it commits."""

    commits: Commits
    number: int
    position: Position
    left: int

    def __call__(self) -> None:
        self.left -= 1
        if self.left == 0:
            self.commits.ready.append(self)


# A watcher lets a checkpoint wait for one transaction.
_Watcher = Callable[[_Waiting], None]


class Commits:
    """Calls `store` with the checkpoints of one body that each commit has made true, the latest last.

    Its second argument says whether the body may be handed over now.
    """

    def __init__(self, store: Callable[[list[Position], bool], None]) -> None:
        self._store: Callable[[list[Position], bool], None] | None = store
        # Checkpoints are numbered. These are the numbers of the latest one, and of the latest stored one.
        self._count = self._stored = 0
        self._awaited_session = False
        self.ready: list[_Waiting] = []
        # The body's checkpoints have waited for these connections.
        self.connections: set[_ConnectionEvents] = set()

    def close(self) -> None:
        """Store nothing more, because the body has ended. A transaction around it may still commit."""
        if self._store and self._awaited_session and not self._stored:
            log.warning(
                "no checkpoint of this attempt was stored, because its session has not committed: if the "
                "task only reads from the database, leave out session"
            )
        self._store = None

    def hold_back(self, position: Position, session: object) -> bool:
        """Return False if there is no open transaction to wait for, so the caller stores the checkpoint."""
        watchers: list[_Watcher] = [
            partial(_watch_django, connection)
            for connection in _django_connections()
            if _is_atomic(connection)
        ]
        if session is not None:
            watchers += _session_watchers(_own_session(session))
            self._awaited_session = True
        self._count += 1
        waiting = _Waiting(self, self._count, position, len(watchers))
        for watch in watchers:
            watch(waiting)
        if not watchers:
            self._stored = self._count
        return bool(watchers)

    def flush(self, *, may_leave: bool) -> None:
        ready = [waiting for waiting in self.ready if waiting.number > self._stored]
        self.ready = []
        if ready and self._store:
            ready.sort(key=lambda waiting: waiting.number)
            self._stored = ready[-1].number
            self._store([waiting.position for waiting in ready], may_leave)


def _count(committed: list[_Waiting]) -> list[_Waiting]:
    """Tell each checkpoint that one of its transactions has committed, and return them for `_flush`."""
    for waiting in committed:
        waiting()
    return committed


def _flush(committed: list[_Waiting], *, may_leave: bool = True) -> None:
    for commits in dict.fromkeys(waiting.commits for waiting in committed):
        commits.flush(may_leave=may_leave)


# --- Django's transactions ----------------------------------------------------------------------------------


def _django_connections() -> list[Any]:
    """Return the connections that this thread has used."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [connections[alias] for alias in connections if hasattr(connections._connections, alias)]


def _is_atomic(connection: Any) -> bool:
    """Whether the program is in an `atomic` block. Those around a test do not count: they never commit."""
    # Django has this attribute since 4.1.
    blocks = getattr(connection, "atomic_blocks", None)
    return bool(connection.in_atomic_block and not (blocks and blocks[-1]._from_testcase))


def _watch_django(connection: Any, waiting: _Waiting) -> None:
    # Django drops this hook if the transaction or a savepoint rolls back.
    connection.on_commit(waiting)
    connection.run_and_clear_commit_hooks = partial(_after_commit, connection)


def _take_hooks(connection: Any) -> list[_Waiting]:
    hooks = connection.run_on_commit
    connection.run_on_commit = [hook for hook in hooks if not isinstance(hook[1], _Waiting)]
    return [hook[1] for hook in hooks if isinstance(hook[1], _Waiting)]


def _after_commit(connection: Any) -> None:
    """Store after the last hook. Storing may raise, and Django would then drop the program's later hooks."""
    committed = _count(_take_hooks(connection))
    try:
        type(connection).run_and_clear_commit_hooks(connection)
    except BaseException:
        # A hand-over would hide the hook's error.
        _flush(committed, may_leave=False)
        raise
    _flush(committed)


def commit_in_tests() -> None:
    """Count the `atomic` blocks as committed that have ended inside the transaction around a test."""
    for connection in _django_connections():
        if connection.in_atomic_block and not _is_atomic(connection):
            _flush(_count(_take_hooks(connection)))


# --- SQLAlchemy's transactions ------------------------------------------------------------------------------


def _own_session(given: Any) -> Any:
    # A scoped session returns the real session when it is called.
    session = given() if hasattr(given, "session_factory") else given
    session = getattr(session, "sync_session", session)
    if not isinstance(session, getattr(sys.modules.get("sqlalchemy.orm"), "Session", ())):
        raise ConfigurationError(
            f"session must be a Session of SQLAlchemy, not {type(given).__name__}: without one, commit first "
            "and then call checkpoint"
        )
    return session


def _session_watchers(session: Any) -> list[_Watcher]:
    if __name__ not in session.info:
        session.info[__name__] = _SessionEvents(session)
    events: _SessionEvents = session.info[__name__]
    watchers: list[_Watcher] = []
    if events.has_work(session):
        watchers.append(partial(events.watch, session.get_nested_transaction() or session.get_transaction()))
    # If the session has joined the transaction of a connection, its own commit writes nothing for good.
    if isinstance(bind := session.bind, sys.modules["sqlalchemy"].Connection) and bind.in_transaction():
        watchers.append((vars(bind).get("_commit_impl") or _ConnectionEvents(bind)).watch)
    return watchers


class _SessionEvents:
    """Follows the transactions and savepoints of a session."""

    def __init__(self, session: Any) -> None:
        from sqlalchemy import event

        self._waiting: dict[Any, list[_Waiting]] = {}
        self._has_committed = False
        # If a transaction is already open, it is unknown what it has done.
        self._has_worked: bool = session.in_transaction()
        session.connection = partial(self._lend_connection, ref(session))
        event.listen(session, "do_orm_execute", self._note_statement)
        event.listen(session, "after_transaction_create", self._note_flush)
        event.listen(session, "after_commit", self._note_commit)
        # This is the first event in which a listener may raise without leaving the session unusable.
        event.listen(session, "after_transaction_end", self._end)

    def has_work(self, session: Any) -> bool:
        """Whether the session has a transaction that is worth waiting for.

        After a commit, merely reading `row.id` reloads the row, and so begins a transaction.
        """
        if (transaction := session.get_transaction()) is None:
            return False
        is_explicit = transaction.origin.name != "AUTOBEGIN"
        return bool(is_explicit or self._has_worked or session.new or session.dirty or session.deleted)

    def watch(self, transaction: Any, waiting: _Waiting) -> None:
        self._waiting.setdefault(transaction, []).append(waiting)

    def _note_statement(self, state: Any) -> None:
        self._has_worked |= not (state.is_select and (state.is_column_load or state.is_relationship_load))

    def _note_flush(self, _session: Any, transaction: Any) -> None:
        # Each flush, bulk write and savepoint begins a transaction with a parent.
        self._has_worked |= transaction.parent is not None

    def _lend_connection(self, session: Callable[[], Any], *args: Any, **kwargs: Any) -> Any:
        # No event shows what the program does with the connection, so assume that it writes.
        self._has_worked = True
        return type(session()).connection(session(), *args, **kwargs)

    def _note_commit(self, _session: Any) -> None:
        self._has_committed = True

    def _end(self, _session: Any, transaction: Any) -> None:
        inside = self._waiting.pop(transaction, [])
        committed = inside if self._has_committed else []
        self._has_committed = False
        # The checkpoints of a savepoint now wait for the transaction around it.
        if transaction.parent is not None:
            self._waiting.setdefault(transaction.parent, []).extend(committed)
            return
        self._has_worked = False
        _flush(_count(committed))


class _ConnectionEvents:
    """Follows the transactions and savepoints of the connection to which a session is bound.

    It takes the place of the connection's `_commit_impl`, because no event comes after a commit.
    """

    def __init__(self, connection: Any) -> None:
        from sqlalchemy import event

        self._waiting: list[_Waiting] = []
        # For each open savepoint, this says how many checkpoints were waiting when it began.
        self._savepoints: list[int] = []
        self._commit = connection._commit_impl
        connection._commit_impl = self
        event.listen(connection, "savepoint", lambda *_: self._savepoints.append(len(self._waiting)))
        event.listen(connection, "release_savepoint", lambda *_: self._end_savepoint())
        event.listen(connection, "rollback_savepoint", lambda *_: self._take(self._end_savepoint()))
        event.listen(connection, "rollback", lambda *_: self._roll_back())

    def __call__(self) -> None:
        committed = self._take()
        self._commit()
        # A hand-over raises an exception, which here would leave the connection unusable.
        _flush(_count(committed), may_leave=False)

    def watch(self, waiting: _Waiting) -> None:
        self._waiting.append(waiting)
        waiting.commits.connections.add(self)

    def commit_in_tests(self) -> None:
        """Count the transaction as committed, because the one around a test never is."""
        _flush(_count(self._take()))

    def _end_savepoint(self) -> int:
        return self._savepoints.pop() if self._savepoints else 0

    def _take(self, first: int = 0) -> list[_Waiting]:
        taken = self._waiting[first:]
        self._waiting = self._waiting[:first]
        return taken

    def _roll_back(self) -> None:
        self._waiting = []
        self._savepoints = []
