"""Ask a worker whose lease has expired whether it is dead, or only cut off from the store.

If it answers, this beat does in the store what the worker cannot. It holds the claim for another TTL, so the
job's `overlap` policy still applies, or it records how the body has ended.

Invariant: an attempt is given up only after its worker has not answered for `Active.spared_s`, or after its
body has needed this beat's promise, and has not had it for so long. See worker/spared_time.py.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import SPARED, WORKER_ANSWER_S, ask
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

logger = get_logger("jobguard.beat")

_SILENCE_MAX_S = 2 * WORKER_ANSWER_S  # for one question, because this beat itself may have been frozen
_IF_UNASKED = 0.1  # how much the time counts in which the broker took no question; every run needs a verdict


@dataclass(frozen=True, slots=True)
class _Lapsed:
    claim: Active
    run: Occurrence | None  # None if an operator has released it, so its body is to stop
    since: float  # when the silence was last counted
    silent_s: float = 0.0


class CutOffWorkers:
    """Counts how long the worker of each lapsed attempt has been silent. The loop never waits for it."""

    def __init__(self, app: Celery, store: LeaderStore, quiet_s: Callable[[], float]) -> None:
        self._app, self._client, self._keys, self._fence = app, store.client, store.keys, store.fence
        self._quiet_s, self._probe = quiet_s, Probe[tuple[_Lapsed, ...]]("cut-off")
        self._asked: dict[str, _Lapsed] = {}  # by nonce, in the last round
        self._wanted: dict[str, _Lapsed] = {}  # in this round

    def keep_asking(self, run: Occurrence | None, claim: Active, *, has_rerun: bool = False) -> bool:
        """Have `ask` ask about a lapsed attempt. Return False once it may be given up."""
        # The worker knew of this beat when it lost the store, so a body with a rerun has stopped in time.
        if has_rerun and self._quiet_s() > 2 * claim.spared_s and claim.nonce not in self._asked:
            return False
        known = self._asked.get(claim.nonce) or _Lapsed(claim, run, time.monotonic())
        self._wanted[claim.nonce] = replace(known, run=run)
        if has_rerun:  # a worker that lives on the promises of other beats answers at once
            return self._quiet_s() < claim.spared_s or known.silent_s < claim.spared_s / 5
        return known.silent_s < claim.spared_s

    def ask(self, stops: Iterable[wire.KeyValue]) -> None:
        """End a round. `stops` are the keys of released attempts."""
        for claim in readable(stops, Active):
            if not self.keep_asking(None, claim):
                self._client.txn(success=(delete_op(self._keys.stop(claim.nonce)),))
        self._asked, self._wanted = self._wanted, {}
        if self._probe.is_open():
            return
        for each in self._probe.take() or ():
            if known := self._asked.get(each.claim.nonce):
                self._asked[each.claim.nonce] = replace(each, run=known.run)
        if self._asked:
            self._probe.ask(partial(self._ask, tuple(self._asked.values())))

    def free_locks(self, records: Collection[wire.KeyValue]) -> None:
        """Revoke the lock leases of workers whose own leases have expired: see runs/lock_leases.py."""
        for record in lock_leases.abandoned(records, beat_name(), self._quiet_s()):
            if lock_leases.give_up(self._fence, record).send(self._client):
                self._client.revoke(record.lease)

    def _ask(self, lapsed: tuple[_Lapsed, ...]) -> tuple[_Lapsed, ...]:
        workers, weight = sorted({each.claim.worker for each in lapsed}), 1.0
        nonces = [each.claim.nonce for each in lapsed]
        stop = [each.claim.nonce for each in lapsed if each.run is None]
        try:
            answers = ask(self._app, SPARED, workers, nonces=nonces, stop=stop)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.info("jobguard: cannot ask %s whether its tasks still run: %s", ", ".join(workers), error)
            answers, weight = {}, _IF_UNASKED
        now, counted = time.monotonic(), []
        for each in lapsed:
            answer = answers.get(each.claim.worker, {}).get(each.claim.nonce)
            silent_s = each.silent_s + weight * min(now - each.since, _SILENCE_MAX_S)
            counted.append(replace(each, since=now, silent_s=0.0 if answer == "" and each.run else silent_s))
            if answer is not None and each.run:
                try:
                    self._stand_in(each.run, each.claim, answer)
                except (JobguardError, ValueError) as error:
                    logger.warning("jobguard: cannot record the answer of %s: %s", each.claim.worker, error)
        return tuple(counted)

    def _stand_in(self, run: Occurrence, claim: Active, ending: str) -> None:
        client, keys = self._client, self._keys
        if ending:
            step = wire.decode(ending.encode(), wire.TxnRequest)
            # A claim that is given back also gives up the key of its pool process.
            of_runs = (key for key in _keys_written(step) if not key.startswith(keys.prefix("children")))
            if any(keys.occurrence(key) != run for key in of_runs):
                raise ValueError("it concerns another run")  # the broker must not be a way into the store
            client.txn_until_known(step.compare, step.success, step.failure)
            return
        unclaimed, lease = compare_absent(keys.active(run)), client.grant(claim.spared_s).id
        if claim_endings.regain(keys, run, claim, lease, self._fence.holds(), unclaimed).send(client):
            text = "jobguard: %s cannot reach the store, but is still running %s of %s"
            logger.warning(text, claim.worker, run.job, run.stamp)


def _keys_written(step: wire.TxnRequest) -> Iterator[bytes]:
    for op in (*step.success, *step.failure):
        if op.request_put:
            yield op.request_put.key
        if op.request_delete_range:
            yield b"" if op.request_delete_range.range_end else op.request_delete_range.key
        if op.request_txn:
            yield from _keys_written(op.request_txn)
