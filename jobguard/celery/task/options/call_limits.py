"""Run the body of a task with a `jobguard` option, such as `lock`, while the call holds the task's key.

The key is an entry in the store on the worker's lease. The worker's main process renews the lease, stops a
body whose key is gone from the store, and frees the key of a pool process that died. A subtask with the
window "run" is spared: it outlives the lease, and its entry is written again. Other calls are spared if their
entry is on the worker's lock lease: see runs/lock_leases.py.

If a call cannot have the key, one of these follows:

    another delivery of this call has the key, or waits for it     Ignore: the result belongs to that delivery
    an earlier retry of this call still has the key                wait until it has given the key up
    this call has completed, and its result is not stored          return the result that was kept
    a subtask of another period has the `lock`, as in a backfill   send this call again, to run later
    the `limit` is full, and has neither `wait` nor `on_skip`      send this call again, to run later
    another call has the key, or completed in the `once` window    skip this call

A call that has waited in the main process brings a ticket, which becomes its entry: see runs/call_lines.py.

A skipped call returns None, because `Ignore` would leave chords and callers waiting. If the store does not
answer, a call is sent again, and starts later.

Invariant: a body that lost its key never counts as completed, except as `_counts_late` says.
"""

import math
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from celery.exceptions import Ignore, Reject
from celery.utils.log import get_logger

from jobguard.body import current
from jobguard.celery.compat import Context, Task
from jobguard.celery.task import body_end, subtasks
from jobguard.celery.task.body_end import BodyEnd, ClaimStep, How, ending
from jobguard.celery.task.messages import saved_results
from jobguard.celery.task.messages.delivery import Dropped, notes_of, ticket_of
from jobguard.celery.task.messages.message_fate import LATER_S
from jobguard.celery.task.options import rate
from jobguard.celery.task.options.call_limit_option import CallLimitOption
from jobguard.celery.task.options.postponing import POSTPONED, has_met_outage, postpone
from jobguard.celery.task.pool.pool_process import HOST, PoolProcess
from jobguard.celery.task.pool.shared_files import NOT_SPARED, Activity, Rival, Sparing, WorkerLease
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.time_limit import time_limit_s
from jobguard.errors import (
    JobguardError,
    LeaseNotFound,
    LockLost,
    OutcomeUnknown,
    ServerError,
    Skipped,
    Unavailable,
)
from jobguard.locking.lock_queue import RECORD_TURN_S, SHORT_WAIT_S, wait_in_queue
from jobguard.runs import call_limits, lock_leases
from jobguard.runs.call_limits import KEY_OF_RUN, Completed, QueuedCall, QueuedTurn, TurnQueue
from jobguard.runs.call_lines import RUN_HOLDS_MAX_S
from jobguard.runs.keys import Occurrence, stamp, task_id
from jobguard.runs.periods import is_by_operator, is_other_work
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Ground
from jobguard.runs.records.subtasks import SUBTASK, read_subtask
from jobguard.runs.transaction_parts import Seen, Transaction
from jobguard.system.clock import boottime
from jobguard.watch import Watch

logger = get_logger(__name__)

_PAUSE_FIRST_S = 0.005
_PAUSE_MAX_S = 0.25
_LOOK_S = 1.0
_LEAVE_S = 1.0
_FOREVER = datetime.max.replace(tzinfo=UTC)
# The store counts as unreachable if the worker has waited this long for a lease or its renewal.
_OVERDUE_S = 2.0
_AFTER_OTHER_WORK_S = 5.0
_AFTER_FULL_S = 1.0
_SHARE_OF_TIME_LIMIT = 0.1


def _growing_pauses() -> Iterator[float]:
    pause_s = _PAUSE_FIRST_S
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, _PAUSE_MAX_S)


@dataclass(frozen=True, slots=True)
class HeldKey:
    key: bytes
    token: int
    lease: WorkerLease
    is_on_lock_lease: bool = False


