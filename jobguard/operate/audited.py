"""Write an operator's change and its audit entry in one transaction, once for each request."""

import secrets
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_absent, put_op
from jobguard.etcd.wire import Compare, RequestOp
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import Asked, Audit
from jobguard.runs.transaction_parts import audited_change

COMMIT_TIMEOUT_S = 5.0
"""How long a change is sent again until its outcome is known. A person waits for it."""

REMEMBERED_S = 24 * 3600

_made: ContextVar[int] = ContextVar("changes made", default=0)


def begin_request() -> None:
    """Reset the count of this thread's changes. Servers and commands call this for each request."""
    _made.set(0)


def changes_made() -> int:
    """Return how many changes the request has made. An error that comes later must not deny them."""
    return _made.get()


@dataclass(frozen=True, slots=True)
class Actor:
    """Who makes a change, with which tool (`via`), and why."""

    by: str
    via: str
    reason: str = ""

    def __post_init__(self) -> None:
        # Turn each value into text. A numeric user id or None would make the records that name this actor
        # unreadable.
        for name in ("by", "via", "reason"):
            value = getattr(self, name)
            object.__setattr__(self, name, "" if value is None else str(value))

    def audit(self, action: str, target: str, *, before: str = "", after: str = "") -> Audit:
        """Return the audit log entry for a change that this actor makes now."""
        return Audit(
            at=datetime.now(UTC),
            by=self.by,
            via=self.via,
            action=action,
            target=target,
            reason=self.reason,
            before=before,
            after=after,
        )


def store_time(client: Client) -> datetime:
    """Return the store's time, on which the beats agree. This host's clock may be wrong."""
    client.ping()
    return datetime.now(UTC) + timedelta(seconds=round(client.clock_offset() or 0.0))


def commit(client: Client, audit: Audit, seen: Iterable[Compare], writes: Iterable[RequestOp]) -> bool:
    """Write a change and its audit entry if all comparisons in `seen` hold. Return whether they did."""
    return commit_all(client, [audit], seen, writes)


def commit_all(
    client: Client, audits: Sequence[Audit], seen: Iterable[Compare], writes: Iterable[RequestOp]
) -> bool:
    """Write several changes and the audit entry of each, as `commit` does."""
    return committed_at(client, audits, seen, writes) > 0


def committed_at(
    client: Client, audits: Sequence[Audit], seen: Iterable[Compare], writes: Iterable[RequestOp]
) -> int:
    """Do what `commit_all` does, and return the revision of the change, or 0 if a comparison has failed."""
    step = audited_change(Keys(client.namespace), audits, secrets.token_hex(8), seen, writes)
    revision = step.send(client, COMMIT_TIMEOUT_S)
    if revision:
        _made.set(_made.get() + len(audits))
    return revision


class KeyReused(JobguardError):
    """Another request came with the same key before, so nothing was done."""


@dataclass(frozen=True, slots=True)
class IdempotentRequest:
    """A request that its caller may send again, if the answer was lost, without starting anything twice.

    The caller chooses a `key` for each request, and `about` says what it asks for. For a day, the store
    remembers which runs the first request with that key was about. Without a key, each request is a new one.
    """

    client: Client
    key: str
    about: str

    def runs(self) -> list[str] | None:
        """Return the ids of the runs that this request was about before, or None if it is new."""
        kv = self.client.get(self._store_key()) if self.key else None
        if kv is None:
            return None
        first = decode(kv.value, Asked)
        if first.request != _digest(self.about):
            raise KeyReused(f"the key {self.key} was already used for another request; choose a new one")
        return first.runs

    def remember(self, runs: Iterable[str]) -> tuple[list[Compare], list[RequestOp]]:
        """Return what to compare and to write in the transaction that does what is asked for."""
        if not self.key:
            return [], []
        asked = Asked(request=_digest(self.about), runs=list(runs))
        lease = self.client.grant(REMEMBERED_S).id
        return [compare_absent(self._store_key())], [put_op(self._store_key(), encode(asked), lease)]

    def same_runs(self, find: Callable[[], list[str]]) -> list[str]:
        """Return the runs of the first request with this key. If this is the first, `find` returns them."""
        while (known := self.runs()) is None:
            run_ids = find()
            seen, writes = self.remember(run_ids)
            if not self.key or self.client.txn(seen, writes).succeeded:
                return run_ids
        return known

    def is_first(self) -> bool:
        """Remember this request, and return whether it is the first with its key."""
        seen, writes = self.remember([])
        return not self.key or self.client.txn(seen, writes).succeeded

    def _store_key(self) -> bytes:
        return Keys(self.client.namespace).asked(_digest(self.key))


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
