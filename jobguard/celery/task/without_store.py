"""Run a body without a claim, if the store is unreachable and the job's `no_quorum` policy allows that.

Such a run has no fencing token, so a system that checks tokens rejects its writes. If the message is
delivered twice, the body may run twice. Once the store answers again, the main process records the outcome.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from celery.utils.log import get_logger

from jobguard.body import current
from jobguard.body.checkpoints import last_success
from jobguard.celery.task.body_end import BodyEnd, ClaimStep, ending
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery, notes_of
from jobguard.celery.task.messages.message_fate import NotRun
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import Activity
from jobguard.celery.task.tracing import describe_span
from jobguard.errors import Unavailable
from jobguard.runs.checkpoints import Position

logger = get_logger(__name__)

WITHOUT_STORE = "unguarded, because the store was unreachable"


@dataclass(frozen=True, slots=True)
class _UnstoredProgress:
    """Lets a body that stores checkpoints do its work without them."""

    process: PoolProcess
    delivery: Delivery

    def checkpoint(self, value: object, done: int | None, total: int | None, session: object = None) -> None:
        Position.of(value, done, total)

    def last_checkpoint(self) -> None:
        # A later attempt or retry may have a checkpoint. If we returned None, it would repeat all its work.
        if (self.delivery.header.n, self.delivery.r) != (1, 0):
            raise Unavailable(f"{self.delivery} runs without the store, which has its last checkpoint")

    def last_success(self) -> datetime | None:
        return last_success(self.process.client, self.process.keys, self.delivery.occurrence)


class RunWithoutStore:
    """An attempt that has no claim. It calls the body, and leaves the verdict to the main process."""

    def __init__(self, process: PoolProcess, delivery: Delivery, store_error: str) -> None:
        logger.warning("%s runs unguarded: %s", delivery, store_error)
        self._process = process
        self._delivery = delivery
        self._why = f"{WITHOUT_STORE}: {store_error}"
        self._started = datetime.now(UTC)

    def call(self, body: Callable[[], Any]) -> Any:
        # If the process dies now, the main process knows that the body had begun.
        self._process.report(Activity.UNSTOPPABLE, self._delivery.nonce, 0)
        run = self._delivery.as_run(0, 0, lambda: None, _UnstoredProgress(self._process, self._delivery))
        describe_span(run)
        with current.RUN.set_to(run):
            return body()

    def record(self, end: BodyEnd) -> None:
        """Leave the verdict for the main process to send.

        Some endings have no verdict. The run then continues in another message, which a beat may send.
        """
        process = self._process
        delivery = self._delivery
        ended = ending(end, body := notes_of(delivery.request).body)
        if ended.step is ClaimStep.GIVE_BACK:
            resend.carry_out(delivery, delivery.fate(NotRun.HANDED_BACK))
        elif ended.step is ClaimStep.FINISH:
            more = {
                "pid": process.pid,
                "started": self._started,
                "error": ended.error,
                "ground": ended.ground,
            }
            step = delivery.ending_without_store(
                process.keys, ended.verdict, body.skipped or self._why, **more
            )
            # The name gets a random part, because all runs of a batch have the same nonce.
            process.leave_unsent(f"{delivery.nonce}-unguarded-{secrets.token_hex(4)}", step)
