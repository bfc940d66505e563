"""Run the body of a scheduled run: claim the attempt, call the body, and record how it ended.

    claim ──▶ body ──▶ returned            the run ends as "ran"
      │         ├────▶ raised              the run ends as "failed"
      │         ├────▶ asked for a retry   the next retry may begin, once Celery has finished this delivery
      │         ├────▶ Reject(requeue)     give the claim back, because the same message comes again
      │         ├────▶ Ignore              the run ends as "ran"; if another task replaced this one, that task
      │         │                          goes on with the run, as a retry does
      │         └────▶ told to stop        give the claim up as lost, even if the body returned
      └──▶ rejected: see rejected.py

Invariant: no body runs without a claim, unless the store is away and the job's `no_quorum` policy allows it.
No run is called "ran" if the store rejected that outcome.
"""

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NoReturn

import msgspec
from celery import Celery, signals
from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import Ignore, Reject, Retry
from celery.states import RETRY
from celery.utils.dispatch import Signal
from celery.utils.log import get_logger
from celery.worker.state import revoked

from jobguard.celery import current
from jobguard.celery.task import call_limit, resend, run_without_store, saved_results
from jobguard.celery.task.call_limit import CLAIM, REPLACED, RETRIED, SKIPPED
from jobguard.celery.task.call_limit_option import TurnOption
from jobguard.celery.task.claiming import Claim, Unguarded, claim
from jobguard.celery.task.delivered_message import Delivery, is_the_same_call
from jobguard.celery.task.message_fate import Event
from jobguard.celery.task.pool_process import HOST, PoolProcess
from jobguard.celery.task.rejected import Recorded
from jobguard.celery.task.stopping import CLAIM_TAKEN, GREEN_KILL, GREEN_LIMIT, RunAborted, raised_by_celery
from jobguard.celery.task.worker_directory import ActivityReport, WorkerDirectory
from jobguard.errors import JobguardError, LockLost, NotGuarded, OutcomeUnknown, ServerError, Unavailable
from jobguard.etcd.txn import get_prefix_op
from jobguard.host.boot_clock import boottime
from jobguard.runs import claim_endings
from jobguard.runs.keys import cluster_name
from jobguard.runs.masking import error_text, kept_text, traceback_text
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.run import Done, Outcome, Verdict
from jobguard.runs.recovery import DEADLINE_GRACE
from jobguard.runs.restore import RESTORED, is_from_backup
from jobguard.runs.transaction_parts import Transaction, Written, kvs
from jobguard.settings import Settings

logger = get_logger(__name__)

_SOON_S = 1.0  # from the claim to the body, if the process does not stand still
_ASK_S = 1.0

# Notes on a request.
_OWN_CALL = "_jobguard_own_call"
_HAND_OVER = "_jobguard_hand_over"  # to call when Celery has finished the delivery


