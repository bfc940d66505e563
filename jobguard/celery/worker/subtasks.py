"""Report to the store, once a second, which subtasks this worker has sent, and how those that it ran ended.

Outcomes are noted in the main process, because only that sees all of them: also a killed pool process, a hard
time limit, and an expired message. They wait in memory while the store is unreachable.

Invariant: only a final outcome is reported. If another delivery follows, that one reports.

Invariant: a subtask's outcome is stored no earlier than the count of the tasks that it has sent. So a run
with no outstanding subtask has none to come.
"""

import os
import threading
import time
from collections import deque
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded
from celery.utils.log import get_logger
from celery.worker.state import revoked

from jobguard.celery.compat import context_of
from jobguard.celery.task.delivery import Dropped, Revoked
from jobguard.celery.task.subtasks import Counter, leads_to, locked, read_counter
from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError, Skipped
from jobguard.inputs.masking import error_text, kept_text
from jobguard.runs import subtasks
from jobguard.runs.records.encoding import encode
from jobguard.runs.subtasks import ERROR_TEXT_MAX, SUBTASK, Origin, Report, SubtaskEnd, read_subtask

if TYPE_CHECKING:
    from jobguard.celery.compat import Request
else:
    Request = object  # `guarded_request` supplies the real class

logger = get_logger(__name__)

REPORT_S = 1.0
_BUSY_S = 0.5  # then the thread's other work comes first
_IDLE_S = 60.0
"""A counter is removed after so long without a send. A run that the store does not know is forgotten then."""
_WAITING_MAX = 200_000  # outcomes; about 50 MB
_TRIES = 3


class SubtaskReports:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._noted: deque[tuple[Origin, SubtaskEnd, bool]] = deque()
        self._unsent: dict[Origin, Report] = {}
        self._unknown_since: dict[Origin, float] = {}
        self._counters: dict[str, tuple[Counter, float]] = {}  # by path: as last read, and since when
        self._reporting = threading.Lock()

    def note(self, headers: dict[str, Any], error: str, *following: object, is_last: bool = True) -> None:
        """Note a subtask's outcome. `following` is its chain and its chord, which a failure ends, too."""
        subtask = read_subtask(headers.get(SUBTASK), headers["id"])
        if subtask is None or subtask.origin.ns != self._shared.keys.namespace:
            return
        ends_workflow = bool(subtask.workflow) and (
            is_last
            if subtask.task_id == subtask.workflow
            else error and leads_to(subtask.workflow, *following)
        )
        ended = SubtaskEnd(subtask, headers["task"], datetime.now(UTC), error[:ERROR_TEXT_MAX])
        self._noted.append((subtask.origin, ended, bool(ends_workflow)))

    def on_unknown_task(self, message: Any, exc: BaseException, **_: object) -> None:
        """Receive Celery's signal for a message that it discards, because this worker lacks its task."""
        if SUBTASK in (message.headers or ()):
            self.note(message.headers, error_text(exc))

    def report(self, busy_s: float = _BUSY_S) -> float:
        """Store what is new, for up to `busy_s` seconds. Return the seconds until the next call."""
        with self._reporting:
            unread = self._collect()
            until = time.monotonic() + busy_s
            for origin in list(self._unsent):
                if time.monotonic() > until:
                    return 0.0
                report = self._unsent[origin] = self._unsent.pop(origin)  # the others come first next time
                if unread and self._shared.directory.subtask_counter(encode(origin).decode()) in unread:
                    continue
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
        self.report(timeout_s)
        if self._unsent:
            jobs = ", ".join(sorted({each.job for each in self._unsent}))
            logger.warning("jobguard: some subtasks of %s could not be reported", jobs)

    def _collect(self) -> set[str]:
        """Gather the outcomes, and then the counters. Return the paths of the counters that were in use."""
        directory, namespace = self._shared.directory, self._shared.keys.namespace
        room = _WAITING_MAX - sum(len(each.ended) for each in self._unsent.values())
        noted = [self._noted.popleft() for _ in range(len(self._noted))]
        # Read second, so that no subtask that has failed and then returned is stored as a success alone.
        failed = (msgspec.json.decode(each, type=SubtaskEnd) for each in directory.take_failed_subtasks())
        noted += (
            (each.subtask.origin, each, False) for each in failed if each.subtask.origin.ns == namespace
        )
        for count, (origin, ended, ends_workflow) in enumerate(noted):
            if ended.subtask.sender and (count < room or ends_workflow):
                report = self._unsent.setdefault(origin, Report())
                report.ended.append(ended)
                report.workflow = report.workflow or (ended if ends_workflow else None)
        unread = set()
        for path in directory.subtask_counters():
            try:
                with locked(path, wait=False) as file:
                    self._read_counter(path, read_counter(file))
            except BlockingIOError:
                unread.add(path)
            except (OSError, msgspec.DecodeError) as error:
                logger.debug("jobguard: %s cannot be read: %r", path, error)
        return unread

    def _read_counter(self, path: str, counter: Counter | None) -> None:
        known, since = self._counters.get(path, (None, time.monotonic()))
        if counter and counter != known:
            self._counters[path] = counter, time.monotonic()
            report = self._unsent.setdefault(counter.origin, Report())
            report.sent[counter.sender] = counter.sent
            report.cut |= counter.cut
        elif time.monotonic() - since > _IDLE_S:
            os.unlink(path)
            del self._counters[path]

    def _store(self, origin: Origin, report: Report) -> bool:
        """Try to store a report. Return whether nothing of it is left to do."""
        shared, keys = self._shared, self._shared.keys
        now, has_failures = shared.client.store_time(), any(each.error for each in report.ended)
        seen = shared.send(subtasks.look(keys, origin.occurrence, now, has_failures=has_failures))
        if not (seen.is_open or seen.done_revision):
            # Its history is trimmed. Or it ran without the store, and its verdict is still on its way.
            since = self._unknown_since.pop(origin, time.monotonic())
            if time.monotonic() - since < _IDLE_S:
                self._unknown_since[origin] = since
            return origin not in self._unknown_since
        self._unknown_since.pop(origin, None)
        return shared.send(subtasks.store(keys, origin, seen, report))


