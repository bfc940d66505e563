"""Ask a worker whose lease has expired whether it is dead, or only cut off from the store.

If the worker answers, this beat writes to the store in its place. It holds the claim for another TTL, so that
the job's `overlap` policy still applies, or it records how the body has ended.

Invariant: an attempt is given up only if its worker has been silent for `Active.spared_s`. A body that may be
rerun needs this beat's promise, and is also given up if it has had none for that long. See
worker/leases/spared_time.py.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import SPARED, WORKER_ANSWER_S, Question, Reply
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.probe import Probe
from jobguard.errors import JobguardError
from jobguard.etcd import wire
from jobguard.etcd.txn import compare_absent, delete_op
from jobguard.runs import claim_endings, lock_leases
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Active
from jobguard.system.clock import boottime

logger = get_logger("jobguard.beat")

# One question adds at most this much silence, because this beat itself may have been frozen.
_SILENCE_MAX_S = 2 * WORKER_ANSWER_S
# While the broker takes no question, silence counts at this rate. It must count, because every run needs a
# verdict in the end.
_IF_UNASKED = 0.1


@dataclass(frozen=True, slots=True)
class _Lapsed:
    """An attempt whose lease has expired. Its worker had been silent for `silent_s` at the time `since`.

    `run` is None if an operator has released the attempt, so that its body is to stop.
    """

    claim: Active
    run: Occurrence | None
    since: float
    silent_s: float = 0.0


class CutOffWorkers:
    """Counts how long the worker of each lapsed attempt has been silent. The loop never waits for it."""

    def __init__(self, app: Celery, store: LeaderStore, quiet_s: Callable[[], float]) -> None:
        self._question = Question(app, SPARED)
        self._client = store.client
        self._keys = store.keys
        self._fence = store.fence
        self._quiet_s = quiet_s
        self._probe = Probe[tuple[_Lapsed, ...]]("cut-off")
        # These are the attempts of the last round and of this round, by nonce.
        self._asked: dict[str, _Lapsed] = {}
        self._wanted: dict[str, _Lapsed] = {}

    def keep_asking(self, run: Occurrence | None, claim: Active, *, has_rerun: bool = False) -> bool:
        """List a lapsed attempt for the next round of questions. Return False once it may be given up."""
        # This beat has long been in the election without a promise. So the worker knew of it when it lost the
        # store, and has stopped a body that may be rerun.
        if has_rerun and self._quiet_s() > 2 * claim.spared_s and claim.nonce not in self._asked:
            return False
        known = self._asked.get(claim.nonce) or _Lapsed(claim, run, time.monotonic())
        self._wanted[claim.nonce] = replace(known, run=run)
        # A worker whose body still runs on the promises of other beats answers at once, so wait only briefly.
        if has_rerun:
            return self._quiet_s() < claim.spared_s or known.silent_s < claim.spared_s / 5
        return known.silent_s < claim.spared_s

    def ask(self, stops: Iterable[wire.KeyValue]) -> None:
        """End a round. `stops` are the keys of released attempts."""
        for claim in readable(stops, Active):
            if not self.keep_asking(None, claim):
                self._client.txn(success=(delete_op(self._keys.stop(claim.nonce)),))
        self._asked = self._wanted
        self._wanted = {}
        if self._probe.is_open():
            return
        for answer in self._probe.take() or ():
            if known := self._asked.get(answer.claim.nonce):
                self._asked[answer.claim.nonce] = replace(answer, run=known.run)
        if self._asked:
            self._probe.ask(partial(self._ask, tuple(self._asked.values())))

    def free_locks(self, records: Collection[wire.KeyValue]) -> None:
        """Revoke the lock leases of workers whose own leases have expired: see runs/lock_leases.py."""
        for record in lock_leases.abandoned(records, beat_name(), self._quiet_s()):
            if lock_leases.give_up(self._fence, record).send(self._client):
                self._client.revoke(record.lease)

    def _ask(self, lapsed: tuple[_Lapsed, ...]) -> tuple[_Lapsed, ...]:
        workers = sorted({attempt.claim.worker for attempt in lapsed})
        weight = 1.0
        nonces = [attempt.claim.nonce for attempt in lapsed]
        stop = [attempt.claim.nonce for attempt in lapsed if attempt.run is None]
        try:
            replies = self._question.ask(workers, nonces=nonces, stop=stop)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.info("jobguard: cannot ask %s whether its tasks still run: %s", ", ".join(workers), error)
            replies = {}
            weight = _IF_UNASKED
        now = time.monotonic()
        counted = []
        for asked_about in lapsed:
            answer = _answer_about(asked_about.claim, replies)
            silent_s = asked_about.silent_s + weight * min(now - asked_about.since, _SILENCE_MAX_S)
            counted.append(
                replace(
                    asked_about, since=now, silent_s=0.0 if answer == "" and asked_about.run else silent_s
                )
            )
            if answer is not None and asked_about.run:
                try:
                    self._stand_in(asked_about.run, asked_about.claim, answer)
                except (JobguardError, ValueError) as error:
                    logger.warning(
                        "jobguard: cannot record the answer of %s: %s", asked_about.claim.worker, error
                    )
        return tuple(counted)

    def _stand_in(self, run: Occurrence, claim: Active, ending: str) -> None:
        client = self._client
        keys = self._keys
        if ending:
            step = wire.decode(ending.encode(), wire.TxnRequest)
            # A claim that is given back also gives up the key of its pool process.
            of_runs = (key for key in _keys_written(step) if not key.startswith(keys.prefix("children")))
            if any(keys.occurrence(key) != run for key in of_runs):
                # Write nothing else, or anyone who can use the broker could write to the store.
                raise ValueError("it concerns another run")
            client.txn_until_known(step.compare, step.success, step.failure)
            return
        unclaimed = compare_absent(keys.active(run))
        lease = client.grant(claim.spared_s).id
        if claim_endings.regain(keys, run, claim, lease, self._fence.holds(), unclaimed).send(client):
            text = "jobguard: %s cannot reach the store, but is still running %s of %s"
            logger.warning(text, claim.worker, run.job, run.stamp)


def _answer_about(claim: Active, replies: dict[str, Reply]) -> str | None:
    """Return how the claim's body has ended, "" if it still runs, or None if its worker has not said."""
    reply = replies.get(claim.worker)
    # An older reply is about an earlier lapse, for which this beat has held the claim already.
    if reply is None or boottime() - reply.asked_at >= claim.spared_s:
        return None
    answer: str | None = reply.answer.get(claim.nonce)
    return answer


def _keys_written(step: wire.TxnRequest) -> Iterator[bytes]:
    for op in (*step.success, *step.failure):
        if op.request_put:
            yield op.request_put.key
        if op.request_delete_range:
            yield b"" if op.request_delete_range.range_end else op.request_delete_range.key
        if op.request_txn:
            yield from _keys_written(op.request_txn)