class Guard:
    """Makes the tasks of a Celery app ask the store before their bodies run."""

    def __init__(self, app: Celery) -> None:
        keep_receivers_in_one_list()
        self._app = app
        self._processes: dict[int, PoolProcess] = {}  # by process id

    def run(self, task: Any, request: Context, header: object, body: Callable[[], Any]) -> Any:
        """Claim a scheduled run and call its body. Raises Ignore if the body must not run."""
        process = self.own_process()
        process.mark_guarded(task.name)
        delivery = Delivery.read(task, request, header)
        try:
            claimed = claim(process, delivery)
            if isinstance(claimed, Recorded):
                return claimed.give()
            if isinstance(claimed, Unguarded):
                return run_without_store.run(process, claimed.delivery, claimed.why, body)
            setattr(request, CLAIM, claimed)
            run = self.claimed_run(process, claimed, delivery)

            def begin() -> Any:
                run.ensure_claim(held_tokens(process, [claimed], process.keys.active(delivery.occurrence)))
                return body()

            return run.run(begin)
        finally:
            if not hasattr(request, _HAND_OVER):
                process.report_end(delivery.nonce)

    def claimed_run(
        self, process: PoolProcess, claim: Claim, delivery: Delivery, unsent_name: str = ""
    ) -> "ClaimedRun":
        """Return an object that runs a body under this claim. Raises Ignore if the run must not start.

        If the store does not answer when the body has ended, the outcome is left in a file called
        `unsent_name`, and the worker's main process sends it later.
        """
        if claim.opened.record.own_call and not delivery.header.own_call:  # an old worker has sent this retry
            delivery = delivery.as_own_call()
        run = ClaimedRun(process, claim, delivery, unsent_name or claim.nonce)
        run.end_if_planned_before_restore()
        run.end_if_late()
        return run

    def run_in_turn(
        self, option: TurnOption, task: Any, request: Context, key: str, body: Callable[[], Any]
    ) -> Any:
        return call_limit.run(self.own_process(), option, task, request, key, body)

    def reports(self) -> list[ActivityReport]:
        """List the bodies that run in threads or greenlets of this process. A prefork pool has none."""
        process = self._processes.get(os.getpid())
        return process.reports() if process is not None else []

    def on_replace(self, task: Any, request: Context, sig: Any) -> None:
        """Continue the scheduled run in `sig`, the task that replaces this one under the same task id."""
        # If `sig` is a workflow, the run ends with this task, because no single task ends a workflow.
        if type(sig) is Signature:
            setattr(request, _OWN_CALL, True)
            sig.set(retries=request.retries + 1)
            if (header := getattr(request, HEADER, None)) is not None:
                ours = {**header, "own_call": True}
                sig.set(headers={**(sig.options.get("headers") or {}), HEADER: ours})
                setattr(request, REPLACED, True)

    def on_retry(self, request: Context, retry: Retry) -> None:
        """Note that Celery has published a retry, so the run does not end with this body."""
        setattr(request, RETRIED, _due(retry.when))
        if not is_the_same_call(request, retry.sig):
            setattr(request, _OWN_CALL, True)

    def own_process(self) -> PoolProcess:
        process = self._processes.get(os.getpid())
        if process is None:
            directory = WorkerDirectory.announced()
            if directory is None:
                raise NotGuarded("this process belongs to no worker that jobguard has prepared")
            made = PoolProcess(Settings.from_app(self._app), directory)
            # Two threads may get here at once, and must use the same object. With two objects, the main
            # process would read the reports of only one, and free the claims of the other.
            process = self._processes.setdefault(os.getpid(), made)
        return process


def held_tokens(process: PoolProcess, claims: Sequence[Claim], prefix: bytes) -> dict[bytes, int] | None:
    """Read the tokens of the claims below `prefix`, by key, if this process has stood still since `claims`.

    An operator may have released a run, which may have run elsewhere since. Returns None if there was no need
    to ask, or no answer. Then the lease decides.
    """
    if all(boottime() - each.sent_at < _SOON_S for each in claims):
        return None
    try:
        answer = process.client.txn(success=(get_prefix_op(prefix),), timeout=_ASK_S)
    except JobguardError:
        return None
    return {kv.key: kv.create_revision for kv in kvs(answer, 0)}


def after_delivery(task: Any, state: str, **_: Any) -> None:
    """Let a task's next retry begin, after Celery has stored the state of the current one."""
    # All retries store their state under one result key. If the next retry began earlier, it might end before
    # Celery stores "RETRY" for this one. That would overwrite the final result, and callers would wait for
    # ever. The result backend looks for a final result before it writes, but not in one atomic step.
    for request in (task.request, task._default_request):  # the latter in celery-aio-pool
        hand_over = getattr(request, _HAND_OVER, None)
        if hand_over is not None:
            delattr(request, _HAND_OVER)
            hand_over(state)


def keep_receivers_in_one_list(signal: Signal = signals.task_postrun) -> None:
    """Make a signal keep one list of receivers, so that Celery sees a receiver that is connected later."""
    # Celery's tracer, which runs the tasks, keeps a reference to the list. Before 5.7, the signal makes a new
    # list when a receiver has been garbage-collected. The tracer would go on with the old list, and miss an
    # `after_delivery` that is connected later.
    if "_clear_dead_receivers" in vars(signal):
        return
    clear = signal._clear_dead_receivers

    def clear_in_place() -> None:
        known = signal.receivers
        clear()
        if signal.receivers is not known:
            known[:] = signal.receivers
            signal.receivers = known

    signal._clear_dead_receivers = clear_in_place