class ReportsSubtask(Request):
    """Mixed into a task's Request class, to note the final outcome of a subtask's delivery."""

    _main: Any  # the MainProcess
    _is_noted = False
    _death = "its process was lost"  # the error, if Celery gives the task up for it

    def note_body_end(self, error: BaseException | None) -> None:
        """Note what the pool has returned: the error of the body, or None."""
        match error:
            case None | Revoked() | Skipped():  # by its `jobguard` option: another call does the work
                self._note("")
            case Retry() | Dropped() | Reject(requeue=True) | SystemExit() | KeyboardInterrupt():
                pass
            case Ignore():
                replaced = getattr(error, "jobguard_replaced", False)
                self._note(getattr(error, "jobguard_failure", ""), is_last=not replaced)
            case Reject():
                self._note(kept_text(f"rejected: {error.reason}"))
            case _:
                self._note(error_text(error))

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft and SUBTASK in self.request_dict:
            self._is_noted |= self.repeats_after_limit()  # type: ignore[attr-defined]
            self._note(error_text(TimeLimitExceeded(timeout)))
        super().on_timeout(soft, timeout)  # type: ignore[misc]

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        if SUBTASK in self.request_dict and not self._is_noted:
            self._death = error_text(getattr(exc_info.exception, "exc", None) or exc_info.exception)
        return super().on_failure(exc_info, *args, **kwargs)  # type: ignore[misc]

    def send_event(self, type: str, **fields: Any) -> None:
        """Notice that Celery gives up a task whose body has not ended. It calls this even without events."""
        if SUBTASK in self.request_dict:
            if type == "task-failed":
                self._note(self._death)
            elif type == "task-revoked" and fields.get("expired"):
                self._note("its message expired before a worker started it")
            elif type == "task-revoked" and self.id in revoked:
                self._note("it was revoked")
        super().send_event(type, **fields)

    def _note(self, error: str, *, is_last: bool = True) -> None:
        if not self._is_noted:
            self._is_noted = True
            following = (context_of(self).chain, context_of(self).chord) if error else ()
            self._main.subtasks.note(self.request_dict, error, *following, is_last=is_last)
