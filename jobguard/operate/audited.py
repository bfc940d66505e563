"""Write an operator's change and its audit entry in one transaction."""

import secrets
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from jobguard.client import Client
from jobguard.etcd.wire import Compare, RequestOp
from jobguard.runs.audited_change import audited_change
from jobguard.runs.keys import Keys
from jobguard.runs.records.operator import Audit

PATIENCE_S = 5.0
"""How long a change is sent again until its outcome is known. A person waits for it."""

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
        # A user's id or a missing reason would make the records unreadable that name this actor.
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
    step = audited_change(Keys(client.namespace), audits, secrets.token_hex(8), seen, writes)
    made = step.send(client, PATIENCE_S) > 0
    if made:
        _made.set(_made.get() + len(audits))
    return made
