"""Talk to the store for a worker's lines, in a thread, and bring the answers to Celery's event loop."""

import os
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

from celery.utils.log import get_logger

from jobguard.celery.task.pool.pool_process import HOST
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError
from jobguard.etcd.txn import compare_mod, get_op, keys_read, put_op
from jobguard.runs.call_limits import QueuedCall
from jobguard.runs.call_lines import Round
from jobguard.runs.call_rates import QueueRoom
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.waiting_calls import CallBacklog, WaitingCalls
from jobguard.system.threads import AGAIN_S, BackgroundWork

logger = get_logger(__name__)


class StoreRounds:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._worker = QueuedCall(
            name="",
            host=HOST,
            pid=os.getpid(),
            nonce="",
            since=datetime.now(UTC),
            worker=shared.name,
            has_line=True,
        )
        self._answers: deque[Callable[[], None]] = deque()
        # Before kombu 5.7, `hub.call_soon` does not wake the event loop.
        self._bell, self._ringer = socket.socketpair()
        self._has_failed = False
        self._backlogs: tuple[CallBacklog, ...] = ()
        self._published: tuple[int, tuple[CallBacklog, ...]] = 0, ()
        self._may_be_shown = False
        self._revision = 0
        self._is_publishing = False
        self._thread = BackgroundWork("lines")
        self._thread.start()

    @property
    def shows_calls(self) -> bool:
        return bool(self._backlogs) or self._may_be_shown

    def answer_in(self, hub: Any) -> None:
        hub.add_reader(self._bell.fileno(), self._deliver)

    def send(self, request: Round[Any], then: Callable[[list[QueueRoom] | None], None] | None = None) -> None:
        """Send a request. The event loop calls `then` with the answer, or with None if there is none."""
        self._thread.add(partial(self._send, request, then))

    def publish(self, backlogs: tuple[CallBacklog, ...]) -> None:
        """Show operators which calls wait in this worker."""
        self._backlogs = backlogs
        if not self._is_publishing and self._published != (self._shared.lease.id, backlogs):
            self._is_publishing = True
            self._thread.add(self._publish)

    def _deliver(self) -> None:
        self._bell.recv(4096)
        while self._answers:
            self._answers.popleft()()

    # --- in the thread ---

    def _send(self, request: Round[Any], then: Callable[[list[QueueRoom] | None], None] | None) -> None:
        shared = self._shared
        rooms = None
        try:
            # A stopped body keeps its slot until its process is gone.
            stopped = {nonce for _, nonce, _ in shared.directory.retiring()} if request.deletes else set()
            deletes = tuple(ticket for ticket in request.deletes if ticket.nonce not in stopped)
            step = replace(request, deletes=deletes).transaction(
                shared.keys, self._worker, shared.client.store_time()
            )
            rooms = shared.send(step)
        except JobguardError as error:
            if not self._has_failed:
                logger.warning("jobguard: calls with a limit wait for the store: %s", error)
        finally:
            self._has_failed = rooms is None
            if then:
                self._answers.append(partial(then, rooms))
                with suppress(BlockingIOError):
                    self._ringer.send(b".", socket.MSG_DONTWAIT)

    def _publish(self) -> float | None:
        lease = self._shared.lease.id
        backlogs = self._backlogs
        try:
            if lease and (backlogs or self._may_be_shown) and not self._write(lease, backlogs):
                return 0.0
        except JobguardError as error:
            logger.debug("jobguard: the number of waiting calls is out of date: %s", error)
            return AGAIN_S
        self._published = lease, backlogs
        self._may_be_shown = bool(backlogs)
        self._is_publishing = False
        return None

    def _write(self, lease: int, backlogs: tuple[CallBacklog, ...]) -> bool:
        """Replace the record that was seen last. Returns False if the store has another.

        A write without an answer may arrive much later, and must fail then. So the key stays, also if empty.
        """
        self._may_be_shown = True
        key = self._shared.keys.waiting_calls(lease)
        put = put_op(key, encode(WaitingCalls(backlogs=backlogs)), lease)
        read = get_op(key)
        answer = self._shared.client.txn([compare_mod(key, self._revision)], [put, read], [read])
        stored = keys_read(answer)[-1]
        self._revision = stored.mod_revision if stored else 0
        return answer.succeeded