@dataclass(frozen=True, slots=True)
class LimitedCall:
    """One delivery of a task with a `jobguard` option, such as `lock`.

    Each call has an entry in the queue of its key. The call whose entry is first holds the key. With the
    option `limit`, the first `at_most` calls hold it together.

    Invariant: no entry stays in the queue after its call. If this process cannot delete it, because the store
    does not answer or a signal interrupted the call, the worker's main process does. The main process also
    deletes the entries of calls that no process of its worker runs any more.

    `name` is the name of the key. An `unscheduled` call belongs to no scheduled run, so it must report to the
    main process itself. If the option `once` has the window "run", `within` is the run that has sent the
    call.
    """

    process: PoolProcess
    option: CallLimitOption
    task: Task
    request: Context
    name: str
    nonce: str
    unscheduled: bool
    within: Occurrence | None = None

    def __str__(self) -> str:
        return f"{self.task.name}[{self.request.id}]"

    @property
    def r(self) -> int:
        return int(self.request.retries or 0)

    @property
    def is_once(self) -> bool:
        """Whether its completion keeps later calls from running."""
        return bool(self.option.window or self.within)

    def take(self) -> HeldKey | Completed:
        """Wait for the key and return it. Returns a record instead if this very call has completed already.

        Raises Skipped if the key does not become free in time, and Ignore for a second delivery.
        """
        settings = self.process.settings
        began = time.monotonic()
        pauses = _growing_pauses()
        old_completion = 0
        wait_s = self.option.wait
        # An earlier delivery of this call may stay in the queue until its lease expires.
        longest_s = settings.claim_timeout + settings.session_ttl
        while True:
            lease = self.process.lease_to_claim_on(time.monotonic() + settings.claim_timeout)
            line = self._enter(lease, old_completion, waits=wait_s > 0)
            if line and line.ours:
                line = self._wait(line, line.ours, lease, began + wait_s)
            if line is None:
                # The worker's lease or this call's entry is gone, so enter again.
                time.sleep(next(pauses))
                continue
            if ours := line.ours:
                is_on_lock_lease = lease.lock_lease != 0 and ours.lease == lease.lock_lease
                return HeldKey(ours.key, ours.token, lease, is_on_lock_lease)

            # This call was kept out, either by a completed call or by the calls in the queue.
            if any(self._is_on_lock_lease(call) for call in line.turns):
                longest_s = settings.claim_timeout + lock_leases.TTLS * settings.session_ttl
            if done := self._completed_already(line.completed):
                return done
            last_completion = line.completed.mod_revision if line.completed else 0
            if last_completion != old_completion:
                # The window of that completion is over. Enter again, and have the store ignore it.
                old_completion = last_completion
                continue
            is_full = len(line.turns) >= self.option.at_most
            is_taken_by_others = is_full and not self._follows_itself(line, lease)
            if is_taken_by_others and not wait_s and (wait_s := self._wait_behind_lines_s(line)):
                continue
            if is_taken_by_others or time.monotonic() >= began + longest_s:
                self._give_up(line.turns)
            time.sleep(next(pauses))

    def _wait_behind_lines_s(self, line: TurnQueue) -> float:
        """Return how long a scheduled run without a ticket stands in a full queue, before it comes again.

        The workers' lines leave no gap between their calls, but they make way for a run that they can see.
        """
        has_lines = any(call.turn and call.turn.has_line for call in line.turns)
        if self.unscheduled or not (self.option.postpones and has_lines):
            return 0.0
        wait_s = min(
            RUN_HOLDS_MAX_S, _SHARE_OF_TIME_LIMIT * (time_limit_s(self.task, self.request) or math.inf)
        )
        header = read_header(getattr(self.request, HEADER, None))
        if header and header.deadline:
            wait_s = min(wait_s, header.deadline - self.process.client.store_time().timestamp())
        return max(wait_s, 0.0)

    def count_start(self) -> None:
        """Return when the rate lets the body start. Raises Ignore or Reject if the call comes again later."""
        process = self.process
        limit = self.option.limit
        while True:
            lease = process.lease_to_claim_on(time.monotonic() + process.settings.claim_timeout)
            if self.unscheduled:
                process.report(Activity.NOTHING, self.nonce, lease.id)
            if (after_s := rate.count_start(process, self._turn(), lease.id, limit)) is None:
                return
            self._come_again(f"{self.name} has used its {limit.at_most} starts in {limit.per_s:g} s", after_s)
            time.sleep(_PAUSE_MAX_S)

    def _enter(self, lease: WorkerLease, old_completion: int, *, waits: bool) -> TurnQueue | None:
        """Enter the queue for the key. Returns the queue, or None if the worker's lease has expired.

        With the option `once`, the record of the last completed call keeps others out for some time. When
        that time is over, pass the record's revision as `old_completion`, so that the store ignores the
        record.
        """
        option = self.option
        process = self.process
        # Report before the entry is written, because the main process removes entries that no process
        # reports.
        if self.unscheduled:
            process.report(Activity.NOTHING, self.nonce, lease.id)
        place = process.keys.turn(self.name, lease.id, self.nonce)
        has_ticket = (ticket := ticket_of(self.request)) and ticket.place == place
        # Look first, because the entry of a call that will not wait would be in the way of other calls.
        if option.at_most > 1 and not waits and not has_ticket:
            line = self._look(lease)
            if len(line.turns) >= option.at_most:
                return line
        step = call_limits.enter(
            process.keys,
            self._turn(),
            lease=lease.id,
            only_if_free=option.at_most == 1 and not waits,
            old_completion=old_completion if self.is_once else None,
            within=self.within,
            lock_lease=0 if self.within else lease.lock_lease,
        )
        if has_ticket:
            step = call_limits.take_over(process.keys, self._turn(), place, lease.lock_lease or lease.id)
        try:
            return process.send(step, time.monotonic() + process.settings.claim_timeout)
        except LeaseNotFound:
            return None
        except Unavailable, ServerError:
            raise
        # The entry was sent, and may or may not be in the store.
        except BaseException:
            self.leave_to_main(place)
            raise

    def _turn(self) -> QueuedCall:
        sender = _sending_run(self.process, self.request)
        return QueuedCall(
            name=self.name,
            host=HOST,
            pid=self.process.pid,
            nonce=self.nonce,
            since=datetime.now(UTC),
            worker=self.request.hostname or "",
            task_id=self.request.id,
            r=self.r,
            most=self.option.at_most,
            sent_by=sender.nominal if sender else None,
            has_line=ticket_of(self.request) is not None,
        )

    def _look(self, lease: WorkerLease) -> TurnQueue:
        own = self.process.keys.turn(self.name, lease.id, self.nonce)
        step = call_limits.look(self.process.keys, self.name, own, self.within)
        return self.process.send(step, time.monotonic() + self.process.settings.claim_timeout)

    # --- in line ---

    def _wait(
        self, line: TurnQueue, ours: QueuedTurn, lease: WorkerLease, give_up_at: float
    ) -> TurnQueue | None:
        """Wait until this call holds the key. Returns the queue, without this call if it gave up.

        Returns None if the call must enter again, because its entry is gone or the worker has another lease.
        """
        in_time = True
        began = time.monotonic()
        try:
            # This raises Ignore for a second delivery. To find that out may take until a dead worker's lease
            # expires.
            self._follows_itself(line, lease)
            while len(line.before) >= self.option.at_most or self._is_valid(line.completed):
                if self._is_valid(line.completed) or not in_time:
                    self._step_aside(ours)
                    return line.without_us()
                # Look once more when the time is over. Our turn may have come while this process was
                # suspended.
                in_time = self._wait_for_change(line, ours, lease, give_up_at)
                try:
                    line = self._look(lease)
                except Unavailable, OutcomeUnknown:
                    if in_time and self.process.holds(lease):
                        # The entry stays in the queue for as long as its lease lives.
                        continue
                    raise
                if line.ours is None or line.ours.token != ours.token:
                    return None
                # The worker has a new lease, so a body under the old one would be stopped at once.
                if self.process.lease().id != lease.id:
                    self._step_aside(ours)
                    return None
            # The key may have come at the end of an outage. Until the next renewal, a body would be stopped.
            renewed_by = time.monotonic() + self.process.settings.claim_timeout
            if self.process.lease_to_claim_on(renewed_by).id != lease.id:
                self._step_aside(ours)
                return None
            if time.monotonic() - began > SHORT_WAIT_S and not self._record_turn(ours):
                return None
        except BaseException as error:
            if isinstance(error, Ignore):
                self.leave(ours.key, ours.token, lease)
            else:
                self.leave_to_main(ours.key)
            raise
        return line

    def _record_turn(self, ours: QueuedTurn) -> bool:
        """Record when this call got the key. Until now, its entry has the time when its wait began.

        Returns False if the entry is gone.
        """
        step = call_limits.begin(ours.key, ours.token, self._turn(), lease=ours.lease)
        try:
            return self.process.client.txn(step.compare, step.success, timeout=RECORD_TURN_S).succeeded
        # The call may run anyway, because that time is only shown to operators.
        except (Unavailable, OutcomeUnknown, ServerError) as error:
            logger.info("%s: its entry says when its wait began, not since when it runs: %s", self, error)
            return True

    def _step_aside(self, ours: QueuedTurn) -> None:
        until = time.monotonic() + self.process.settings.claim_timeout
        # Wait for the store's answer. This call may enter the queue again, and must not find its old entry
        # there.
        self.process.send(call_limits.leave(ours.key, ours.token), until)

    def _wait_for_change(
        self, line: TurnQueue, ours: QueuedTurn, lease: WorkerLease, give_up_at: float
    ) -> bool:
        """Wait until the key may be free for this call. Returns False if `give_up_at` comes first."""
        process = self.process
        before = (call.key for call in line.before)

        def has_new_lease() -> bool:
            return process.lease().id != lease.id

        with Watch(process.client, process.keys.turns(self.name), start_revision=line.revision + 1) as watch:
            return wait_in_queue(
                watch, before, self.option.at_most, give_up_at, has_new_lease, _LOOK_S, own=ours.key
            )

    def _follows_itself(self, line: TurnQueue, lease: WorkerLease) -> bool:
        """Whether an earlier delivery of this call is still in the queue, ahead of this one.

        Raises Ignore if that delivery is for the same retry and its worker lives, because it will give the
        result. There are two exceptions, in which the earlier delivery is about to leave the queue. In a
        scheduled run, it has lost its claim or given it back. And a postponed call has been sent to replace
        it.
        """
        own = self._own_ids() if line.before else set()
        same = [call for call in line.before if call.turn and call.turn.task_id in own]
        for same_call in same:
            assert same_call.turn is not None
            theirs = self._worker_of(same_call)
            # A restored store may have this delivery's own entry, on the worker's former lease.
            if same_call.turn.nonce == self.nonce:
                self._step_aside(same_call)
            elif (
                self.unscheduled
                and not hasattr(self.request, POSTPONED)
                and same_call.turn.r >= self.r
                # Its worker may have another lease by now, and still keep the lock lease.
                and (
                    theirs == lease.id or any(map(self._is_renewed, dict.fromkeys((theirs, same_call.lease))))
                )
            ):
                text = f"second delivery, already running or in line on {same_call.holder}"
                logger.info("%s not run: %s", self, text)
                raise Dropped(text)
        return bool(same)

    def _worker_of(self, call: QueuedTurn) -> int:
        """Return the lease that a call's worker had when the call entered the queue."""
        return int(self.process.keys.parts(call.key)[2], 16)

    def _is_on_lock_lease(self, call: QueuedTurn) -> bool:
        return call.turn is not None and call.turn.task_id != "" and call.lease != self._worker_of(call)

    def _own_ids(self) -> set[str]:
        """Return the task id of this call and, in a scheduled run, those of the earlier attempts."""
        header = read_header(getattr(self.request, HEADER, None))
        if self.unscheduled or header is None:
            return {self.request.id}
        namespace = self.process.keys.namespace
        run = header.occurrence
        return {self.request.id, *(task_id(namespace, run, n) for n in range(1, header.n))}

    def _is_renewed(self, lease: int) -> bool:
        """Wait until another worker's lease is renewed or expires. Returns True if it was renewed."""
        expires = math.inf
        term = (0, 0)
        while True:
            asked = time.monotonic()
            answer = self.process.client.time_to_live(lease)
            left = int(answer.TTL)
            if left < 0:
                return False
            # A new leader of the store restarts every TTL, which is no renewal.
            if (answer.cluster_id, answer.term) != term:
                expires = math.inf
                term = (answer.cluster_id, answer.term)
            # Unless it is renewed, the lease ends within a second after `expires`, because TTLs are whole
            # seconds. This TTL was read between `asked` and now, so the lease lives at least until `asked +
            # left`. Only a time past that second proves a renewal. With a weaker test, a pause of this
            # process would look like one.
            if left and asked + left > expires + 1:
                return True
            expires = min(expires, time.monotonic() + left)
            time.sleep(_PAUSE_MAX_S)

    def regain(self, key: bytes, lease: int) -> bool:
        """Put this call's entry `key` on the worker's new lease. Returns False if another call came first."""
        step = call_limits.regain(self.process.keys, key, self._turn(), lease=lease, within=self.within)
        return self.process.send(step, time.monotonic() + _LEAVE_S)

    # --- skipped ---

    def _is_valid(self, completed: Seen[Completed] | None) -> bool:
        """Whether a call has completed so recently that the option `once` forbids another one now."""
        if not (self.is_once and completed):
            return False
        # A job's runs that were planned a whole window apart are no duplicates, however long the first took.
        before = completed.record
        run = self.run
        window = timedelta(seconds=self.option.window)
        apart = run.nominal - before.planned if run and before.planned and run.job == before.job else None
        # A triggered run would do the same work again.
        is_apart = run and not is_by_operator(run.nominal) and apart and apart >= window
        return not is_apart and before.until > self.process.client.store_time()

    @property
    def run(self) -> Occurrence | None:
        header = None if self.unscheduled or self.within else read_header(getattr(self.request, HEADER, None))
        return header.occurrence.original if header else None

    def _completed_already(self, completed: Seen[Completed] | None) -> Completed | None:
        """Return the record of this very call if it has completed and Celery has not stored its result.

        Returns None if this call may run. Raises Ignore if Celery has stored the result. Raises Skipped if
        another call has completed, and the option `once` forbids this one for now.
        """
        if completed is None or not self._is_valid(completed):
            return None
        done = completed.record
        if done.task_id == self.request.id:
            if saved_results.is_settled(self.task, self.request):
                logger.info("%s not run: it completed already", self)
                raise Dropped("it completed already")
            if done.result is not None:
                logger.info("%s not run: it completed already; returning the recorded result", self)
                return done
        when = done.finished.replace(microsecond=0)
        until = done.until.replace(microsecond=0)
        by = f"{done.host} pid {done.pid}"
        window = "" if self.within else f", once until {stamp(until)}"
        if not self.within:
            notes_of(self.request).body.skip_ground = Ground.NOT_WANTED
        raise Skipped(f"{self.name} was completed by {by} at {stamp(when)}{window}")

    def _give_up(self, stood: tuple[QueuedTurn, ...]) -> None:
        """End this delivery with an exception. Return if it cannot be resent, and must keep waiting."""
        if not self.option.postpones:
            raise self._refusal(stood)
        self._come_again(self._taken_by(stood))

    def _come_again(self, why: str, after_s: float = 0.0) -> None:
        """End this delivery of a call whose `limit` is full. Return if it cannot be resent."""
        if not self.unscheduled:
            notes_of(self.request).body.found_no_room = why
            raise Reject(why, requeue=True)
        after_s = max(after_s, _AFTER_FULL_S)
        apart_s = self.option.per / self.option.at_most
        if postpone(self.process, self.task, self.request, after_s, key=self.name, apart_s=apart_s):
            logger.debug("%s is sent again, to run later: %s", self, why)
            raise Dropped(f"sent again, to run later: {why}")

    def _refusal(self, stood: tuple[QueuedTurn, ...]) -> Exception:
        """Skip this call. Postpone it instead if all calls in its lock's queue work for other periods."""
        why = self._taken_by(stood)
        ours = self._turn().sent_by
        theirs = [call.turn.sent_by if call.turn else None for call in stood]
        is_owed = ours and theirs and all(planned and is_other_work(ours, planned) for planned in theirs)
        # A call with a `wait` is not postponed, because it would block a pool process at each return.
        may_come_back = self.unscheduled and self.option.kind == "lock" and not self.option.wait
        send_again = partial(postpone, self.process, self.task, self.request, key=self.name)
        if is_owed and may_come_back and send_again(_AFTER_OTHER_WORK_S):
            logger.info("%s is sent again, to run later: %s", self, why)
            return Dropped(f"sent again, to run later: {why}")
        return Skipped(why)

    def _taken_by(self, stood: tuple[QueuedTurn, ...]) -> str:
        waited = f", after {self.option.wait:g} s" if self.option.wait else ""
        if not stood:
            return f"{self.name} was never free for long enough{waited}"
        first = stood[0]
        since = f" since {stamp(first.turn.since.replace(microsecond=0))}" if first.turn else ""
        others = f" and {len(stood) - 1} more" if len(stood) > 1 else ""
        return f"{self.name} is held by {first.holder}{since}{others}{waited}"

    # --- leaving ---

    def leave(self, key: bytes, token: int, lease: WorkerLease, sparing: Sparing = NOT_SPARED) -> bool:
        """Delete this call's entry in the queue, to free the task's key. Returns whether it was still ours.

        If the store does not answer, the worker's main process deletes the entry later.
        """
        step = self.leaving(key, token)
        lived = self._has_lived(lease, sparing)
        try:
            known = self.process.client.txn_known(step.compare, step.success, timeout=_LEAVE_S)
        except Unavailable, OutcomeUnknown, ServerError:
            self.process.leave_unsent(self.nonce, step)
            return lived
        # If the step was sent twice and the entry is gone, the first send has deleted it, provided that the
        # lease still lived.
        return known.response.succeeded or (known.repeated and lived)

    def pass_on(self, key: bytes, token: int, lease: WorkerLease, sparing: Sparing) -> bool:
        """Leave this call's entry to the main process's next call. Returns whether it was still ours."""
        lived = self._has_lived(lease, sparing)
        try:
            return call_limits.still_holds(key, token).send(self.process.client, _LEAVE_S)
        except Unavailable, OutcomeUnknown, ServerError:
            return lived

    def _has_lived(self, lease: WorkerLease, sparing: Sparing) -> bool:
        # The claim of a scheduled run depends on the same lease. The run's outcome is recorded next, and says
        # whether that lease has lived.
        lived = not self.unscheduled or self.process.holds(lease)
        if sparing.has_lock:
            lived |= boottime() < self.process.lease().for_body(lease.id, lease.ttl, sparing).expires_at
        return lived

    def leaving(self, key: bytes, token: int) -> Transaction[bool]:
        """Return the step that deletes this call's entry. After `regain`, its token may be another."""
        return call_limits.withdraw(key) if self.within else call_limits.leave(key, token)

    def leave_to_main(self, key: bytes) -> None:
        """Have the worker's main process delete this call's entry in the queue. `key` is its name there."""
        self.process.leave_unsent(self.nonce, call_limits.withdraw(key))


