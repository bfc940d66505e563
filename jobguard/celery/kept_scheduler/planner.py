"""jobguard's scheduler, with the jobs of a project's own scheduler in place of `beat_schedule`.

Every beat sees the same table, so the leader always installs what it reads, whatever the version of its code.

Invariant: a leader changes the stored schedule only by a reading that began after it was elected. Until it
has one, it plans the jobs as they are stored.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat.entries import Job
from jobguard.celery.beat.plan_and_publish import Leader, OwnMessage, Sent
from jobguard.celery.beat.scheduler import Scheduler, Term
from jobguard.celery.kept_scheduler.imported_copies import take_over_copies
from jobguard.celery.kept_scheduler.main_thread import MainThread, Snapshot
from jobguard.celery.kept_scheduler.own_messages import send_through
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import read, under
from jobguard.runs.records.encoding import decode_known
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.transaction_parts import Fence

logger = get_logger("jobguard.beat")

_FIRST_READING_S = 3.0
_SENDING_S = 5.0
_ONE_BY_ONE_MAX = 100  # if more jobs have changed, reading the whole stored schedule is faster
_TIDY_S = 600.0
_SCHEDULED = ("schedule", "catch-up")


@dataclass(slots=True)
class _Following:
    """How far one term of leadership has followed the scheduler."""

    term: int
    snapshot: Snapshot | None = None
    has_taken_over: bool = False  # the imported copies, and the runs that earlier leaders did not count
    tidy_at: float = 0.0


class Planner(Scheduler):
    """Plans the jobs that the main thread reads from the project's scheduler."""

    def __init__(self, app: Celery, main: MainThread) -> None:
        self._main, self._source = main, main.source.name
        self._following = _Following(0)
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
        self._following = _Following(self._main.begin_term(_FIRST_READING_S))
        return super()._new_term(fence)

    def _end_term(self) -> None:
        self._main.end_term()
        super()._end_term()

    def _apply_changes(self, term: Term) -> None:
        super()._apply_changes(term)
        following, snapshot, definitions = self._following, self._main.snapshot, term.leader.definitions
        changed: list[str] = []
        if snapshot is not following.snapshot:
            old, new, is_current = definitions.code, snapshot.reading.jobs, snapshot.term == following.term
            changed = [name for name in old.keys() | new.keys() if old.get(name) is not new.get(name)]
            if is_current != definitions.is_code_current or len(changed) > _ONE_BY_ONE_MAX:
                term.begun = False
            following.snapshot, definitions.code, definitions.is_code_current = snapshot, new, is_current
        if time.monotonic() >= following.tidy_at:
            following.tidy_at = time.monotonic() + _TIDY_S
            changed += definitions.finished_long_ago(term.leader.clock())
        for name in sorted(changed) if term.begun else ():
            term.leader.reload_job(name)

    def _begin(self, term: Term) -> None:
        is_first = term.leader.definitions.is_code_current and not self._following.has_taken_over
        if is_first:
            take_over_copies(term.leader, self._source)
        super()._begin(term)
        if is_first and self._main.source.counts_once:
            jobs = term.leader.jobs.values()
            runs = [(job.name, planned) for job in jobs for planned in self._uncounted(term.leader, job)]
            self._main.note_earlier_runs(self._following.term, runs)
        self._following.has_taken_over |= is_first

    def _uncounted(self, leader: Leader, job: Job) -> Iterator[datetime]:
        """Yield the runs that an earlier leader sent, but did not live to count in the job's row."""
        if job.row is None or job.since is None:
            return
        counted = max(job.row.last_run or job.row.changed or job.since, job.since)
        if leader.definitions.cursors[job.name].record.nominal <= counted:
            return
        keys = leader.keys
        ended = RangeRequest(
            key=keys.key("done", job.name, f"{counted.astimezone(UTC):%Y-%m-%dT%H:%M:%S}"),
            range_end=prefix_end(keys.prefix("done", job.name)),
        )
        asked = [ended, under(keys.prefix("open", job.name)), under(keys.prefix("running", job.name))]
        dones, opens, claims = read(leader.client, asked).ranges
        claimed = {keys.occurrence(kv.key) for kv in claims}
        sent: list[Open | Done] = [
            *(
                each
                for each in decode_known((kv.value for kv in dones), Done)
                if each.verdict not in (Verdict.MISSED, Verdict.SKIPPED)
            ),
            *(
                each
                for each in decode_known((kv.value for kv in opens), Open)
                if each.published or each.occurrence in claimed
            ),
        ]
        yield from (each.nominal for each in sent if each.trigger in _SCHEDULED and each.nominal > counted)

    # --- sending ---

    def _entry(self, job: Job) -> Any:
        return job.entry or super()._entry(job)

    def _publish(self, record: Open, job: Job) -> Sent | OwnMessage:
        sent = super()._publish(record, job)
        is_first = (record.n, record.r, record.published) == (1, 0, 0) and record.trigger in _SCHEDULED
        if is_first and job.source == self._source and (sent is Sent.YES or isinstance(sent, OwnMessage)):
            self._main.note_run(job.name, record.nominal)
        return sent

    def _send(self, record: Open, job: Job, producer: Any) -> Sent | OwnMessage:
        is_in_store_alone = job.stored is not None and not job.stored.portable  # such as a finished one-off
        if job.source != self._source or not (self._main.source.sends_itself or is_in_store_alone):
            return super()._send(record, job, producer)
        sending = self._main.call(partial(self._send_through_scheduler, record, job))
        try:
            return sending.result(_SENDING_S)
        except Exception as error:  # noqa: BLE001 - the scheduler may raise anything
            if sending.cancel():
                logger.error("jobguard: %s does not answer; %s is sent later", self._source, job.name)
                return Sent.NO
            if not sending.done():
                logger.error("jobguard: %s takes long to send %s", self._source, job.name)
                return Sent.UNANSWERED
            logger.error("jobguard: %s could not send %s: %s", self._source, job.name, error)
            return self._after_failure(error)

    def _send_through_scheduler(self, record: Open, job: Job) -> Sent | OwnMessage:
        """This runs in the main thread."""
        source = self._main.source
        try:
            entry = source.entry_to_send(job)
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            logger.error("jobguard: %s is sent later, because its entry cannot be read: %s", job.name, error)
            return Sent.NOT_YET
        if entry is None:
            return OwnMessage(unguarded=f"{self._source} no longer has this entry, so it sent no message")
        options = self._timed(record, entry.options or {})
        return send_through(source, entry, options, self._header(record) | {"own_call": True})
