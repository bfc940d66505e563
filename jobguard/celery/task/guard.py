"""Run the body of a scheduled run: claim the attempt, call the body, and record how it ended.

    claim ──▶ body ──▶ its end: see body_end.py
      └──▶ no claim: see message_fate.py

Invariant: no body runs without a claim, unless the store is unreachable and the job's `no_quorum` policy
allows it. No run is called "ran" if the store rejected that outcome.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NoReturn

import msgspec
from celery import Celery, signals
from celery.states import RETRY
from celery.utils.log import get_logger
from celery.worker.state import revoked

from jobguard.body import current
from jobguard.body.checkpoints import StoredProgress
from jobguard.celery import compat
from jobguard.celery.compat import Context, Task
from jobguard.celery.task import body_end, subtasks
from jobguard.celery.task.body_end import BodyEnd, ClaimStep, How, ending
from jobguard.celery.task.body_output import BodyOutput
from jobguard.celery.task.claiming import Claim, claim
from jobguard.celery.task.messages import resend, saved_results
from jobguard.celery.task.messages.delivery import CannotClaim, Delivery, Dropped, Revoked, noted, notes_of
from jobguard.celery.task.messages.message_fate import FOR_ROOM_S, NotRun
from jobguard.celery.task.pool import stacks
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import ActivityReport, WorkerDirectory
from jobguard.celery.task.rejected import recorded_result
from jobguard.celery.task.stopping import CLAIM_TAKEN, LEASE_ENDED, RunAborted
from jobguard.celery.task.tracing import describe_span
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.errors import JobguardError, LockLost, NotGuarded
from jobguard.etcd.txn import get_prefix_op, ranges_read
from jobguard.etcd.wire import KeyValue
from jobguard.inputs import tracebacks
from jobguard.runs import checkpoints, claim_endings
from jobguard.runs.keys import Keys, Occurrence, cluster_name
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Active, Done, Ground, Open, Outcome, Verdict
from jobguard.runs.recovery import DEADLINE_GRACE
from jobguard.runs.restore import RESTORED, is_from_backup
from jobguard.runs.transaction_parts import Transaction, Written
from jobguard.settings import Settings
from jobguard.system.clock import boottime

logger = get_logger(__name__)

# A body begins within this time after its claim, unless the process was frozen.
_SOON_S = 1.0
_ASK_S = 1.0
_SHUTTING_DOWN = "its worker is shutting down"
_HELD = "a deploy holds the jobs"


class TaskGuard:
    """Makes the tasks of a Celery app ask the store before their bodies run."""

    def __init__(self, app: Celery) -> None:
        compat.keep_receivers_in_one_list(signals.task_postrun)
        self._app = app
        self._processes: dict[int, PoolProcess] = {}

    def run(self, task: Task, request: Context, header: object, body: Callable[[], Any]) -> Any:
        """Claim a scheduled run and call its body. Raises Ignore if the body must not run."""
        delivery = Delivery.read(task, request, header)
        notes = notes_of(request)
        try:
            process = self.own_process()
            process.mark_guarded(task.name)
        except OSError as error:
            why = f"its process cannot share files with its worker: {error}"
            resend.drop(
                delivery,
                delivery.fate(NotRun.CANNOT_CLAIM),
                why,
                level=logging.ERROR,
                error=CannotClaim(why, error),
            )
        body = partial(body_end.failing_at_exit, body, in_pool_process=process.report_file is not None)
        try:
            claimed = claim(process, delivery)
            policy = process.policy(delivery.header.job)
            has_claim = isinstance(claimed, Claim)
            notes.parent = subtasks.as_parent(delivery.header, policy, request.id, has_claim=has_claim)
            if isinstance(claimed, Done):
                return recorded_result(claimed, delivery)
            if isinstance(claimed, RunWithoutStore):
                return body_end.run(process, partial(claimed.call, body), claimed.record)
            notes.claimed = claimed.stoppable, claimed.lease
            run = ClaimedRun.start(process, claimed, delivery, delivery.nonce)

            def begin() -> Any:
                tokens = claim_tokens(process, [claimed], process.keys.active(delivery.occurrence))
                if why := run.why_gone(tokens):
                    raise RunAborted(why)
                return body()

            return body_end.run(process, partial(run.call, begin), run.record)
        except Dropped:
            # At the signal `task_postrun`, held_hooks.py frees the memory that this error holds.
            _hear_of_ends()
            raise
        finally:
            if notes.hand_over is None:
                process.report_end(delivery.nonce)

    def reports(self) -> list[ActivityReport]:
        """List the bodies that run in threads or greenlets of this process. A prefork pool has none."""
        process = self._processes.get(os.getpid())
        return process.reports() if process is not None else []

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


def claim_tokens(process: PoolProcess, claims: Sequence[Claim], prefix: bytes) -> dict[bytes, int] | None:
    """Return the tokens of the claims below `prefix`, by key, if this process was frozen after `claims`.

    During the freeze, an operator may have released a run, and it may have run elsewhere. Returns None if the
    process was not frozen, or if the store does not answer. The caller then goes by the lease.
    """
    if all(boottime() - claim.sent_at < _SOON_S for claim in claims):
        return None
    try:
        answer = process.client.txn(success=(get_prefix_op(prefix),), timeout=_ASK_S)
    except JobguardError:
        return None
    (active,) = ranges_read(answer)
    return {kv.key: kv.create_revision for kv in active}


def _hear_of_ends() -> None:
    # Connect only when it is first needed, so that other workers do not pay for a call after every task.
    signals.task_postrun.connect(after_delivery, weak=False, dispatch_uid=__name__)


def after_delivery(task: Task, state: str, **_: Any) -> None:
    """Let a task's next retry begin, after Celery has stored the state of the current one."""
    # All retries store their state under one result key. If the next retry began earlier, it might end before
    # Celery stores "RETRY" for this one. That would overwrite the final result, and callers would wait
    # forever. The result backend looks for a final result before it writes, but not in one atomic step.
    # celery-aio-pool keeps the delivery in the task's default request.
    for request in (task.request, compat.default_request(task)):
        if (notes := noted(request)) and notes.hand_over:
            hand_over = notes.hand_over
            notes.hand_over = None
            hand_over(state)


