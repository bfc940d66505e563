"""Take a run through the steps of its life, without a beat or a worker."""

import itertools
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from jobguard.client import Client
from jobguard.runs import beat_transactions, claim_endings, claims
from jobguard.runs.claim_endings import ClaimGone
from jobguard.runs.claims import Claimed, Rejected
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import Record, decode
from jobguard.runs.records.run import Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.transaction_parts import Fence, Seen, Transaction, Written, see

TWO = datetime(2026, 11, 24, 2, tzinfo=UTC)


class World:
    """A namespace with a leading beat and a worker's lease."""

    numbers = itertools.count()

    def __init__(self, client: Client) -> None:
        self.client = client
        self.keys = Keys(f"world {next(self.numbers)}")
        self.lease = client.grant(60).id
        self.client.put(self.keys.child(self.lease, "c1"), b"{}")
        self.fence = self.elect()
        self.occurrence = Occurrence("nightly/digest", TWO)
        self.cursor_mod = 0

    def elect(self) -> Fence:
        key = self.keys.key("elections", "beat", "x")
        self.client.delete(key)
        return Fence(key, self.client.put(key, b"leader").revision)

    def do[T](self, step: Transaction[T]) -> T:
        return step.read(self.client.txn(step.compare, step.success, step.failure))

    def do_twice[T](self, step: Transaction[T]) -> T:
        """Send a step, lose the answer and send it again. The second answer must say the same."""
        first = self.do(step)
        second = self.do(step)
        assert second == first
        return second

    def read[R: Record](self, key: bytes, kind: type[R]) -> R | None:
        kv = self.client.get(key)
        return decode(kv.value, kind) if kv else None

    def exists(self, key: bytes) -> bool:
        return self.client.get(key) is not None

    # --- steps ---

    def plan(self, minute: int = 0, **facts: Any) -> Seen[Open]:
        record = Open(
            n=1, r=0, job=self.occurrence.job, nominal=TWO + timedelta(minutes=minute), task="t", **facts
        )
        cursor = Cursor(nominal=record.nominal, nonce=f"plan {minute}")
        step = beat_transactions.plan(
            self.keys, self.fence, record.job, cursor, self.cursor_mod, [record], []
        )
        outcome = self.do(step)
        assert isinstance(outcome, Written)
        self.cursor_mod = outcome.revision
        return Seen(record, outcome.revision, outcome.revision)

    def attempt(self, nonce: str, n: int = 1, r: int = 0, child: str = "c1") -> Attempt:
        return Attempt(n=n, r=r, host="h1", pid=7, nonce=nonce, since=TWO, child=child)

    def claim(
        self, nonce: str, n: int = 1, r: int = 0, minute: int = 0, child: str = "c1", **how: Any
    ) -> Claimed | Rejected:
        occurrence = Occurrence(self.occurrence.job, TWO + timedelta(minutes=minute))
        attempt = self.attempt(nonce, n, r, child)
        return self.do(claims.claim(self.keys, occurrence, attempt, lease=self.lease, **how))

    def claimed(self, nonce: str, **where: Any) -> Claimed:
        outcome = self.claim(nonce, **where)
        assert isinstance(outcome, Claimed), outcome
        return outcome

    def rejected(self, nonce: str, **where: Any) -> Rejected:
        outcome = self.claim(nonce, **where)
        assert isinstance(outcome, Rejected), outcome
        return outcome

    def done(self, nonce: str = "n1", verdict: Verdict = Verdict.RAN, minute: int = 0) -> Done:
        nominal = TWO + timedelta(minutes=minute)
        return Done(job=self.occurrence.job, nominal=nominal, verdict=verdict, nonce=nonce, finished=TWO)

    def finish(self, claimed: Claimed, nonce: str = "n1", minute: int = 0) -> Written | ClaimGone:
        occurrence = claimed.open.record.occurrence
        return self.do(
            claim_endings.finish(
                self.keys, occurrence, token=claimed.token, done=self.done(nonce, minute=minute)
            )
        )

    def open(self) -> Seen[Open]:
        kv = self.client.get(self.keys.open(self.occurrence))
        assert kv is not None
        return see(kv, Open)


def retry(world: World, claimed: Claimed, nonce: str = "n1", r: int = 0) -> Any:
    attempt = world.attempt(nonce, r=r)
    return claim_endings.retry(
        world.keys,
        claimed.open.record,
        token=claimed.token,
        claimed=attempt,
        ended=msgspec.structs.replace(attempt, outcome="retry", ended=TWO),
        eta=TWO,
        own_call=False,
    )