@dataclass(slots=True)
class ClaimedRun:
    """An attempt that this process has claimed. It calls the body, and records how that ended."""

    process: PoolProcess
    claim: Claim
    delivery: Delivery
    unsent_name: str  # the name of an outcome that is left to the main process

    def end_if_planned_before_restore(self) -> None:
        """End the run as missed, and raise Ignore, if it was planned before the store was restored.

        The store's backup came from another cluster, which may have started this run already.
        """
        # The leading beat ends all such runs, but a message may arrive before it has done so.
        if is_from_backup(self.claim.opened.record, cluster_name(self.process.client.cluster_id())):
            self._end_unstarted(Verdict.MISSED, RESTORED)

    def end_if_late(self) -> None:
        """End the run as late, and raise Ignore, if its latest start has passed."""
        # The leading beat ends late runs, too, but there may be no leading beat now. Celery's own `expires`
        # would not do. Retries inherit it, so it could end the retry of a run that began in time. And if a
        # message is delivered twice, Celery would mark the task as revoked at the second delivery, while
        # callers wait for the result of the first.
        record = self.claim.opened.record
        if record.claimed or record.deadline is None or datetime.now(UTC) <= record.deadline:
            return
        store_time = self.process.client.store_time()
        if store_time > record.deadline + DEADLINE_GRACE:
            self._end_unstarted(Verdict.LATE, "its message came to a worker after its start_deadline")

    def _end_unstarted(self, verdict: Verdict, reason: str) -> NoReturn:
        with self.process.recording():
            self._close(self._done(verdict, reason=reason))
        resend.drop(self.delivery, self.delivery.fate(Event.OVER), reason)

    def ensure_claim(self, held: Mapping[bytes, int] | None) -> None:
        """Raise RunAborted if the claim is gone. `held` is the result of `held_tokens`."""
        self.process.ensure_lease(self.claim.lease)
        key = self.process.keys.active(self.delivery.occurrence)
        if held is not None and held.get(key) != self.claim.token:
            raise RunAborted(CLAIM_TAKEN)

    def run(self, body: Callable[[], Any]) -> Any:
        claim = self.claim
        logger.info("%s started on %s, token %d", self.delivery, claim.attempt.holder, claim.token)
        try:
            result = self._call(body)
        except RunAborted as aborted:
            reason = str(aborted)
        except Reject as reject:
            self._record(partial(self._rejected, reject))
            raise
        except Ignore:
            self._record(self._ignored)
            raise
        except Exception as error:  # also Retry; if Celery has published that retry, `_record` hands over
            self._record(partial(self._failed, error))
            raise
        except BaseException as error:
            if self.process.report_file is None:  # the main process records the end of a pool process
                self._record(partial(self._ended, error))
            raise
        else:
            encoded = saved_results.encode_result(self.delivery.task, self.delivery.request, result)
            self._record(partial(self._finish, Verdict.RAN, result=encoded))
            return result
        return self._abandon_and_raise(reason)

    def _call(self, body: Callable[[], Any]) -> Any:
        claim, delivery = self.claim, self.delivery
        run = current.Run(
            job=delivery.header.job,
            nominal_time=delivery.occurrence.nominal,
            attempt=delivery.header.n,
            fencing_token=claim.token,
            cluster_id=self.process.client.cluster_id(),
            check_held=self._check,
        )
        watched = self.process.watched(claim.stoppable, claim.lease, may_stop=claim.may_stop)
        with current.within(current.RUN, run), watched:
            return claim.stoppable.call(body)

    def _check(self) -> None:
        if self.claim.stoppable.flagged:
            raise LockLost(f"{self.delivery}: {self.claim.stoppable.flagged}")
        if self.process.directory.is_asked_to_stop(self.claim.nonce):
            raise LockLost(f"{self.delivery}: {CLAIM_TAKEN}")
        if not self.process.holds(self.claim.lease):
            raise LockLost(f"{self.delivery}: the worker's lease has ended")

    # --- outcomes ---

    def _record(self, record_outcome: Callable[[], None]) -> None:
        """Record how the body ended: by `record_outcome`, unless it was stopped, retried or skipped."""
        with self.process.recording():
            if self.claim.stoppable.flagged:
                # The attempt is lost even if the body returned, because its claim may have ended before.
                self._abandon_and_raise(self.claim.stoppable.flagged)
            if hasattr(self.delivery.request, RETRIED):
                self._hand_over(getattr(self.delivery.request, RETRIED))
            elif hasattr(self.delivery.request, SKIPPED):
                self._finish(Verdict.SKIPPED, reason=getattr(self.delivery.request, SKIPPED))
            else:
                record_outcome()

    def _ended(self, error: BaseException) -> None:
        """Record that a body in a thread or greenlet ended by a BaseException, such as GreenletExit."""
        what = type(error).__name__
        if what == GREEN_LIMIT:
            self._finish(Verdict.FAILED, reason=f"hard time limit: {error}", error=error_text(error))
        elif what == GREEN_KILL and self.delivery.request.id in revoked:
            self._finish(Verdict.FAILED, reason="terminated by a revoke", error=error_text(error))
        elif raised_by_celery(error):
            self.abandon(error_text(error))
        else:
            # The body itself raised it. Celery would take a BaseException for the body's result, so callers
            # would wait for ever, and a solo worker would crash. LockLost is an ordinary error.
            self._abandon_and_raise(f"the body raised {error_text(error)}")

    def _failed(self, error: Exception) -> None:
        self._finish(Verdict.FAILED, error=error_text(error), traceback=traceback_text(error))

    def _ignored(self) -> None:
        if hasattr(self.delivery.request, REPLACED):
            self._hand_over(datetime.now(UTC))
        else:
            self._finish(Verdict.RAN, reason="the task ended by Ignore or was replaced by a workflow")

    def _rejected(self, reject: Reject) -> None:
        if reject.requeue:
            step = claim_endings.give_back(
                self.process.keys,
                self.delivery.occurrence,
                attempt=self.claim.attempt,
                lease=self.claim.lease.id,
                delete_child=False,
            )
            self._send(step)
            self._log_end(datetime.now(UTC), "given back", "its message comes again")
            resend.carry_out(self.delivery, self.delivery.fate(Event.HANDED_BACK))
        else:
            self._finish(Verdict.FAILED, error=kept_text(f"rejected: {reject.reason}"))

    def _finish(
        self,
        verdict: Verdict,
        *,
        reason: str = "",
        error: str = "",
        result: str | None = None,
        traceback: str = "",
    ) -> None:
        done = self._done(verdict, reason=reason, error=error, result=result)
        if self._close(done, traceback):
            self._log_end(done.finished, verdict, reason or error)

    def _close(self, done: Done, traceback: str = "") -> bool:
        """Write the run's verdict. Returns False if the claim is gone or the store does not answer in time.

        If the verdict is "ran", this raises LockLost instead, because the task's result must not count.
        """
        step = claim_endings.finish(
            self.process.keys,
            self.delivery.occurrence,
            token=self.claim.token,
            done=done,
            attempt=self.claim.attempt,
            traceback=traceback,
        )
        answer = self._send(step)
        if isinstance(answer, Written):
            return True
        if answer is None:
            text = "its outcome could not be recorded in time; the worker goes on trying"
        else:
            by = f", and {answer.holder.holder} holds it now" if answer.holder else ""
            ended = f"; the verdict was {answer.done.verdict} already" if answer.done else ""
            text = f"its claim (token {self.claim.token}) was gone{by}{ended}: not recorded as {done.verdict}"
        logger.error("%s: %s", self.delivery, text)
        if done.verdict is Verdict.RAN:
            raise LockLost(f"{self.delivery} finished, but {text}")
        return False

    def _hand_over(self, eta: datetime) -> None:
        """Let the next retry begin, due at `eta`, once Celery has finished this delivery."""
        # Connected at the first retry, so that other workers do not pay for a call after every task.
        signals.task_postrun.connect(after_delivery, weak=False, dispatch_uid=__name__)
        setattr(self.delivery.request, _HAND_OVER, partial(self._end_delivery, eta))

    def _end_delivery(self, eta: datetime, state: str) -> None:
        try:
            with self.process.recording():
                self._open_next_retry(eta)
        except LockLost as lost:
            if state == RETRY:  # the retry will be rejected, and its callers would wait for ever
                saved_results.store_failure(self.delivery.task, self.delivery.request, lost)
        finally:
            self.process.report_end(self.claim.nonce)

    def _open_next_retry(self, eta: datetime) -> None:
        """End this retry and open the next one, due at `eta`. Raises LockLost if the claim is gone."""
        # Beats compare `eta` with the store's clock. If this host's clock is behind, they would think the
        # retry overdue and send it again. A clock that is ahead does no harm.
        eta += timedelta(seconds=max(self.process.client.clock_offset() or 0.0, 0.0))
        attempt = self.claim.attempt
        step = claim_endings.retry(
            self.process.keys,
            self.claim.opened.record,
            token=self.claim.token,
            claimed=attempt,
            ended=msgspec.structs.replace(attempt, outcome=Outcome.RETRY, ended=datetime.now(UTC)),
            eta=eta,
            own_call=hasattr(self.delivery.request, _OWN_CALL),
        )
        match self._send(step):
            case Written():
                self._log_end(datetime.now(UTC), "retry", f"attempt {attempt.n}.{attempt.r + 1} follows")
            case None:
                logger.error("%s asked for a retry; the worker goes on trying to record that", self.delivery)
            case claim_endings.Gone():
                logger.error("%s: its claim was gone when it asked for a retry", self.delivery)
                raise LockLost(f"{self.delivery} cannot be retried: its claim was lost")

    def _abandon_and_raise(self, reason: str) -> NoReturn:
        self.abandon(reason)
        raise LockLost(f"{self.delivery} was stopped: {reason}")

    def abandon(self, reason: str) -> None:
        """Free the claim, and record the attempt as lost."""
        attempt = msgspec.structs.replace(
            self.claim.attempt, outcome=Outcome.LOST, ended=datetime.now(UTC), error=reason
        )
        step = claim_endings.abandon(
            self.process.keys, self.delivery.occurrence, token=self.claim.token, attempt=attempt
        )
        try:
            self.process.send(step, time.monotonic() + 1.0)
        except (Unavailable, OutcomeUnknown, ServerError):
            self.process.leave_unsent(self.unsent_name, step)
        self._log_end(datetime.now(UTC), "stopped", reason, logging.ERROR)

    def _send(self, step: Transaction[Any]) -> Any:
        return self.process.send_or_leave(self.unsent_name, step, self.claim.lease)

    def _done(
        self, verdict: Verdict, *, reason: str = "", error: str = "", result: str | None = None
    ) -> Done:
        attempt = self.claim.attempt
        return self.claim.opened.record.ended(
            verdict,
            nonce=attempt.nonce,
            finished=datetime.now(UTC),
            reason=reason,
            token=self.claim.token,
            host=HOST,
            pid=self.process.pid,
            worker=attempt.worker,
            started=attempt.since,
            error=error,
            result=result,
        )

    def _log_end(self, at: datetime, how: str, why: str, level: int = logging.INFO) -> None:
        attempt, why = self.claim.attempt, why.partition("\n")[0]  # Celery logs an error in full
        logger.log(
            level,
            "%s ended on %s, token %d, after %.3f s: %s",
            *(self.delivery, attempt.holder, self.claim.token),
            *((at - attempt.since).total_seconds(), f"{how}, {why}" if why else how),
        )


def _due(when: object) -> datetime:
    """Convert a retry's `when` to a time. Celery gives seconds from now, a time, or None for at once."""
    if isinstance(when, datetime):
        return when if when.tzinfo else when.replace(tzinfo=UTC)
    seconds = float(when) if isinstance(when, (int, float)) else 0.0
    return datetime.now(UTC) + timedelta(seconds=seconds)