# --- running the body ---


def run(
    process: PoolProcess,
    option: CallLimitOption,
    task: Task,
    request: Context,
    key: str,
    body: Callable[[], Any],
) -> Any:
    """Run a task's body while this call holds `key` in the store, or skip the body if other calls hold it."""
    notes = notes_of(request)
    ticket = ticket_of(request)
    own_nonce = ticket.nonce if ticket else secrets.token_hex(16)
    stoppable = notes.claimed[0] if notes.claimed else StoppableBody(own_nonce)
    nonce = stoppable.nonce + KEY_OF_RUN if notes.claimed else stoppable.nonce
    sender = _sending_run(process, request) if option.per_run else None
    within = sender.original if sender else None
    name = f"{key} in {within.job} {within.stamp}" if within else key
    call = LimitedCall(
        process, option, task, request, name, nonce, unscheduled=notes.claimed is None, within=within
    )
    notes.in_once_body = within is not None
    try:
        return _run(call, stoppable, body)
    finally:
        notes.in_once_body = False
        if call.unscheduled:
            process.report_end(nonce)


def _sending_run(process: PoolProcess, request: Context) -> Occurrence | None:
    subtask = read_subtask(getattr(request, SUBTASK, None), request.id)
    is_ours = subtask and subtask.origin.ns == process.keys.namespace
    return subtask.origin.occurrence if subtask and is_ours else None


