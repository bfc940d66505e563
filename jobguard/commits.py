"""Hold a checkpoint back until the database transactions that contain its work have committed.

Stored at once, it would mark work as done that a rollback takes back. A hand-over would even cause that
rollback, because it ends the body with an exception.

Invariant: a checkpoint is passed on only after all of its transactions have committed, and never after a
later checkpoint. Django and SQLAlchemy are used only if the program has imported them.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from jobguard.errors import ConfigurationError
from jobguard.runs.checkpoints import Position


@dataclass(eq=False, slots=True)
class _Waiting:
    """A checkpoint with the number of transactions that are `left`. Each of them calls it when it commits."""

    commits: "Commits"
    number: int
    position: Position
    left: int

    def __call__(self) -> None:
        self.left -= 1
        if self.left == 0:
            self.commits.ready.append(self)


class Commits:
    """Calls `store` with the checkpoints of one body that each commit has made true, the latest last."""

    def __init__(self, store: Callable[[list[Position]], None]) -> None:
        self._store = store
        self._count = self._stored = 0  # numbers of checkpoints
        self.ready: list[_Waiting] = []
        self.is_closed = False  # the body has ended, in a transaction that began outside it

    def hold_back(self, position: Position, session: object) -> bool:
        """Return False if there is no open transaction to wait for, so the caller stores the checkpoint."""
        watchers = [partial(_watch_django, each) for each in _django_connections() if _is_atomic(each)]
        if session is not None and (own := _own_session(session)).in_transaction():
            watchers.append(partial(_watch_session, own))
        self._count += 1
        waiting = _Waiting(self, self._count, position, len(watchers))
        for watch in watchers:
            watch(waiting)
        if not watchers:
            self._stored = self._count
        return bool(watchers)

    def flush(self) -> None:
        ready, self.ready = [each for each in self.ready if each.number > self._stored], []
        if ready and not self.is_closed:
            ready.sort(key=lambda each: each.number)
            self._stored = ready[-1].number
            self._store([each.position for each in ready])


def _flush(committed: list[_Waiting]) -> None:
    for commits in dict.fromkeys(each.commits for each in committed):
        commits.flush()


# --- Django ---


def _django_connections() -> list[Any]:
    """Return the connections that this thread has used."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [connections[alias] for alias in connections if hasattr(connections._connections, alias)]


def _is_atomic(connection: Any) -> bool:
    """Whether the program is in an `atomic` block. Those around a test do not count: they never commit."""
    blocks = getattr(connection, "atomic_blocks", None)  # since Django 4.1
    return bool(connection.in_atomic_block and not (blocks and blocks[-1]._from_testcase))


def _watch_django(connection: Any, waiting: _Waiting) -> None:
    connection.on_commit(waiting)  # Django drops it if the transaction or a savepoint rolls back
    connection.run_and_clear_commit_hooks = partial(_after_commit, connection)


def _hooks_of(connection: Any) -> list[_Waiting]:
    return [hook for _, hook, *_ in connection.run_on_commit if isinstance(hook, _Waiting)]


def _after_commit(connection: Any) -> None:
    """Store after the last hook. Storing may raise, and Django would then drop the program's later hooks."""
    committed = _hooks_of(connection)
    type(connection).run_and_clear_commit_hooks(connection)
    _flush(committed)


def commit_in_tests() -> None:
    """Count the `atomic` blocks as committed that have ended inside the transaction around a test."""
    for connection in _django_connections():
        if connection.in_atomic_block and not _is_atomic(connection):
            committed = _hooks_of(connection)
            connection.run_on_commit = [each for each in connection.run_on_commit if each[1] not in committed]
            for waiting in committed:
                waiting()
            _flush(committed)


# --- SQLAlchemy ---


def _own_session(given: Any) -> Any:
    session = given() if hasattr(given, "session_factory") else given  # scoped
    session = getattr(session, "sync_session", session)
    if not isinstance(session, getattr(sys.modules.get("sqlalchemy.orm"), "Session", ())):
        raise ConfigurationError(
            f"session must be a Session of SQLAlchemy, not {type(given).__name__}: without one, commit first "
            "and then call checkpoint"
        )
    return session


def _watch_session(session: Any, waiting: _Waiting) -> None:
    if __name__ not in session.info:
        session.info[__name__] = _SessionEvents(session)
    innermost = session.get_nested_transaction() or session.get_transaction()
    session.info[__name__].waiting.setdefault(innermost, []).append(waiting)


class _SessionEvents:
    """Follows the transactions and savepoints of a session."""

    def __init__(self, session: Any) -> None:
        from sqlalchemy import event

        self.waiting: dict[Any, list[_Waiting]] = {}
        self._has_committed = False
        event.listen(session, "after_commit", self._note_commit)
        # Only by then may a listener raise without leaving the session unusable.
        event.listen(session, "after_transaction_end", self._end)

    def _note_commit(self, _session: Any) -> None:
        self._has_committed = True

    def _end(self, _session: Any, transaction: Any) -> None:
        inside = self.waiting.pop(transaction, [])
        committed, self._has_committed = inside if self._has_committed else [], False
        if transaction.parent is not None:  # a savepoint
            self.waiting.setdefault(transaction.parent, []).extend(committed)
            return
        for waiting in committed:
            waiting()
        _flush(committed)
