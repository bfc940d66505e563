"""Take the key of a task with a `jobguard` option, such as `lock`: enter its queue, wait, and give it up.

Each call has an entry in the queue. The call whose entry is first holds the key. With the option `limit`, the
first `at_most` calls hold it together.

Invariant: no entry stays in the queue after its call. If this process cannot delete it, because the store
does not answer or a signal interrupted the call, the worker's main process does. The main process also
deletes the entries of calls that no process of its worker runs any more.
"""

import math
import time
from dataclasses import dataclass
from datetime import UTC, datetime

from celery.exceptions import Ignore
from celery.utils.log import get_logger

from jobguard.celery.protocols import Context, Task
from jobguard.celery.task import saved_results
from jobguard.celery.task.call_limit_option import TurnOption
from jobguard.celery.task.dropped import Dropped
from jobguard.celery.task.pool_process import HOST, PoolProcess
from jobguard.celery.task.shared_files import Activity, WorkerLease
from jobguard.errors import LeaseNotFound, OutcomeUnknown, ServerError, Skipped, Unavailable
from jobguard.lock_queue import RECORD_TURN_S, SHORT_WAIT_S, wait_in_queue
from jobguard.runs import call_limits
from jobguard.runs.call_limits import Completed, QueuedTurn, Turn, TurnQueue
from jobguard.runs.keys import Occurrence, stamp, task_id
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.transaction_parts import Seen
from jobguard.watch import Watch

logger = get_logger(__name__)

_PAUSE_FIRST_S = 0.005
_PAUSE_MAX_S = 0.25
_LOOK_S = 1.0
_LEAVE_S = 1.0


@dataclass(frozen=True, slots=True)
class HeldKey:
    key: bytes
    token: int
    lease: WorkerLease