def _run(call: LimitedCall, stoppable: StoppableBody, body: Callable[[], Any]) -> Any:
    outage_s = boottime() - call.process.lease().answer_due_at
    # A call that is sent again loses its place, and may make later calls skip. So it waits a while first.
    keeps_order = not (call.option.per_run or call.option.postpones)
    patience_s = call.process.settings.claim_timeout if keeps_order else _OVERDUE_S
    try:
        # Waiting for the store would hold up all tasks behind this one.
        if call.unscheduled and outage_s > patience_s:
            raise Unavailable(f"the worker has not reached the store for {outage_s:.0f} s")
        held = None
        if call.option.per:
            call.count_start()
        else:
            held = call.take()
    except Skipped as skipped:
        logger.info("%s skipped: %s", call, skipped)
        notes_of(call.request).body.skipped = str(skipped)
        if hasattr(call.request, SUBTASK):
            subtasks.watch_for_return()
        # Calls that an outage has piled up may skip each other, although they were sent far apart.
        if call.option.kind == "limit" or (has_met_outage(call.request) and not call.within):
            _count_drop(call)
        if call.option.raises:
            raise
        return None
    except (Unavailable, OutcomeUnknown) as error:
        after_s = min(max(outage_s, _OVERDUE_S), LATER_S)
        if call.unscheduled and postpone(call.process, call.task, call.request, after_s, key=None):
            logger.info("%s is sent again, to run later: %s", call, error)
            raise Dropped(f"sent again, to run later: {error}") from None
        if call.unscheduled:
            raise
        raise Reject(f"it could not ask for {call.name}: {error}", requeue=True) from error
    if held is None:
        return body()
    if isinstance(held, Completed):
        return saved_results.decode_result(held.result)
    run = _HeldRun(call, held, stoppable)
    return body_end.run(call.process, partial(run.call_body, body), run.record)