@dataclass(slots=True)
class ClaimedRun:
    """An attempt that this process has claimed. It calls the body, and records how that ended.

    If the store is down, the outcome is left to the main process in the file `unsent_name`. A run `in_batch`
    shares its body with other runs, so a checkpoint does not say where to resume. `progress` is None until
    the body starts.
    """

    process: PoolProcess
    claim: Claim
    delivery: Delivery
    unsent_name: str
    in_batch: bool = False
    progress: StoredProgress | None = None
    _why_leaving: str = ""
    output: BodyOutput = field(default_factory=BodyOutput)

    @classmethod
    def start(cls, process: PoolProcess, claim: Claim, delivery: Delivery, unsent_name: str) -> ClaimedRun:
        """Return the run whose body may now be called. Raises Ignore if the run must not start."""
        # A retry's header may lack the mark that the run's record has.
        if claim.opened.record.own_call and not delivery.header.own_call:
            delivery = delivery.as_own_call()
        run = cls(process, claim, delivery, unsent_name)
        # If the store was restored from a backup, this run may have started after the backup was made. The
        # leading beat ends all such runs, but a message may arrive before it has done so.
        if is_from_backup(claim.opened.record, cluster_name(process.client.cluster_id())):
            run._end_unstarted(Verdict.MISSED, RESTORED, Ground.RESTORED)
        run.end_if_late()
        logger.info("%s started on %s, token %d", delivery, claim.attempt.holder, claim.token)
        return run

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

    def _end_unstarted(self, verdict: Verdict, reason: str, ground: Ground = Ground.OTHER) -> NoReturn:
        with self.process.recording():
            self._finish(verdict, reason=reason, ground=ground)
        resend.drop(self.delivery, self.delivery.fate(NotRun.OVER), reason)

    def why_gone(self, tokens: Mapping[bytes, int] | None) -> str:
        """Return why the claim is gone, or "" if it holds. `tokens` is the result of `claim_tokens`."""
        if not self.process.holds(self.claim.lease):
            return LEASE_ENDED
        key = self.process.keys.active(self.delivery.occurrence)
        return CLAIM_TAKEN if tokens is not None and tokens.get(key) != self.claim.token else ""

    def call(self, body: Callable[[], Any]) -> Any:
        process = self.process
        claim = self.claim
        check = partial(process.check, self.delivery, claim.stoppable, claim.lease)
        self.progress = StoredProgress(
            client=process.client,
            keys=process.keys,
            run=self.delivery.occurrence,
            claim=process.keys.active(self.delivery.occurrence),
            token=claim.token,
            check=check,
            lost=claim.opened.record.lost,
            opened=claim.opened.create_revision,
            found=checkpoints.of_run(claim.checkpoint, claim.opened.create_revision),
            revision=claim.checkpoint.mod_revision if claim.checkpoint else 0,
            may_resume=not self.in_batch,
            after_resumable=self._leave_if_asked_to,
            yields_to_holds=True,
            on_read=partial(process.expect_rerun, claim.stoppable),
            is_spared=claim.stoppable.sparing.keeps_claim,
            token_now=partial(_token_now, process, claim),
        )
        run = self.delivery.as_run(claim.token, process.client.cluster_id(), check, self.progress)
        describe_span(run)
        watched = process.watched(claim.stoppable, claim.lease, may_stop=claim.may_stop)
        readable = stacks.readable(process, claim.stoppable)
        logged = self.output.collected(process, claim.attempt.nonce)
        with current.RUN.set_to(run), readable, logged, watched:
            return claim.stoppable.call(body)

    def _leave_if_asked_to(self) -> None:
        """Raise HandedOver at a checkpoint if the worker is shutting down, or a deploy holds the jobs."""
        delivery = self.delivery
        body = notes_of(delivery.request).body
        # The next attempt is the call in the schedule, so it cannot continue a retry with other arguments.
        is_other_call = delivery.header.own_call and delivery.r > 0
        if is_other_call or body.retry_at:
            return
        if self.process.directory.is_shutting_down():
            self._why_leaving = _SHUTTING_DOWN
        elif self.progress and self.progress.is_held:
            self._why_leaving = _HELD
        else:
            return
        body.asked_to_leave = True
        raise current.HandedOver(self._why_leaving)

    # --- outcomes ---

    def record(self, end: BodyEnd) -> None:
        """Record how the body ended. Raises LockLost if its result must not count."""
        request = self.delivery.request
        progress = self.progress
        if progress:
            progress.commits.close()
            # This hook refers to the run. The cycle would keep a large result until the garbage is collected.
            progress.after_resumable = lambda: None
        notes = notes_of(request)
        refused = bool(progress and progress.is_interrupted)
        flagged = self.claim.stoppable.flagged
        ended = ending(end, notes.body, flagged=flagged, refused=refused, revoked=request.id in revoked)
        match ended.step:
            case ClaimStep.FINISH:
                how: dict[str, Any] = {"reason": ended.reason, "error": ended.error, "ground": ended.ground}
                if end.how is How.RETURNED and ended.verdict is Verdict.RAN:
                    self.output.returned = end.value
                    result = saved_results.encode_result(self.delivery.task, request, end.value)
                    how |= saved_results.for_verdict(result, self.delivery.header.result_key)
                traceback = ""
                if end.how is How.RAISED and ended.error:
                    traceback, how["failed_in"] = tracebacks.described(
                        end.value, self.delivery.task.__module__
                    )
                is_replaced = end.how is How.IGNORED and notes.body.workflow
                self._finish(ended.verdict, traceback, is_replaced, **how)
            # The retry may begin only when Celery has finished this delivery.
            case ClaimStep.RETRY:
                _hear_of_ends()
                notes.hand_over = partial(self._end_delivery, notes.body.retry_at or datetime.now(UTC))
            case ClaimStep.HAND_OVER:
                self._leave_to_next_attempt()
            case ClaimStep.GIVE_BACK:
                self._give_back()
            case ClaimStep.LOSE:
                lost = self.abandon(ended.reason)
                # Celery would take other BaseExceptions for the body's result, so callers would wait forever.
                if flagged or end.how not in (How.KILLED, How.SHUT_DOWN):
                    raise lost

    def _leave_to_next_attempt(self) -> NoReturn:
        """Open the next attempt, and raise Ignore. That attempt has another task id, and calls the links."""
        claim = self.claim
        now = self.process.client.store_time()
        keys = self.process.keys
        expires = bool(self.delivery.request.expires)
        step = claim_endings.hand_over(
            keys, claim.opened.record, token=claim.token, claimed=claim.attempt, at=now, expires=expires
        )
        answer = self._send(step)
        if isinstance(answer, claim_endings.ClaimGone):
            raise self.abandon(CLAIM_TAKEN) from None
        why = f"{self._why_leaving}; attempt {claim.attempt.n + 1} continues at its checkpoint"
        self._log_end(datetime.now(UTC), Outcome.HANDED_OVER, why)
        resend.carry_out(self.delivery, self.delivery.fate(NotRun.OVER), why)
        raise Revoked(why) from None

    def _comes_back_late(self) -> bool:
        """Whether a run that finds no room now would miss its deadline at its next try."""
        record = self.claim.opened.record
        if record.claimed or record.deadline is None:
            return False
        return (
            self.process.client.store_time() + timedelta(seconds=FOR_ROOM_S)
            > record.deadline + DEADLINE_GRACE
        )

    def _give_back(self) -> None:
        keys = self.process.keys
        delivery = self.delivery
        claim = self.claim
        why = notes_of(delivery.request).body.found_no_room
        if why and self._comes_back_late():
            self._end_unstarted(
                Verdict.LATE, f"its task's limit had no room before its start_deadline: {why}"
            )
        step = claim_endings.give_back(
            keys, delivery.occurrence, attempt=claim.attempt, lease=claim.lease.id, delete_child=False
        )
        self._send(step, is_given_back=True)
        self._log_end(datetime.now(UTC), "given back", "its message comes again")
        if why:
            resend.drop(delivery, delivery.fate(NotRun.NO_ROOM), why)
        resend.carry_out(delivery, delivery.fate(NotRun.HANDED_BACK))

    def _finish(self, verdict: Verdict, traceback: str = "", is_replaced: bool = False, **how: Any) -> None:
        """Write the run's verdict, or that the run waits for its subtasks or its workflow.

        Raises LockLost if a success cannot be recorded.
        """
        keys = self.process.keys
        run = self.delivery.occurrence
        claim = self.claim
        done = verdict_of(claim.opened.record, claim.attempt, claim.token, verdict, **how)
        kept = self.output.added_to(claim.attempt, verdict)
        notes = notes_of(self.delivery.request)
        store_time = self.process.client.store_time
        waiting = None
        if verdict is Verdict.RAN:
            policy = self.process.policy(run.job)
            waiting = subtasks.awaited(self.delivery.request, done, policy, is_replaced=is_replaced)
        step = claim_endings.finish(
            keys,
            run,
            token=claim.token,
            done=done,
            attempt=claim.attempt,
            traceback=traceback,
            has_checkpoint=bool(self.progress and self.progress.revision),
            with_output=kept,
            counts_late=self._counts_late,
            is_complete=verdict is Verdict.RAN and not self._has_noticed_loss,
            kept_open=claim_endings.waiting_record(claim.opened.record, waiting, store_time())
            if waiting
            else None,
            account=subtasks.opened_account(notes),
        )
        answer = self._send(step)
        if isinstance(answer, Written) or (answer is None and self._counts_late):
            if waiting is None:
                self._log_end(done.finished, verdict, done.reason or done.error)
            elif waiting.workflow:
                self._log_end(done.finished, Outcome.REPLACED, "the run ends with its workflow")
            else:
                self._log_end(done.finished, Outcome.RETURNED, "the run ends with its subtasks")
            return
        if answer is None:
            text = "its outcome could not be recorded in time; the worker keeps trying"
        else:
            by = f", and {answer.holder.holder} holds it now" if answer.holder else ""
            ended = f"; the verdict was {answer.done.verdict} already" if answer.done else ""
            text = f"its claim (token {self.claim.token}) was gone{by}{ended}: not recorded as {done.verdict}"
        logger.error("%s: %s", self.delivery, text)
        if done.verdict is Verdict.RAN:
            raise LockLost(f"{self.delivery} finished, but {text}")

    def _end_delivery(self, eta: datetime, state: str) -> None:
        try:
            with self.process.recording():
                self._open_next_retry(eta)
        except LockLost as lost:
            # The retry will be rejected, so its callers would wait forever.
            if state == RETRY:
                saved_results.store_failure(self.delivery.task, self.delivery.request, lost)
        finally:
            self.process.report_end(self.delivery.nonce)

    def _open_next_retry(self, eta: datetime) -> None:
        """End this retry and open the next one, due at `eta`. Raises LockLost if the claim is gone."""
        # Beats compare `eta` with the store's clock. If this host's clock is behind, they would think the
        # retry overdue and send it again. A clock that is ahead does no harm.
        eta += timedelta(seconds=max(self.process.client.clock_offset() or 0.0, 0.0))
        attempt = self.claim.attempt
        record = self.claim.opened.record
        notes = notes_of(self.delivery.request)
        step = claim_endings.retry(
            self.process.keys,
            # Beats look for the retry's message in this queue.
            msgspec.structs.replace(record, queue=notes.queue or record.queue),
            token=self.claim.token,
            claimed=attempt,
            ended=msgspec.structs.replace(
                attempt, outcome=Outcome.RETRY, ended=datetime.now(UTC), error=notes.body.retry_error
            ),
            eta=eta,
            own_call=notes.own_call,
            is_replaced=notes.body.retry_at is None,
        )
        match self._send(step):
            case Written():
                self._log_end(datetime.now(UTC), "retry", f"attempt {attempt.n}.{attempt.r + 1} follows")
            case None:
                logger.warning("%s asked for a retry; the worker keeps trying to record that", self.delivery)
            case claim_endings.ClaimGone():
                logger.error("%s: its claim was gone when it asked for a retry", self.delivery)
                raise LockLost(f"{self.delivery} cannot be retried: its claim was lost")

    def abandon(self, reason: str) -> LockLost:
        """Free the claim, and record the attempt as lost. Returns the error that the callers get."""
        keys = self.process.keys
        run = self.delivery.occurrence
        claim = self.claim
        step = abandoning(keys, run, claim.attempt, claim.token, reason, self.output.log)
        if self.process.watchdog.is_retiring:
            self.process.leave_unsent(self.unsent_name, step)
        else:
            self.process.send_briefly(self.unsent_name, step, time.monotonic() + 1.0)
        self._log_end(datetime.now(UTC), "stopped", reason, logging.ERROR)
        return LockLost(f"{self.delivery} was stopped: {reason}")

    @property
    def _counts_late(self) -> bool:
        """Whether the body's outcome counts even if the store gets it only after the lease has expired.

        It counts if the body is spared, and neither `check()` nor a checkpoint has raised, so that its work
        is done. The store still rejects the outcome if the attempt was given up meanwhile.
        """
        return self.claim.attempt.spared_s > 0 and not self._has_noticed_loss

    @property
    def _has_noticed_loss(self) -> bool:
        """Whether `check()` or a checkpoint has raised, so that the body may have left work undone."""
        return self.claim.stoppable.warned or bool(self.progress and self.progress.was_refused)

    def _send[T](self, step: Transaction[T], *, is_given_back: bool = False) -> T | None:
        process = self.process
        timeout_s = math.inf
        if self.claim.entry:
            process.note_ending(self.claim.entry, step, is_given_back=is_given_back)
        # Callers and the next task need not wait for the store, unless the main process is about to end.
        if self._counts_late and not process.directory.is_shutting_down():
            timeout_s = process.settings.timeout if process.lease().id else _ASK_S
        return process.send_or_leave(self.unsent_name, step, self.claim.lease, timeout_s)

    def _log_end(self, at: datetime, how: str, why: str, level: int = logging.INFO) -> None:
        # The first line is enough, because Celery logs the error in full.
        attempt = self.claim.attempt
        why = why.partition("\n")[0]
        logger.log(
            level,
            "%s ended on %s, token %d, after %.3f s: %s",
            *(self.delivery, attempt.holder, self.claim.token),
            *((at - attempt.since).total_seconds(), f"{how}, {why}" if why else how),
        )


