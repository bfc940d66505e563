"""Report to the store, once a second, which subtasks this worker has sent, and how those that it ran ended.

Outcomes are noted in the main process, because only that sees all of them: also a killed pool process, a hard
time limit, and an expired message. They wait in memory while the store is unreachable.

Invariant: only a final outcome is reported. If another delivery follows, that one reports.

Invariant: a subtask's outcome is stored no earlier than the count of the tasks that it has sent. So a run
with no outstanding subtask has none to come.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded
from celery.utils.log import get_logger
from celery.worker.state import revoked
from kombu.exceptions import KombuError

from jobguard.celery.compat import context_of
from jobguard.celery.task import canvas
from jobguard.celery.task.messages.delivery import Dropped, Revoked, retry_due, retry_error
from jobguard.celery.task.options.call_limit_option import CallLimitOption
from jobguard.celery.task.other_libraries import takes_batches
from jobguard.celery.task.subtasks import Counter, News, read_counter
from jobguard.celery.worker.held_subtasks import HeldSubtasks, taken
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError, Skipped
from jobguard.inputs.excerpts import cut
from jobguard.inputs.masking import error_text, kept_text
from jobguard.inputs.tracebacks import described_text
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.subtasks import ERROR_TEXT_MAX, SUBTASK, Cause, Origin, Subtask, read_subtask
from jobguard.runs.records.worker import Worker
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import ERRORS_MAX, EXPIRED, SubtaskEnd, SubtaskReport, SubtaskRetry

if TYPE_CHECKING:
    from jobguard.celery.compat import Request
else:
    # `guarded_request` supplies the real base class.
    Request = object

logger = get_logger(__name__)

REPORT_S = 1.0
# After reporting for this long, the thread does its other work first.
_BUSY_S = 0.5
_IDLE_S = 60.0
"""A counter is removed after this time without a send. A run that the store does not know is kept as long."""
# This many outcomes take about 50 MB.
_WAITING_MAX = 200_000
# This limit is for one run, between two reports.
_RETRIES_MAX = 10_000
_TRIES = 3


class _Raised(NamedTuple):
    """A traceback as Celery has printed it, and the module of the task that raised the error."""

    traceback: str
    module: str


class SubtaskReports:
    def __init__(self, shared: Shared, worker: Worker) -> None:
        self._shared = shared
        self._incarnation = worker.incarnation
        self.held = HeldSubtasks(worker.worker)
        # Each outcome comes with whether it ends a workflow, and with its traceback.
        self._noted: deque[tuple[SubtaskEnd, bool, _Raised | None]] = deque()
        self._retries: deque[SubtaskRetry] = deque()
        self._in_batches: deque[Subtask] = deque()
        self._unsent: dict[Origin, SubtaskReport] = {}
        self._unknown_since: dict[Origin, float] = {}
        # This has each counter by name, as it was last read, and when it last changed.
        self._counters: dict[str, tuple[Counter, float]] = {}
        self._reporting = threading.Lock()

    def read(self, headers: dict[str, Any]) -> Subtask | None:
        """Return a message's subtask, if a run of this worker's namespace has sent it."""
        subtask = read_subtask(headers.get(SUBTASK), headers["id"])
        return subtask if subtask and subtask.origin.ns == self._shared.keys.namespace else None

    def note(
        self,
        ended: SubtaskEnd,
        chain: object,
        chord: object,
        *,
        is_replaced: bool = False,
        raised: _Raised | None = None,
    ) -> None:
        """Note a subtask's outcome. Its `chain` and its `chord` were to follow it."""
        subtask = ended.subtask
        error = cut(ended.error, ERROR_TEXT_MAX)
        if subtask.task_id == subtask.workflow:
            ends_workflow = not is_replaced
        else:
            ends_workflow = bool(subtask.workflow and error) and canvas.leads_to(
                subtask.workflow, chain, chord
            )
        if error:
            chord = chord or canvas.cancelled_callback(chain)
            ended = replace(ended, error=error, cancels=canvas.task_names(chain))
        self._noted.append(
            (replace(ended, callback=canvas.identity(chord)) if chord else ended, ends_workflow, raised)
        )

    def note_retry(self, retry: SubtaskRetry) -> None:
        self._retries.append(retry)

    def note_batch(self, subtask: Subtask) -> None:
        """Note a subtask that celery-batches runs in its own way, so that its outcome is never seen."""
        self._in_batches.append(subtask)

    def on_unknown_task(self, message: Any, exc: BaseException, **_: object) -> None:
        """Receive Celery's signal for a message that it discards, because this worker lacks its task."""
        if SUBTASK in (message.headers or ()) and (subtask := self.read(message.headers)):
            following: dict[str, Any] = {}
            # The subtask has failed even if its message cannot be decoded.
            with suppress(KombuError):
                following = message.decode()[2] or {}
            ended = SubtaskEnd(subtask, message.headers["task"], datetime.now(UTC), error_text(exc))
            self.note(ended, following.get("chain"), following.get("chord"))

    def report(self, busy_s: float = _BUSY_S) -> float:
        """Store what is new, for up to `busy_s` seconds. Return the seconds until the next call."""
        with self._reporting:
            self._collect()
            until = time.monotonic() + busy_s
            for origin in list(self._unsent):
                if time.monotonic() > until:
                    return 0.0
                # Move this run to the end, so that the others come first next time.
                report = self._unsent[origin] = self._unsent.pop(origin)
                try:
                    if any(self._store(origin, report) for _ in range(_TRIES)):
                        del self._unsent[origin]
                except msgspec.DecodeError as error:
                    logger.warning("jobguard: subtasks of %s are not reported: %s", origin.job, error)
                    del self._unsent[origin]
                except JobguardError as error:
                    logger.debug("jobguard: subtasks are reported when the store is back: %r", error)
                    break
        return REPORT_S

    def finish(self, timeout_s: float) -> None:
        """Report for the last time, when the worker stops."""
        self.held.give_back()
        self.report(timeout_s)
        if self._unsent:
            jobs = ", ".join(sorted({origin.job for origin in self._unsent}))
            logger.warning("jobguard: some subtasks of %s could not be reported", jobs)

    def _report_of(self, origin: Origin) -> SubtaskReport:
        return self._unsent.get(origin) or self._unsent.setdefault(origin, SubtaskReport())

    def _collect(self) -> None:
        """Gather the outcomes, and then the counters."""
        directory = self._shared.directory
        namespace = self._shared.keys.namespace
        # Read what the worker holds before the outcomes, so that a subtask that is ending just now is in at
        # least one of the two.
        for origin, holding in self.held.changes():
            self._report_of(origin).holders[self._incarnation] = holding
        room = _WAITING_MAX - sum(len(report.ended) for report in self._unsent.values())
        noted = taken(self._noted)
        for subtask in taken(self._in_batches):
            self._report_of(subtask.origin).doubts[subtask.sender] = "tasks of celery-batches cannot report"
        for retry in taken(self._retries):
            report = self._report_of(retry.subtask.origin)
            sender = retry.subtask.sender
            report.retries[sender] = max(retry.due, report.retries.get(sender, retry.due))
            if len(report.retrying) < _RETRIES_MAX:
                report.retrying[sender, retry.subtask.number] = retry
        # Read the news after the outcomes, because a pool process leaves its news before its task ends.
        for news in (decode(encoded, News) for encoded in directory.take_subtask_news()):
            if news.origin.ns == namespace and news.ended:
                noted.append((news.ended, False, None))
            elif news.origin.ns == namespace:
                self._report_of(news.origin).callbacks.add(news.callback)
        for count, (ended, ends_workflow, raised) in enumerate(noted):
            report = self._report_of(ended.subtask.origin)
            if raised and len(report.tracebacks) < ERRORS_MAX and ended.error_key not in report.tracebacks:
                report.tracebacks[ended.error_key] = described_text(raised.traceback, raised.module)
            if count < room or ends_workflow:
                report.ended.append(ended)
                report.workflow = report.workflow or (ended if ends_workflow else None)
            else:
                report.cut = True
        self._read_counters()

    def _read_counters(self) -> None:
        for name in self._shared.directory.subtask_counters():
            try:
                self._read_counter(name)
            # A locked counter raises OSError, too. It is in use then, and must stay.
            except (OSError, msgspec.DecodeError) as error:
                logger.debug("jobguard: the counter %s is left as it is: %r", name, error)

    def _read_counter(self, name: str) -> None:
        directory = self._shared.directory
        known, since = self._counters.get(name, (None, time.monotonic()))
        if (counter := read_counter(directory, name)) and counter != known:
            self._counters[name] = counter, time.monotonic()
            report = self._report_of(counter.origin)
            report.sent[counter.name] = counter.series
            report.cut |= counter.cut
        elif time.monotonic() - since > _IDLE_S:
            with directory.files.locked(name, wait=False):
                if read_counter(directory, name) == known:
                    directory.files.remove(name)
                    del self._counters[name]

    def _store(self, origin: Origin, report: SubtaskReport) -> bool:
        """Try to store a report. Return whether nothing of it is left to do."""
        shared = self._shared
        keys = self._shared.keys
        now = shared.client.store_time()
        has_failures = any(end.error for end in report.ended)
        seen = shared.send(transactions.look(keys, origin.occurrence, now, may_fail=has_failures))
        if not seen.is_known:
            # The run's history was trimmed. Or it ran without the store, and its verdict is still on its way.
            since = self._unknown_since.pop(origin, time.monotonic())
            if time.monotonic() - since < _IDLE_S:
                self._unknown_since[origin] = since
            return origin not in self._unknown_since
        self._unknown_since.pop(origin, None)
        return shared.send(transactions.store(keys, origin, seen, report))


