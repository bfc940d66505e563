"""Send to the store what pool processes have left in the worker's directory, so that they need not wait.

A transaction is sent until the store answers. Rejected deliveries, which operators see as `refusals`, are
written once a second, all in one transaction. If there is no free file, no lease or no store, such a record
is dropped, because it is also in the log.
"""

import itertools
from pathlib import Path

from celery.utils.log import get_logger

from jobguard.celery.task.pool.shared_files import REJECTED_MAX
from jobguard.celery.worker.left_outcomes import LeftOutcomes
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError, NotPermitted, ServerError
from jobguard.etcd import wire
from jobguard.etcd.txn import put_op
from jobguard.system.threads import LOOK_S

logger = get_logger(__name__)

REJECTED_S = 1.0
# This is the gRPC code of a full store, which may have room again later.
_EXHAUSTED = 8


class WorkerOutbox:
    """Sends what pool processes have left. The background thread calls each method again after the seconds it
    returns.
    """

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._left = LeftOutcomes(shared.client)
        self._of_others: dict[Path, bytes] = {}
        # These are the rejected transactions that the store may accept later.
        self._kept: set[bytes] = set()
        # A new rejected delivery takes the place of the oldest.
        self._slots = (shared.keys.refusal(shared.name, n) for n in itertools.cycle(range(REJECTED_MAX)))

    def send_unsent(self) -> float:
        """Send the transactions that pool processes could not send. Sending one twice does no harm."""
        unsent = self._sendable()
        self._left.keep(unsent.values())
        self._kept &= {*unsent.values(), *self._of_others.values()}
        for nonce, request in unsent.items():
            if self._send(request):
                self._shared.directory.remove_sent(nonce, request)
        if unsent:
            self._left.keep(self._sendable().values())
        return LOOK_S

    def send_left(self) -> None:
        """Send the transactions that other workers on this host have left: see left_outcomes.py."""
        self._of_others = dict(self._left.of_other_workers())
        for path, request in self._of_others.items():
            if self._send(request):
                path.unlink(missing_ok=True)
                logger.info("jobguard: sent an outcome that another worker on this host could not record")

    def _sendable(self) -> dict[str, bytes]:
        directory = self._shared.directory
        unsent = directory.unsent()
        # A stopped body keeps its claim and its key until its process is gone.
        stopped = tuple(nonce for _, nonce, _ in directory.retiring()) if unsent else ()
        return {nonce: request for nonce, request in unsent.items() if not nonce.startswith(stopped)}

    def _send(self, request: bytes) -> bool:
        """Send a transaction. Returns False if the store has rejected it, but may accept it later."""
        step = wire.decode(request, wire.TxnRequest)
        try:
            self._shared.client.txn_until_known(step.compare, step.success, step.failure)
        except ServerError as error:
            # An operator can fix both errors, so the transaction is kept.
            if error.code == _EXHAUSTED or isinstance(error, NotPermitted):
                if request not in self._kept:
                    why = "is full" if error.code == _EXHAUSTED else "refuses this worker's login"
                    logger.error("jobguard: an outcome cannot be recorded while the store %s: %s", why, error)
                self._kept.add(request)
                return False
            logger.error("jobguard: the store permanently rejected an outcome: %s", error)
        return True

    def write_rejected(self) -> float:
        """Write the records of rejected deliveries. The store deletes them with the worker's lease."""
        left = self._shared.directory.take_rejected()
        lease = self._shared.lease.id
        if left and lease:
            writes = [
                put_op(key, rejection, lease) for rejection, key in zip(left, self._slots, strict=False)
            ]
            try:
                self._shared.client.txn(success=writes)
            except JobguardError as error:
                logger.info("jobguard: %d rejected deliveries are only in the log: %s", len(left), error)
        return REJECTED_S
