"""Let a caller send a request again, if its answer was lost, without starting anything twice.

The caller chooses a key for each request. For a day, the store remembers which runs the first request with
that key was about, and the same request with the same key means these runs.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import sha256

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_absent, put_op
from jobguard.etcd.wire import Compare, RequestOp
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import Asked

REMEMBERED_S = 24 * 3600


class KeyReused(JobguardError):
    """Another request came with the same key before, so nothing was done."""


@dataclass(frozen=True, slots=True)
class Once:
    """One request. `about` says what is asked for. Without a `key`, each request is a new one."""

    client: Client
    key: str
    about: str

    def runs(self) -> list[str] | None:
        """Return the ids of the runs that this request was about before, or None if it is new."""
        kv = self.client.get(self._place()) if self.key else None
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
        return [compare_absent(self._place())], [put_op(self._place(), encode(asked), lease)]

    def same_runs(self, find: Callable[[], list[str]]) -> list[str]:
        """Return the runs of the first request with this key. If this is the first, `find` returns them."""
        while (known := self.runs()) is None:
            found = find()
            seen, writes = self.remember(found)
            if not self.key or self.client.txn(seen, writes).succeeded:
                return found
        return known

    def is_first(self) -> bool:
        """Remember this request, and return whether it is the first with its key."""
        seen, writes = self.remember([])
        return not self.key or self.client.txn(seen, writes).succeeded

    def _place(self) -> bytes:
        return Keys(self.client.namespace).asked(_digest(self.key))


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
