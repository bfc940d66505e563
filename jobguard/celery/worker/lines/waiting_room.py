"""Keep the calls that wait for a `limit` in the worker's main process, until their turn has come.

The rules are in runs/call_lines.py. This module carries them out between Celery's consumer and its pool. It
does so only for the prefork pool on Redis. Elsewhere a call goes straight to the pool, whose process sends it
again with a countdown if the limit is full.

If the connection to the broker fails, or the worker shuts down, all waiting calls go back to their queues.
So do the calls of a queue that it no longer consumes.

Invariant: all of this runs in Celery's event loop, or after its end. Only `StoreRounds` talks to the store.
"""

import itertools
import math
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any

from celery.utils.log import get_logger
from celery.worker import state as worker_state

from jobguard.celery.ask_workers import priority_number
from jobguard.celery.compat import pool_result
from jobguard.celery.task.messages.delivery import TICKET, CallTicket
from jobguard.celery.task.options.call_limit_option import CallLimitOption
from jobguard.celery.worker.lines.held_messages import HeldMessage, HeldMessages
from jobguard.celery.worker.lines.store_rounds import StoreRounds
from jobguard.celery.worker.shared import Shared
from jobguard.runs.call_lines import Lines, Round, Ticket, WaitingCall
from jobguard.runs.call_rates import QueueRoom
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.waiting_calls import CallBacklog, added_up
from jobguard.system.clock import boottime

logger = get_logger(__name__)

_TICK_S = 0.5
_SWEEP_S = 5.0
# A worker that has just started has no lease yet, which is no outage.
_OUTAGE_AFTER_S = 5.0
# A call that has waited for less is not shown to operators.
_SHOWN_AFTER_S = 1.0
# A scheduled run goes to the pool this long before its deadline, to get a verdict that names the limit.
_BEFORE_DEADLINE_S = 1.5
_REQUEUED_PER_TICK = 500
# If no other worker takes these calls, this one fetches them again. That must cost little.
_SHARED_PER_TICK = 100
# PostgreSQL refuses a much longer key, and with it the whole request for many lines.
_KEY_BYTES_MAX = 1500