class ReportsSubtask(Request):
    """Mixed into a task's Request class, to note the final outcome of a subtask's delivery.

    `_is_terminated` is set by a revoke, which may name a stamp instead of the task's id. `_death` is the
    error to report if Celery gives the task up because its process died.
    """

    # This is the worker's MainProcess.
    _main: Any
    _subtask: Subtask | None = None
    _is_noted = False
    _is_terminated = False
    _death = "its process was lost"

    def note_receipt(self) -> None:
        self._subtask = subtask = self._main.subtasks.read(self.request_dict)
        if subtask and takes_batches(type(self.task)):
            self._main.subtasks.note_batch(subtask)
        elif subtask:
            self._main.subtasks.held.received(self, subtask)

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        super().on_accepted(*args, **kwargs)  # type: ignore[misc]
        if self._subtask:
            self._main.subtasks.held.started(self, self._subtask)

    def note_body_end(self, error: BaseException | None, traceback: str = "") -> None:
        """Note what the pool has returned: the error of the body with its traceback, or None."""
        match error:
            # If a call's `jobguard` option has skipped it, the pool process has left news of what that means.
            case None | Revoked() | Skipped():
                self._note("")
            case Retry() if self._subtask:
                count = context_of(self).retries + 1
                retry = SubtaskRetry(
                    self._subtask, self.task.name, retry_due(error), count, retry_error(error)
                )
                self._main.subtasks.note_retry(retry)
            case Dropped() | Reject(requeue=True) | SystemExit() | KeyboardInterrupt():
                pass
            case Ignore():
                replaced = getattr(error, "jobguard_replaced", False)
                self._note(getattr(error, "jobguard_failure", ""), is_replaced=replaced)
            case Reject():
                self._note(kept_text(f"rejected: {error.reason}"))
            case _:
                self._note(error_text(error), traceback=traceback)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft and SUBTASK in self.request_dict:
            self._is_noted |= self.repeats_after_limit()  # type: ignore[attr-defined]
            self._note(error_text(TimeLimitExceeded(timeout)))
        super().on_timeout(soft, timeout)  # type: ignore[misc]

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        if SUBTASK in self.request_dict and not self._is_noted:
            self._death = error_text(getattr(exc_info.exception, "exc", None) or exc_info.exception)
        try:
            return super().on_failure(exc_info, *args, **kwargs)  # type: ignore[misc]
        except Exception:
            # Celery could not store the failure, so it sends no event. Before 5.7, SystemExit causes that.
            self._note(self._death)
            raise

    def terminate(self, *args: Any, **kwargs: Any) -> None:
        self._is_terminated = True
        super().terminate(*args, **kwargs)  # type: ignore[misc]

    def send_event(self, type: str, **fields: Any) -> None:
        """Notice that Celery gives up a task whose body has not ended. It calls this even without events."""
        if SUBTASK in self.request_dict:
            is_revoked = self._is_terminated or self.id in revoked
            if type == "task-failed":
                self._note(self._death)
            elif type == "task-revoked" and fields.get("expired"):
                self._note(EXPIRED, Cause.EXPIRED)
            elif type == "task-revoked" and (is_revoked or not fields.get("terminated")):
                self._note("it was revoked")
        super().send_event(type, **fields)

    def _note(self, error: str, cause: str = "", *, is_replaced: bool = False, traceback: str = "") -> None:
        if self._subtask is None or self._is_noted:
            return
        self._is_noted = True
        name = self.task.name
        option: CallLimitOption | None = getattr(self.task, "_jobguard_option", None)
        ended = SubtaskEnd(
            self._subtask, name, datetime.now(UTC), error, cause, is_once=bool(option and option.per_run)
        )
        chain = context_of(self).chain if error else None
        raised = _Raised(traceback, self.task.__module__) if traceback else None
        self._main.subtasks.note(ended, chain, self.chord, is_replaced=is_replaced, raised=raised)
