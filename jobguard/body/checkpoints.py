"""Keep the checkpoints of a running body in the store, and find its job's last success there."""

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from time import sleep
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError, LockLost, OutcomeUnknown, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.runs import checkpoints
from jobguard.runs.checkpoints import Position, Refused
from jobguard.runs.job_summary import JobSummary
from jobguard.runs.keys import REPEATS, Keys, Occurrence
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Checkpoint, Done, Verdict

_ASK_S = 1.0  # then look at the lease again
_PAUSE_S = 0.05
_PAGE_FIRST, _PAGE = 4, 200  # verdicts; the run before has usually succeeded


@dataclass(kw_only=True)
class StoredProgress:
    """The progress of an attempt that holds the key `claim` with this fencing `token`."""

    client: EtcdClient
    keys: Keys
    run: Occurrence
    claim: bytes
    token: int
    check: Callable[[], None]  # raises LockLost if the claim may be gone
    lost: int  # attempts of this run, before this one
    opened: int = 0  # as in Checkpoint
    found: Checkpoint | None = None  # what earlier attempts have stored
    revision: int = 0  # of the checkpoint's key; 0 if there is none
    after_resumable: Callable[[], None] = lambda: None  # called whenever another attempt could continue
    on_read: Callable[[], None] = lambda: None  # called when the body turns out to be resumable
    token_now: Callable[[KeyValue | None], int] = lambda _: 0  # if the key `claim` has changed; 0: it is lost
    is_spared: bool = False  # the body may outlive its lease
    may_resume: bool = True
    was_read: bool = False
    was_refused: bool = False  # because the claim is gone

    def __post_init__(self) -> None:
        self._latest = self.found
        self.commits = Commits(self._store_committed)

    @property
    def is_interrupted(self) -> bool:
        """Whether a resumable body has lost its claim, so that an error is no reason to end its run."""
        if not self.was_read or self._latest is None:
            return False
        try:
            self.check()
        except LockLost:
            return True
        return self.was_refused

    @property
    def _is_optional(self) -> bool:
        """Whether checkpoints only show progress, so that the body need not wait until one is stored."""
        return self.is_spared and not self.was_read

    def last_checkpoint(self) -> Any:
        self.was_read = self.may_resume
        self.on_read()
        return json.loads(self.found.value) if self.found and self.may_resume else None

    def checkpoint(self, value: object, done: int | None, total: int | None, session: object = None) -> None:
        position = Position.of(value, done, total)
        if self.commits.hold_back(position, session):
            self.check()  # while the transaction can still roll back
        else:
            self._advance(position, may_leave=True)

    def _store_committed(self, positions: list[Position]) -> None:
        # The first transaction may be around the whole body. Another attempt would then only repeat its end.
        self._advance(positions[-1], may_leave=self._latest is not self.found)

    def _advance(self, position: Position, *, may_leave: bool) -> None:
        now = self.client.store_time()
        new = checkpoints.following(self._latest, position, resumable=self.was_read, lost=self.lost, now=now)
        new = msgspec.structs.replace(new, opened=int(self.opened))
        while not self._store(new) and not self._is_optional:
            sleep(_PAUSE_S)
        if new.resumable and may_leave:
            self.after_resumable()

    def _store(self, new: Checkpoint) -> bool:
        """Try to write a checkpoint. While the store is unreachable, `check` limits how often."""
        self.check()
        step = checkpoints.store(
            self.keys, self.run, new, claim=self.claim, token=self.token, revision=self.revision
        )
        try:
            answer = step.send(self.client, _ASK_S)
        except (Unavailable, OutcomeUnknown):
            return False
        if not isinstance(answer, Refused):
            self._latest, self.revision = new, answer.mod_revision
            return True
        if not answer.holds and (token := self.token_now(answer.claim)):
            self.token = token
        elif not answer.holds and not self._is_optional:
            self.was_refused = True
            raise LockLost(f"{self.run.job} {self.run.stamp}: its claim is gone, so no checkpoint was stored")
        self.revision = answer.there.mod_revision if answer.there else 0
        return False

    def last_success(self) -> datetime | None:
        return self._last_success

    @cached_property
    def _last_success(self) -> datetime | None:
        return last_success(self.client, self.keys, self.run)


def last_success(client: EtcdClient, keys: Keys, run: Occurrence) -> datetime | None:
    """Return the latest planned time before that of `run` at which its job has succeeded."""
    before = run.nominal - REPEATS
    # Within a second, keys are not in the order of their times: "00Z" follows "00.000001Z".
    end = keys.done(Occurrence(run.job, before.replace(microsecond=0))) + b"\0"
    prefix, limit = keys.prefix("done", run.job), _PAGE_FIRST
    found: list[datetime] = []
    while page := client.range(prefix, end, limit=limit, sort_order="DESCEND").kvs:
        verdicts = readable(page, Done)
        found += (done.nominal for done in verdicts if done.verdict is Verdict.RAN and done.nominal < before)
        end = page[-1].key
        if len(page) < limit or (found and keys.occurrence(end).nominal < max(found).replace(microsecond=0)):
            break
        limit = _PAGE
    if found:
        return max(found)
    # The verdict may have been trimmed, if the job has been failing for long.
    kv = client.get(keys.summary(run.job))
    summary = first_readable([kv], JobSummary) or JobSummary()
    return summary.succeeded_for if summary.succeeded_for and summary.succeeded_for < before else None


# --- checkpoints inside database transactions ---------------------------------------------------------------
# A checkpoint is held back until the transactions that contain its work have committed. Stored at once, it
# would mark work as done that a rollback takes back. A hand-over would even cause that rollback, because it
# ends the body with an exception. Django and SQLAlchemy are used only if the program has imported them.
#
# Invariant: a checkpoint is passed on only after all of its transactions have committed, and never after a
# later checkpoint.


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


# --- Django's transactions ----------------------------------------------------------------------------------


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


# --- SQLAlchemy's transactions ------------------------------------------------------------------------------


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