class WaitingRoom:
    """`_waiting` has the calls in the lines, and `_leaving` the messages that must go back to the broker.

    `_by_id` finds a waiting call by its task id and retry. `_in_pool` has the request of each ticket that is
    in use, and since when. `_queues` are those that the worker consumed at the last tick.
    """

    def __init__(self, shared: Shared, worker: Any) -> None:
        self._shared = shared
        self._worker = worker
        self._to_pool: Callable[[Any], None] = worker.consumer.on_task_request
        self._lines = Lines[HeldMessage](shared.keys, partial(secrets.token_hex, 16))
        shared.tickets = self._lines.nonces
        self._messages = HeldMessages(None)
        self._hub: Any = None
        self._errors: tuple[type[Exception], ...] = ()
        self._waiting: dict[WaitingCall[HeldMessage], None] = {}
        self._by_id: dict[tuple[str, int], WaitingCall[HeldMessage]] = {}
        self._queues: set[str] = set()
        self._deadlines: dict[WaitingCall[HeldMessage], float] = {}
        self._leaving: dict[HeldMessage, None] = {}
        self._in_pool: dict[Ticket[HeldMessage], tuple[Any, float]] = {}
        self._is_used = False
        self._is_asking = False
        self._unanswered_since = math.inf
        self._is_advancing = False
        self._timer: Any = None
        self._wakes_at = math.inf
        self._ticked_at = 0.0
        self._swept_at = 0.0

    @cached_property
    def _store(self) -> StoreRounds:
        return StoreRounds(self._shared)

    @property
    def _size(self) -> int:
        # A pool that scales itself grows only if it gets more tasks than it has processes.
        return max(self._worker.pool.num_processes, getattr(self._worker, "max_concurrency", None) or 1)

    # --- Celery's side ---

    def open(self, hub: Any) -> None:
        """Begin to take calls, if the worker's new connection to the broker can hold them."""
        consumer = self._worker.consumer
        channel = consumer.task_consumer.channel
        if consumer.connection.transport.driver_type != "redis" or not getattr(
            channel, "ack_emulation", False
        ):
            return
        self._messages.use(channel)
        self._errors = (*consumer.connection_errors, *consumer.channel_errors)
        self._hub = hub
        if self._is_used:
            self._store.answer_in(hub)
            self._advance()

    def receive(self, request: Any) -> None:
        """Take a request that Celery would give to the pool now."""
        call = self._hold(request) if self._hub else None
        if call is None:
            self._to_pool(request)
            return
        if not self._is_used:
            self._is_used = True
            self._store.answer_in(self._hub)
        request.waits_in_line = True
        worker_state.reserved_requests.discard(request)
        self._waiting[call] = None
        if not call.is_run:
            self._by_id[_id_and_retry(request)] = call
        header = read_header(request.request_dict.get(HEADER)) if call.is_run else None
        if header and header.deadline and not request.request_dict.get("retries"):
            self._deadlines[call] = header.deadline
        self._lines.add(call)
        self._advance()

    def close(self) -> None:
        """Give up all tickets, because the event loop ends. Their slots must not stay idle meanwhile."""
        self._hub = None
        self._set_timer(math.inf)
        if not self._is_used:
            return
        self._empty_lines()
        for ticket, (request, _) in self._in_pool.items():
            if pool_result(request) is None:
                self._take_ticket_back(ticket, request)
            self._lines.forget(ticket)
        self._in_pool.clear()
        self._delete_garbage()
        self._store.publish(())

    @property
    def has_messages(self) -> bool:
        return bool(self._leaving)

    def hand_back(self) -> None:
        """Requeue the waiting calls at a shutdown, the oldest first."""
        with self._talking_to_broker():
            self._requeue(len(self._leaving))
        if self._leaving:
            logger.warning("jobguard: %d calls return after the visibility timeout", len(self._leaving))

    def _hold(self, request: Any) -> WaitingCall[HeldMessage] | None:
        option: CallLimitOption | None = getattr(request.task, "_jobguard_option", None)
        # Celery has already admitted the call to its `rate_limit`, so calls from a line would exceed that.
        if option is None or not option.postpones or request.task.rate_limit:
            return None
        try:
            name = option.name(request.args, request.kwargs)
        except TypeError:
            # The pool process gets the same error, and reports it as the call's result.
            return None
        if len(self._shared.keys.turns(name)) > _KEY_BYTES_MAX:
            return None
        with self._talking_to_broker():
            if held := self._messages.hold(request):
                priority = priority_number(request.delivery_info.get("priority"))
                is_run = HEADER in request.request_dict
                return WaitingCall(held, name, option.limit, time.monotonic(), priority, is_run)
        return None

    # --- moving the lines ---

    def _advance(self) -> None:
        # Celery ends a revoked call while we give it to the pool.
        if self._is_advancing or self._hub is None:
            return
        self._is_advancing = True
        try:
            if time.monotonic() >= self._ticked_at + _TICK_S:
                self._tick()
            while start := self._lines.next_start(time.monotonic(), self._size):
                self._start(*start)
            self._ask_store()
            self._fetch_more()
        finally:
            self._is_advancing = False
            self._plan_waking()

    def _fetch_more(self) -> None:
        """Let the broker send more while a pool process is idle, because of a limit or a store outage.

        Calls that wait only for this worker's pool stay counted, or it would take the other workers' share.
        """
        if not self._waiting or len(worker_state.reserved_requests) >= self._size:
            return
        self._unanswered_since = min(self._unanswered_since, time.monotonic())
        if self._lines.is_blocked or time.monotonic() > self._unanswered_since + _OUTAGE_AFTER_S:
            self._messages.make_room()

    def _ask_store(self) -> None:
        if self._is_asking:
            return
        if request := self._lines.next_round(time.monotonic(), self._shared.lease.id, self._size):
            self._is_asking = True
            self._store.send(request, partial(self._learn, request))

    def _learn(self, sent: Round[HeldMessage], rooms: Sequence[QueueRoom] | None) -> None:
        self._is_asking = False
        if rooms is not None:
            self._unanswered_since = math.inf
        self._lines.learn(sent, rooms, time.monotonic())
        # Let the pool drop second deliveries now. In their turn, the original would be gone from the queue.
        in_store = dict.fromkeys(key for room in rooms or () for key in room.calls)
        self._start_without_ticket([self._by_id[key] for key in in_store if key in self._by_id])
        self._advance()

    def _plan_waking(self) -> None:
        # An idle worker's lines do not tick. The last tick has to come after the last call has left.
        if (
            self._waiting
            or self._leaving
            or self._in_pool
            or self._lines.has_garbage
            or self._store.shows_calls
        ):
            can_ask = self._shared.lease.id and not self._is_asking
            at = min(self._ticked_at + _TICK_S, self._lines.next_round_at() if can_ask else math.inf)
            if at < self._wakes_at:
                self._set_timer(at)

    def _set_timer(self, at: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._wakes_at = at
        self._timer = (
            self._hub.call_later(max(at - time.monotonic(), 0.001), self._wake) if at < math.inf else None
        )

    def _wake(self) -> None:
        self._wakes_at = math.inf
        self._advance()

    def _start(self, call: WaitingCall[HeldMessage], ticket: Ticket[HeldMessage]) -> None:
        request = call.message.request
        if not self._leaves_for_pool(call):
            self._lines.ended(ticket, time.monotonic(), self._size, has_returned=False)
            return
        self._in_pool[ticket] = request, time.monotonic()
        request.request_dict[TICKET] = CallTicket(ticket.nonce, ticket.place, ticket.passes_on)
        request.on_end = partial(self._ended, ticket)
        self._give_to_pool(request)

    def _start_without_ticket(self, calls: Sequence[WaitingCall[HeldMessage]]) -> None:
        self._lines.remove(calls)
        for call in calls:
            if call in self._waiting and self._leaves_for_pool(call):
                self._give_to_pool(call.message.request)

    def _leaves_for_pool(self, call: WaitingCall[HeldMessage]) -> bool:
        """Return a call that has left its line to Celery. False if it must not start in this worker."""
        held = call.message
        with self._talking_to_broker():
            if not self._messages.renew([held]):
                self._forget(call)
                return False
            self._stop_waiting(call)
            self._messages.give_to_celery(held)
            worker_state.task_reserved(held.request)
            held.request.waits_in_line = False
            return True
        return False

    def _give_to_pool(self, request: Any) -> None:
        # Celery scales its pool when a message arrives, and the calls in the lines do not count then.
        if scaler := getattr(self._worker, "autoscaler", None):
            scaler.maybe_scale()
        self._to_pool(request)

    def _ended(self, ticket: Ticket[HeldMessage], has_returned: bool) -> None:
        self._in_pool.pop(ticket, None)
        self._lines.ended(ticket, time.monotonic(), self._size, has_returned=has_returned)
        if self._hub is None:
            self._delete_garbage()
        self._advance()

    def _delete_garbage(self) -> None:
        while tickets := self._lines.take_garbage():
            self._store.send(Round(tickets))

    # --- twice a second ---

    def _tick(self) -> None:
        now = self._ticked_at = time.monotonic()
        self._shared.tickets_checked_at = now
        for ticket, (request, since) in list(self._in_pool.items()):
            # Its process has died, and the reaper frees the slot when that is safe.
            if request not in worker_state.reserved_requests:
                del self._in_pool[ticket]
                self._lines.forget(ticket)
            elif now > since + ticket.unused_max_s and pool_result(request) is None:
                self._take_ticket_back(ticket, request)
        self._start_late_runs()
        self._leave_cancelled_queues()
        self._share_backlog()
        self._hand_on_without_store(now)
        with self._talking_to_broker():
            self._requeue(_REQUEUED_PER_TICK)
            if now >= self._swept_at + min(_SWEEP_S, self._messages.renew_after_s):
                self._swept_at = now
                self._drop_revoked()
                self._renew_stamps()
        self._store.publish(tuple(added_up(self._backlogs(now))))

    def _take_ticket_back(self, ticket: Ticket[HeldMessage], request: Any) -> None:
        """Free the slot of a call that waits for a pool process. The call will ask for a slot itself."""
        if request.request_dict.pop(TICKET, None):
            self._lines.give_up(ticket)

    def _start_late_runs(self) -> None:
        soon = time.time() + (self._shared.clock_offset or 0.0) + _BEFORE_DEADLINE_S
        # A run that has just arrived gets the time to ask for its slot.
        arrived_by = time.monotonic() - _TICK_S
        late = [
            call for call, deadline in self._deadlines.items() if deadline < soon and call.since < arrived_by
        ]
        self._start_without_ticket(late)

    def _leave_cancelled_queues(self) -> None:
        consumed = {queue.name for queue in self._worker.consumer.task_consumer.queues}
        if cancelled := self._queues - consumed:
            self._send_back([call for call in self._waiting if call.message.queue in cancelled])
        self._queues = consumed

    def _share_backlog(self) -> None:
        """Leave some calls to other workers, if this one has fetched too many to keep their slots busy."""
        if names := self._lines.take_underused(self._size):
            calls = (call for call in self._waiting if call.name in names and not call.is_run)
            surplus = [call for call in calls if self._messages.is_beyond_prefetch(call.message)]
            self._send_back(surplus[len(surplus) // 2 :][-_SHARED_PER_TICK:])

    def _hand_on_without_store(self, now: float) -> None:
        """Give other workers a try after a long outage, because perhaps only this one is cut off."""
        patience_s = self._shared.settings.claim_timeout
        if boottime() > self._shared.lease.answer_due_at + patience_s:
            # The pool process hands a run on, as it does with any run that it cannot claim.
            self._start_without_ticket([call for call in self._waiting if call.is_run])
            overdue = itertools.takewhile(lambda call: call.since < now - patience_s, self._waiting)
            self._send_back(list(itertools.islice(overdue, _SHARED_PER_TICK)))

    def _drop_revoked(self) -> None:
        """Let Celery end the calls that have expired or were revoked. It forgets a revoke after hours."""
        revoked = [call for call in self._waiting if call.message.request.revoked()]
        self._lines.remove(revoked)
        for call in revoked:
            self._forget(call)

    def _renew_stamps(self) -> None:
        before = time.time() - self._messages.renew_after_s
        due = [call for call in self._waiting if (call.message.stamp or 0.0) < before]
        ours = set(self._messages.renew([call.message for call in due]))
        gone = [call for call in due if call.message not in ours]
        self._lines.remove(gone)
        for call in gone:
            self._forget(call)

    def _backlogs(self, now: float) -> Iterator[CallBacklog]:
        epoch = time.time() - now
        for name, calls, since in self._lines.backlog():
            if since < now - _SHOWN_AFTER_S:
                yield CallBacklog(
                    name=name, calls=calls, since=datetime.fromtimestamp(round(epoch + since), UTC)
                )

    # --- messages that leave ---

    @contextmanager
    def _talking_to_broker(self) -> Iterator[None]:
        """End the block at an error of the broker, and let all waiting calls go back to their queues."""
        try:
            yield
        except self._errors as error:
            if self._waiting or not self._leaving:
                logger.warning("jobguard: calls with a limit go back to the broker, which fails: %r", error)
            self._empty_lines()

    def _empty_lines(self) -> None:
        self._send_back(list(self._waiting))

    def _send_back(self, calls: Sequence[WaitingCall[HeldMessage]]) -> None:
        self._lines.remove(calls)
        for call in calls:
            self._stop_waiting(call)
            self._leaving[call.message] = None

    def _requeue(self, most: int) -> None:
        for held in list(itertools.islice(self._leaving, most)):
            self._messages.requeue(held)
            del self._leaving[held]
            _end(held.request)

    def _stop_waiting(self, call: WaitingCall[HeldMessage]) -> None:
        del self._waiting[call]
        self._deadlines.pop(call, None)
        if self._by_id.get(key := _id_and_retry(call.message.request)) is call:
            del self._by_id[key]

    def _forget(self, call: WaitingCall[HeldMessage]) -> None:
        logger.info("%s no longer waits in this worker", call.message.request)
        self._stop_waiting(call)
        self._messages.forget(call.message)
        _end(call.message.request)


def _id_and_retry(request: Any) -> tuple[str, int]:
    return request.id, int(request.request_dict.get("retries") or 0)


def _end(request: Any) -> None:
    """Make Celery forget a request whose message this worker no longer has."""
    request.waits_in_line = False
    request.acknowledged = True
    # A later delivery of the same call may be here already.
    if worker_state.requests.get(request.id) is request:
        worker_state.task_ready(request)