@dataclass(frozen=True, slots=True)
class Call:
    """One delivery of a task with a `jobguard` option, such as `lock`."""

    process: PoolProcess
    option: TurnOption
    task: Task
    request: Context
    name: str  # of its key
    nonce: str
    unscheduled: bool  # it belongs to no scheduled run, whose guard would report to the main process
    within: Occurrence | None = None  # the run that has sent it, if that is the window of its option `once`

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
        began, pause, old_completion = time.monotonic(), _PAUSE_FIRST_S, 0
        patience = settings.claim_timeout + settings.session_ttl  # a call before us may go with its lease
        while True:
            lease = self.process.lease_to_claim_on(time.monotonic() + settings.claim_timeout)
            line = self._enter(lease, old_completion)
            if line is not None and line.ours is not None:
                line = self._wait(line, line.ours, lease, began + self.option.wait)
            if line is not None and line.ours is not None:
                return HeldKey(line.ours.key, line.ours.token, lease)
            if line is not None:
                if done := self._completed_already(line.completed):
                    return done
                over = line.completed.mod_revision if line.completed else 0
                if over != old_completion:
                    # Only a completion whose window is over kept us out. Enter again, knowing it.
                    old_completion = over
                    continue
                full = len(line.turns) >= self.option.at_most
                if (full and not self._follows_itself(line, lease)) or time.monotonic() >= began + patience:
                    raise Skipped(self._taken_by(line.turns))
            time.sleep(pause)
            pause = min(2 * pause, _PAUSE_MAX_S)

    def _enter(self, lease: WorkerLease, old_completion: int) -> TurnQueue | None:
        """Enter the queue for the key. Returns the queue, or None if the worker's lease has expired.

        With the option `once`, the record of the last completed call keeps others out for some time. When
        that time is over, pass the record's revision as `old_completion`, so that the store ignores the
        record.
        """
        option, process = self.option, self.process
        if self.unscheduled:  # before the place is written, because one that no process reports is removed
            process.report(Activity.NOTHING, self.nonce, lease.id)
        if option.at_most > 1 and not option.wait:  # a place we do not wait in would be in the way of others
            line = self._look(lease)
            if len(line.turns) >= option.at_most:
                return line
        step = call_limits.enter(
            process.keys,
            self._turn(),
            lease=lease.id,
            only_if_free=option.at_most == 1 and not option.wait,
            old_completion=old_completion if self.is_once else None,
            within=self.within,
        )
        try:
            return process.send(step, time.monotonic() + process.settings.claim_timeout)
        except LeaseNotFound:
            return None
        except (Unavailable, ServerError):
            raise
        except BaseException:  # it was sent, and its outcome is unknown
            self.leave_to_main(process.keys.turn(self.name, lease.id, self.nonce))
            raise

    def _turn(self) -> Turn:
        return Turn(
            name=self.name,
            host=HOST,
            pid=self.process.pid,
            nonce=self.nonce,
            since=datetime.now(UTC),
            worker=self.request.hostname or "",
            task_id=self.request.id,
            r=self.r,
            most=self.option.at_most,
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
        in_time, began = True, time.monotonic()
        try:
            self._follows_itself(line, lease)  # which may take until the lease of a dead worker expires
            while len(line.before) >= self.option.at_most or self._is_valid(line.completed):
                if self._is_valid(line.completed) or not in_time:
                    self._step_aside(ours)
                    return line.without_us()
                # Look once more when the time is over. Our turn may have come while this process was
                # suspended.
                in_time = self._wait_for_change(line, ours, lease, give_up_at)
                try:
                    line = self._look(lease)
                except (Unavailable, OutcomeUnknown):
                    if in_time and self.process.holds(lease):
                        continue  # the entry stays in the queue for as long as its lease lives
                    raise
                if line.ours is None or line.ours.token != ours.token:
                    return None
                if self.process.lease().id != lease.id:  # a body would be stopped at once
                    self._step_aside(ours)
                    return None
            if time.monotonic() - began > SHORT_WAIT_S and not self._record_turn(ours, lease):
                return None
        except BaseException as error:
            if isinstance(error, Ignore):
                self.leave(ours.key, ours.token, lease)
            else:
                self.leave_to_main(ours.key)
            raise
        return line

    def _record_turn(self, ours: QueuedTurn, lease: WorkerLease) -> bool:
        """Record when this call got the key. Until now, its entry has the time when its wait began.

        Returns False if the entry is gone.
        """
        step = call_limits.begin(ours.key, ours.token, self._turn(), lease=lease.id)
        try:
            return self.process.client.txn(step.compare, step.success, timeout=RECORD_TURN_S).succeeded
        except (Unavailable, OutcomeUnknown, ServerError) as error:  # only people read it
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
        process, before = self.process, (each.key for each in line.before)

        def has_new_lease() -> bool:
            return process.lease().id != lease.id

        with Watch(process.client, process.keys.turns(self.name), start_revision=line.revision + 1) as watch:
            return wait_in_queue(
                watch, before, self.option.at_most, give_up_at, has_new_lease, _LOOK_S, own=ours.key
            )

    def _follows_itself(self, line: TurnQueue, lease: WorkerLease) -> bool:
        """Whether an earlier delivery of this call is still in the queue, ahead of this one.

        Raises Ignore if that delivery is for the same retry and its worker lives, because it will give the
        result. In a scheduled run, that delivery or attempt has lost its claim or given it back, and is about
        to leave the queue.
        """
        own = self._own_ids() if line.before else set()
        same = [each for each in line.before if each.turn and each.turn.task_id in own]
        for each in same:
            assert each.turn is not None
            theirs = int(self.process.keys.parts(each.key)[2], 16)
            if each.turn.nonce == self.nonce:  # a restored store has it, on the worker's former lease
                self._step_aside(each)
            elif (
                self.unscheduled
                and each.turn.r >= self.r
                and (theirs == lease.id or self._is_renewed(theirs))
            ):
                text = f"second delivery, already running or in line on {each.holder}"
                logger.info("%s not run: %s", self, text)
                raise Dropped(text)
        return bool(same)

    def _own_ids(self) -> set[str]:
        """Return the task id of this call and, in a scheduled run, those of the earlier attempts."""
        header = read_header(getattr(self.request, HEADER, None))
        if self.unscheduled or header is None:
            return {self.request.id}
        namespace, run = self.process.keys.namespace, header.occurrence
        return {self.request.id, *(task_id(namespace, run, n) for n in range(1, header.n))}

    def _is_renewed(self, lease: int) -> bool:
        """Wait until another worker's lease is renewed or expires. Returns True if it was renewed."""
        expires, term = math.inf, (0, 0)  # it expires within a second after this, as TTLs are whole seconds
        while True:
            asked = time.monotonic()
            answer = self.process.client.time_to_live(lease)
            left = int(answer.TTL)
            if left < 0:
                return False
            if (answer.cluster_id, answer.term) != term:  # a new leader of the store restarts every TTL
                expires, term = math.inf, (answer.cluster_id, answer.term)
            # The TTL was read at some moment between `asked` and now. The lease was renewed if the earliest
            # expiry that this allows is later than the latest one that was told before. Any less, and a pause
            # of ours would pass for a renewal.
            if left and asked + left > expires + 1:
                return True
            expires = min(expires, time.monotonic() + left)
            time.sleep(_PAUSE_MAX_S)

    # --- skipped ---

    def _is_valid(self, completed: Seen[Completed] | None) -> bool:
        """Whether a call has completed so recently that the option `once` forbids another one now."""
        return bool(self.is_once and completed and completed.record.until > self.process.client.store_time())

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
        when, until = done.finished.replace(microsecond=0), done.until.replace(microsecond=0)
        by = f"{done.host} pid {done.pid}"
        window = "" if self.within else f", once until {stamp(until)}"
        raise Skipped(f"{self.name} was completed by {by} at {stamp(when)}{window}")

    def _taken_by(self, stood: tuple[QueuedTurn, ...]) -> str:
        waited = f", after {self.option.wait:g} s" if self.option.wait else ""
        if not stood:
            return f"{self.name} was never free for long enough{waited}"
        first = stood[0]
        since = f" since {stamp(first.turn.since.replace(microsecond=0))}" if first.turn else ""
        others = f" and {len(stood) - 1} more" if len(stood) > 1 else ""
        return f"{self.name} is held by {first.holder}{since}{others}{waited}"

    # --- leaving ---

    def leave(self, key: bytes, token: int, lease: WorkerLease) -> bool:
        """Delete this call's entry in the queue, to free the task's key. Returns whether it was still ours.

        If the store does not answer, the worker's main process deletes the entry later.
        """
        # The claim of a scheduled run depends on the same lease. The run's outcome is recorded next, and says
        # whether that lease has lived.
        step, lived = call_limits.leave(key, token), not self.unscheduled or self.process.holds(lease)
        try:
            known = self.process.client.txn_known(step.compare, step.success, timeout=_LEAVE_S)
        except (Unavailable, OutcomeUnknown, ServerError):
            self.process.leave_unsent(self.nonce, step)
            return lived
        # Sent twice, and gone: the first sending removed it, if it was ours when we began.
        return known.response.succeeded or (known.repeated and lived)

    def leave_for_next_delivery(self, held: HeldKey) -> None:
        """Free the task's key, and wait until that is certain, because the same message comes again.

        If the entry were still in the queue then, the next delivery would be dropped as a second one.
        """
        self.process.send_or_leave(self.nonce, call_limits.leave(held.key, held.token), held.lease)

    def leave_to_main(self, key: bytes) -> None:
        """Have the worker's main process delete this call's entry in the queue. `key` is its name there."""
        self.process.leave_unsent(self.nonce, call_limits.withdraw(key))
