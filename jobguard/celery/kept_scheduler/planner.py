"""jobguard's scheduler, with the jobs of a project's own scheduler in place of `beat_schedule`.

Every beat sees the same table, so the leader always installs what it reads, whatever the version of its code.

Invariant: a leader changes the stored schedule only by a reading that began after it was elected. Until it
has one, it plans the jobs as they are stored.
"""

import time
from collections.abc import Container
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat.entries import Job
from jobguard.celery.beat.original_jobs import OTHER_CALL
from jobguard.celery.beat.plan_and_publish import OwnMessage, Sent
from jobguard.celery.beat.scheduler import Scheduler, Term
from jobguard.celery.kept_scheduler.count_runs import RunCounter
from jobguard.celery.kept_scheduler.imported_copies import take_over_copies
from jobguard.celery.kept_scheduler.main_thread import MainThread, Snapshot
from jobguard.celery.kept_scheduler.own_messages import send_through
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import digest_of
from jobguard.runs.transaction_parts import Fence

logger = get_logger("jobguard.beat")

_FIRST_READING_S = 3.0
_SENDING_S = 5.0
_RELOADED_MAX = 100  # if more jobs have changed, the beat reads the whole stored schedule again
_TIDY_S = 600.0


@dataclass(slots=True)
class _Following:
    """How far one term of leadership has followed the scheduler."""

    term: int
    counter: RunCounter
    slow: dict[tuple[Occurrence, int, int], Future[Sent | OwnMessage]] = field(default_factory=dict)
    snapshot: Snapshot | None = None
    has_taken_over: bool = False  # the imported copies, and the runs that earlier leaders did not count
    tidy_at: float = 0.0


class Planner(Scheduler):
    """Plans the jobs that the main thread reads from the project's scheduler."""

    def __init__(self, app: Celery, main: MainThread) -> None:
        self._main, self._source = main, main.source.name
        self._following = _Following(0, RunCounter(main))
        super().__init__(app)

    def setup_schedule(self) -> None:
        self._store()
        self.old_schedulers = {}
        logger.info("jobguard: the schedule comes from %s", self._source)

    def _own_jobs(self) -> dict[str, Job]:
        return self._main.snapshot.reading.jobs

    def _unsent(self) -> tuple[dict[str, str], str]:
        return self._main.snapshot.reading.unsent, self._main.why_unreadable()

    # --- following the scheduler ---

    def _new_term(self, fence: Fence) -> Term:
        self._following = _Following(self._main.begin_term(_FIRST_READING_S), RunCounter(self._main))
        term = super()._new_term(fence)
        term.duties["the counts of the runs"] = partial(self._after_upkeep, term)
        return term

    def _after_upkeep(self, term: Term) -> None:
        self._following.counter.round(term.leader, term.upkeep.open_runs)
        self._drop_slow_messages(but=term.upkeep.open_runs)

    def _drop_slow_messages(self, but: Container[Occurrence] = ()) -> None:
        slow = self._following.slow
        for key in [key for key in slow if key[0] not in but]:
            slow.pop(key).cancel()

    def _end_term(self) -> None:
        self._main.end_term()
        self._drop_slow_messages()
        super()._end_term()

    def _apply_changes(self, term: Term) -> None:
        super()._apply_changes(term)
        following, snapshot, definitions = self._following, self._main.snapshot, term.leader.definitions
        changed: list[str] = []
        if snapshot is not following.snapshot:
            old, new, is_current = definitions.code, snapshot.reading.jobs, snapshot.term == following.term
            changed = [name for name in old.keys() | new.keys() if old.get(name) is not new.get(name)]
            if is_current != definitions.is_code_current or len(changed) > _RELOADED_MAX:
                term.begun = False
            following.snapshot, definitions.code, definitions.is_code_current = snapshot, new, is_current
        if time.monotonic() >= following.tidy_at:
            following.tidy_at = time.monotonic() + _TIDY_S
            changed += definitions.finished_long_ago(term.leader.clock())
        if term.begun:
            term.leader.reload_jobs(*sorted(set(changed)))

    def _begin(self, term: Term) -> None:
        following = self._following
        is_first = term.leader.definitions.is_code_current and not following.has_taken_over
        if is_first:
            take_over_copies(term.leader, self._source)
        super()._begin(term)
        if is_first:
            following.counter.find_earlier_runs(term.leader)
            following.has_taken_over = True

    # --- sending ---

    def _entry(self, job: Job) -> Any:
        return job.entry or super()._entry(job)

    def _send(self, record: Open, job: Job, producer: Any) -> Sent | OwnMessage:
        if job.source != self._source:
            return super()._send(record, job, producer)
        is_in_store_alone = job.stored is not None and not job.stored.portable  # such as a finished one-off
        is_untrusted = bool(self._refusal(job))  # so its own entry is sent instead
        if self._main.source.sends_itself or is_in_store_alone or is_untrusted:
            return self._send_in_main_thread(record, job)
        sent = super()._send(record, job, producer)
        if sent is Sent.YES or isinstance(sent, OwnMessage):  # the latter for a broadcast
            self._following.counter.sent(record)
        return sent

    def _send_in_main_thread(self, record: Open, job: Job) -> Sent | OwnMessage:
        """Have the scheduler send a run. If that takes long, a later call for the run gets the outcome."""
        slow, key = self._following.slow, (record.occurrence, record.n, record.r)
        is_behind = not all(each.done() for each in slow.values())
        send = partial(self._send_through_scheduler, record, job, self._following.counter)
        sending = slow.pop(key, None) or self._main.call(send)
        if not wait([sending], 0.0 if is_behind else _SENDING_S).done:
            logger.warning("jobguard: %s has not sent %s yet", self._source, job.name)
            slow[key] = sending
            return Sent.NOT_YET
        try:
            return sending.result()
        except Exception as error:  # noqa: BLE001 - the scheduler may raise anything
            logger.error("jobguard: %s could not send %s: %s", self._source, job.name, error)
            return self._after_failure(job.name, error)

    def _send_through_scheduler(self, record: Open, job: Job, counter: RunCounter) -> Sent | OwnMessage:
        source = self._main.source
        try:
            entry = source.entry_to_send(job)
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            logger.error("jobguard: %s is sent later, because its entry cannot be read: %s", job.name, error)
            return Sent.NOT_YET
        if entry is None:
            return OwnMessage(unguarded=f"{self._source} no longer has this entry, so it sent no message")
        is_same_call = entry.task == job.task and job.digest in ("", digest_of(entry.args, entry.kwargs))
        if record.claimed and not is_same_call and (job.stored or source.reads_table):
            return OwnMessage(refused=OTHER_CALL)
        options = self._timed(record, entry.options or {})
        sent = send_through(source, entry, options, self._header(record) | {"own_call": True})
        counter.sent(record)
        return sent