def _count_drop(call: LimitedCall) -> None:
    """Let `status` count a call that did not run. The call ends in the same way if this fails."""
    process = call.process
    kept_s = call_limits.DROPS_KEPT.total_seconds()
    try:
        # Without a lease, the count would stay forever.
        if lease := process.completion_leases.lease(kept_s):
            now = process.client.store_time()
            piled_up = call.option.kind != "limit"
            step = call_limits.count_drop(process.keys, call.task.name, now, lease, piled_up=piled_up)
            process.client.txn(success=(step,), timeout=_LEAVE_S)
    except JobguardError as error:
        process.completion_leases.forget(kept_s)
        logger.warning("%s: status will not count this dropped call: %s", call, error)


@dataclass(frozen=True, slots=True)
class _HeldRun:
    call: LimitedCall
    held: HeldKey
    stoppable: StoppableBody

    def record(self, end: BodyEnd) -> None:
        """Give the key up after the body. Raises LockLost if the key was lost.

        If the body of a scheduled run was stopped, the run's guard raises that error instead.
        """
        call = self.call
        held = self.held
        body = notes_of(self.call.request).body
        ended = ending(end, body, flagged=self.stoppable.flagged)
        returned = end.how is How.RETURNED
        has_failed = call.within and body.failure
        match ended.step:
            case ClaimStep.FINISH | ClaimStep.RETRY:
                done = call.is_once and returned and ended.step is ClaimStep.FINISH and not has_failed
                ticket = ticket_of(call.request)
                passes_on = returned and ticket and ticket.passes_on and ticket.place == held.key
                give_up = call.pass_on if passes_on else call.leave
                leave = partial(give_up, held.key, held.token, held.lease, self.stoppable.sparing)
                kept = self._complete(end.value) if done else leave()
                if returned and not kept:
                    what = f"{call.name} (token {held.token})"
                    raise LockLost(f"{call} finished, but {what} was no longer held")
            case ClaimStep.HAND_OVER | ClaimStep.GIVE_BACK:
                # Wait until the key is free, or the next delivery would be dropped as a second one.
                call.process.send_or_leave(call.nonce, call.leaving(held.key, held.token), held.lease)
            case ClaimStep.LOSE | ClaimStep.LEAVE:
                call.leave_to_main(held.key)
                # After these endings, Celery would have no error to store for the callers.
                needs_error = end.how in (How.RETURNED, How.STOPPED, How.EXITED)
                if ended.step is ClaimStep.LOSE and call.unscheduled and needs_error:
                    raise LockLost(f"{call} was stopped: {ended.reason}")

    def call_body(self, body: Callable[[], Any]) -> Any:
        process = self.call.process
        held = current.Held(
            name=self.call.name,
            fencing_token=self.held.token,
            cluster_id=process.client.cluster_id(),
            check_held=partial(process.check, self.call, self.stoppable, self.held.lease),
        )
        with current.HELD.set_to(held):
            # The guard already watches the body of a scheduled run.
            if claimed := notes_of(self.call.request).claimed:
                _, lease = claimed
                # The key may depend on a newer lease, if the worker has lost this one while the call waited.
                process.ensure_lease(lease)
                if self.held.is_on_lock_lease and self.stoppable.may_be_spared:
                    process.spare(self.stoppable, Sparing(Rival.CALL_OR_RERUN))
                try:
                    return body()
                finally:
                    # Giving the key up may take until the lease ends. The run must not count as lost for
                    # that.
                    process.body_ended(self.stoppable, lease)
            # Such a subtask may outlive its lease, because the watchdog puts its key on the next one.
            if self.call.within and process.can_be_stopped():
                comes_again_at = 0.0 if self.call.task.acks_late else math.inf
                self.stoppable.sparing = Sparing(Rival.REDELIVERY, comes_again_at)
                self.stoppable.regain = partial(self.call.regain, self.held.key)
            elif self.held.is_on_lock_lease:
                self.stoppable.sparing = Sparing(Rival.CALL)
            with process.watched(self.stoppable, self.held.lease):
                process.ensure_lease(self.held.lease)
                return self.stoppable.call(body)

    def _complete(self, result: Any) -> bool:
        call = self.call
        now = self.call.process.client.store_time()
        completed = Completed(
            name="" if call.within else call.name,
            host=HOST,
            pid=call.process.pid,
            nonce=call.nonce,
            finished=now,
            until=_FOREVER if call.within else now + timedelta(seconds=call.option.window),
            task_id=call.request.id,
            job=call.run.job if call.run else "",
            planned=call.run.nominal if call.run else None,
            result=None if call.within else saved_results.encode_result(call.task, call.request, result),
        )
        try:
            lease = 0 if call.within else call.process.completion_leases.lease(call.option.window)
            known = self._record(completed, lease)
        # The lease was revoked, or it expired while the store was unreachable.
        except LeaseNotFound:
            call.process.completion_leases.forget(call.option.window)
            known = self._record(completed, 0)
        if known is None and call.unscheduled and not self._counts_late:
            raise LockLost(
                f"{call} finished, but that could not be recorded in time; the worker keeps trying"
            )
        # Without an answer, the call counts as completed. A scheduled run records its own outcome next.
        return known is not False

    def _record(self, completed: Completed, lease: int) -> bool | None:
        call = self.call
        held = self.held
        key = call.process.keys.completed(call.name, call.within)
        late = self._counts_late
        step = call_limits.complete(key, held.key, held.token, completed, lease=lease, counts_late=late)
        # A spared body may have outlived the lease on which it began.
        now = call.process.lease()
        return call.process.send_or_leave(
            call.nonce, step, now if held.is_on_lock_lease and now.id else held.lease
        )

    @property
    def _counts_late(self) -> bool:
        """Whether the call counts as completed even if its key is gone before the completion is stored.

        That is so for a subtask, unless `check()` has raised in its body. Its work is done, and a repeat of
        the run must not do it again.
        """
        return self.call.within is not None and not self.stoppable.warned