def _token_now(process: PoolProcess, claim: Claim, stored: KeyValue | None) -> int:
    """Return the token for checkpoints after the claim's key has expired, or 0 if the claim is gone."""
    if not claim.stoppable.sparing.keeps_claim or process.holds(claim.lease):
        return 0
    # The main process will write the key again, or else stop the body.
    if stored is None:
        return claim.token
    return stored.create_revision if decode(stored.value, Active) == claim.attempt.as_active() else 0


def verdict_of(opened: Open, claim: Active, token: int, verdict: Verdict, **how: Any) -> Done:
    """Return the verdict of a run that ends now, under this claim. `how` has further fields of `Done`."""
    who = {"host": claim.host, "pid": claim.pid, "worker": claim.worker, "nonce": claim.nonce}
    return opened.ended(verdict, token=token, started=claim.since, finished=datetime.now(UTC), **who, **how)


def abandoning(
    keys: Keys,
    occurrence: Occurrence,
    claim: Active,
    token: int,
    reason: str,
    log: str | None = None,
    *,
    killed: bool = False,
) -> Transaction[bool]:
    """Return the step that frees a claim as lost. The leading beat then decides by the policy `on_lost`."""
    attempt = claim.as_attempt(
        outcome=Outcome.LOST, ended=datetime.now(UTC), error=reason, log=log, killed=killed
    )
    return claim_endings.abandon(keys, occurrence, token=token, attempt=attempt)
