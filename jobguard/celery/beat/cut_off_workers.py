"""Ask a worker whose lease has expired whether it is dead, or only cut off from the store.

A body that no rerun can follow may outlive its lease: see worker/spared_bodies.py. If its worker answers
through the broker, this beat does in the store what the worker cannot. It holds the claim for another TTL, so
the job's `overlap` policy still applies, or it records how the body has ended.

Invariant: an attempt is given up only after its worker has been asked in vain for `Active.spared_s`. By then,
a worker that remote control does not reach has stopped the body.
"""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from threading import Thread

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import PATIENCE_S, ask
from jobguard.celery.worker.spared_bodies import SPARED
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd import wire
from jobguard.etcd.txn import compare_absent, delete_op
from jobguard.runs import claim_endings
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Active
from jobguard.runs.transaction_parts import Fence

logger = get_logger("jobguard.beat")

_SILENCE_MAX_S = 2 * PATIENCE_S  # for one question, because this beat itself may have been frozen
_IF_UNASKED = 0.1  # how much the time counts in which the broker took no question; every run needs a verdict


@dataclass(slots=True)
class _Question:
    claim: Active
    run: Occurrence | None  # None if an operator has released it, so its body is to stop
    since: float  # when the silence was last counted
    silent_s: float = 0.0


class CutOffWorkers:
    """Asks in a thread, so that planning never waits for the broker."""

    def __init__(self, app: Celery, client: Client, keys: Keys, fence: Fence) -> None:
        self._app, self._client, self._keys, self._fence = app, client, keys, fence
        self._asked: dict[str, _Question] = {}  # by nonce, in the last round
        self._wanted: dict[str, _Question] = {}  # in this round
        self._thread: Thread | None = None

    def may_still_run(self, run: Occurrence | None, claim: Active) -> bool:
        """Return whether the body of a lapsed attempt may be running. If so, `ask` asks its worker."""
        question = self._asked.get(claim.nonce) or _Question(claim, run, time.monotonic())
        question.run, self._wanted[claim.nonce] = run, question
        return question.silent_s < claim.spared_s

    def ask(self, stops: Iterable[wire.KeyValue]) -> None:
        """End a round. `stops` are the keys of released attempts."""
        for claim in readable(stops, Active):
            if not self.may_still_run(None, claim):
                self._client.txn(success=(delete_op(self._keys.stop(claim.nonce)),))
        self._asked, self._wanted = self._wanted, {}
        if self._asked and not (self._thread and self._thread.is_alive()):
            questions = list(self._asked.values())
            self._thread = Thread(target=self._ask, args=(questions,), name="jobguard-cut-off", daemon=True)
            self._thread.start()

    def _ask(self, questions: list[_Question]) -> None:
        workers, weight = sorted({each.claim.worker for each in questions}), 1.0
        nonces = [each.claim.nonce for each in questions]
        stop = [each.claim.nonce for each in questions if each.run is None]
        try:
            answers = ask(self._app, SPARED, workers, nonces=nonces, stop=stop)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.info("jobguard: cannot ask %s whether its tasks still run: %s", ", ".join(workers), error)
            answers, weight = {}, _IF_UNASKED
        now = time.monotonic()
        for each in questions:
            told = answers.get(each.claim.worker, {}).get(each.claim.nonce)
            silent_s = each.silent_s + weight * min(now - each.since, _SILENCE_MAX_S)
            each.since, each.silent_s = now, 0.0 if told == "" and each.run else silent_s
            if told is not None and each.run:
                try:
                    self._stand_in(each.run, each.claim, told)
                except (JobguardError, ValueError) as error:
                    logger.warning("jobguard: cannot record the answer of %s: %s", each.claim.worker, error)

    def _stand_in(self, run: Occurrence, claim: Active, ending: str) -> None:
        client, keys = self._client, self._keys
        if ending:
            step = wire.decode(ending.encode(), wire.TxnRequest)
            if any(keys.occurrence(key) != run for key in _keys_written(step)):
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
