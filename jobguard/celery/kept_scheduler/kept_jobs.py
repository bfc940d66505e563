"""A project's own scheduler as the source of a beat's jobs, in place of `beat_schedule`.

Every beat sees the same table, so the leader always installs what it reads, whatever the version of its code.

Invariant: a leader changes the stored schedule only by a reading that began after it was elected. Until it
has one, it plans the jobs as they are stored.
"""

import time
from collections.abc import Container
from concurrent.futures import Future, wait
from functools import partial

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.entries import Job
from jobguard.celery.beat.job_source import JobSource
from jobguard.celery.beat.leader import Leader, OwnMessage, Sent, has_left
from jobguard.celery.beat.leader_transactions import Stale, send_all
from jobguard.celery.beat.original_jobs import OTHER_CALL
from jobguard.celery.beat.publisher import Publisher, timed_options
from jobguard.celery.beat.term import Term
from jobguard.celery.kept_scheduler.count_runs import RunCounter
from jobguard.celery.kept_scheduler.main_thread import MainThread, Snapshot
from jobguard.celery.kept_scheduler.own_messages import send_through
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.host.boot_clock import boottime
from jobguard.observe.consistent_reads import read_parts
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule, digest_of
from jobguard.runs.transaction_parts import TOGETHER, Transaction, only_if

logger = get_logger("jobguard.beat")

_FIRST_READING_S = 3.0
_SENDING_S = 5.0
_RELOADED_MAX = 100  # if more jobs have changed, the beat reads the whole stored schedule again
_TIDY_S = 600.0


class KeptJobs(JobSource):
    """Gives the planner the jobs that the main thread reads from the project's scheduler."""

    def __init__(self, main: MainThread) -> None:
        self._main, self.name, self.loaded_at = main, main.source.name, boottime()
        self._slow: dict[tuple[Occurrence, int, int], Future[Sent | OwnMessage]] = {}
        # How far the present term has followed the scheduler:
        self._term_number, self._counter = 0, RunCounter(main)
        self._snapshot: Snapshot | None = None
        self._has_taken_copies, self._tidy_at = False, 0.0

    def load(self) -> None:
        logger.info("jobguard: the schedule comes from %s", self.name)

    def jobs(self) -> dict[str, Job]:
        return self._main.snapshot.reading.jobs

    def unsent(self) -> tuple[dict[str, str], str]:
        return self._main.snapshot.reading.unsent, self._main.why_unreadable()

    # --- following the scheduler ---

    def begin_term(self, term: Term) -> None:
        self._term_number, self._counter = self._main.begin_term(_FIRST_READING_S), RunCounter(self._main)
        self._snapshot, self._has_taken_copies, self._tidy_at = None, False, 0.0
        term.duties["the counts of the runs"] = partial(self._after_upkeep, term)

    def _after_upkeep(self, term: Term) -> None:
        self._drop_slow_messages(but=term.upkeep.open_runs)
        self._counter.round(term.leader, term.upkeep.open_runs)

    def _drop_slow_messages(self, but: Container[Occurrence] = ()) -> None:
        for key in [key for key in self._slow if key[0] not in but]:
            self._slow.pop(key).cancel()

    def end_term(self) -> None:
        self._main.end_term()
        self._drop_slow_messages()

    def follow(self, term: Term) -> None:
        snapshot, definitions = self._main.snapshot, term.leader.definitions
        changed: list[str] = []
        if snapshot is not self._snapshot:
            old, new, is_current = definitions.code, snapshot.reading.jobs, snapshot.term == self._term_number
            changed = [name for name in old.keys() | new.keys() if old.get(name) is not new.get(name)]
            changed += definitions.disabled ^ snapshot.reading.disabled
            definitions.disabled = snapshot.reading.disabled
            if is_current != definitions.is_code_current or len(changed) > _RELOADED_MAX:
                term.begun = False
            self._snapshot, definitions.code, definitions.is_code_current = snapshot, new, is_current
        if definitions.is_code_current and not self._has_taken_copies:
            _take_over_copies(term.leader, self.name)
            self._has_taken_copies = True
        if time.monotonic() >= self._tidy_at:
            self._tidy_at = time.monotonic() + _TIDY_S
            changed += definitions.finished_long_ago(term.leader.clock())
        if term.begun:  # a renamed row's new name comes first, because it takes over from the old one
            term.leader.reload_jobs(
                *sorted(set(changed), key=lambda name: (name not in definitions.code, name))
            )

    # --- sending ---

    def send(self, publisher: Publisher, record: Open, job: Job) -> Sent | OwnMessage:
        if job.source != self.name:
            return publisher.send_entry(record, job, None)
        is_in_store_alone = job.stored is not None and not job.stored.portable  # such as a finished one-off
        is_untrusted = bool(publisher.refusal(job))  # so its own entry is sent instead
        if self._main.source.sends_itself or is_in_store_alone or is_untrusted:
            return self._send_in_main_thread(publisher, record, job)
        sent = publisher.send_entry(record, job, job.entry)
        if has_left(sent):
            self._counter.sent(record)
        return sent

    def _send_in_main_thread(self, publisher: Publisher, record: Open, job: Job) -> Sent | OwnMessage:
        """Have the scheduler send a run. If that takes long, a later call for the run gets the outcome."""
        key = (record.occurrence, record.n, record.r)
        is_behind = not all(each.done() for each in self._slow.values())
        header = publisher.header(record) | {"own_call": True}
        send = partial(self._send_through_scheduler, record, job, header, self._counter)
        sending = self._slow.pop(key, None) or self._main.call(send)
        if not wait([sending], 0.0 if is_behind else _SENDING_S).done:
            logger.warning("jobguard: %s has not sent %s yet", self.name, job.name)
            self._slow[key] = sending
            return Sent.NOT_YET
        try:
            return sending.result()
        except Exception as error:  # noqa: BLE001 - the scheduler may raise anything
            logger.error("jobguard: %s could not send %s: %s", self.name, job.name, error)
            return publisher.after_failure(job.name, error)

    def _send_through_scheduler(
        self, record: Open, job: Job, header: dict[str, object], counter: RunCounter
    ) -> Sent | OwnMessage:
        source = self._main.source
        try:
            entry = source.entry_to_send(job)
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            logger.error("jobguard: %s is sent later, because its entry cannot be read: %s", job.name, error)
            return Sent.NOT_YET
        if entry is None and record.claimed:
            return Sent.NOT_YET  # it stays open, so it is reported, and continues if the entry comes back
        if entry is None:
            return OwnMessage(unguarded=f"{self.name} no longer has this entry, so it sent no message")
        is_same_call = entry.task == job.task and job.digest in ("", digest_of(entry.args, entry.kwargs))
        if record.claimed and not is_same_call and (job.stored or source.reads_table):
            return OwnMessage(refused=OTHER_CALL)
        sent = send_through(source, entry, timed_options(record, entry.options or {}), header)
        counter.sent(record)
        return sent


def _take_over_copies(leader: Leader, source: str) -> None:
    """Give the jobs that were imported from the scheduler `source` back to it. Raises Stale.

    Each gets the scheduler as its source. The leader then changes or withdraws it like any other row, and the
    job keeps its history and its next planned time.
    """
    client, keys = leader.client, leader.keys
    notes = client.prefix(keys.prefix("imported", source)).kvs
    if not notes:
        return
    ranges = read_parts(client, "schedules", "controls").ranges
    stored = {kv.key: kv for kvs in ranges for kv in kvs}
    steps = [_take_over(leader, source, note, stored) for note in notes]
    for position in range(0, len(steps), TOGETHER):
        written: list[bool] = send_all(client, steps[position : position + TOGETHER])
        if not all(written):
            raise Stale("an imported schedule")


def _take_over(
    leader: Leader, source: str, note: KeyValue, stored: dict[bytes, KeyValue]
) -> Transaction[bool]:
    keys, job = leader.keys, leader.keys.parts(note.key)[2]
    copy, pause = stored.get(keys.schedule(job)), stored.get(keys.control(job))
    seen, writes = [leader.fence.holds()], [delete_op(note.key)]
    if copy and (record := first_readable([copy], StoredSchedule)) and record.made_at_run_time:
        seen.append(compare_mod(copy.key, copy.mod_revision))
        writes.append(put_op(copy.key, encode(msgspec.structs.replace(record, source=source))))
    if pause and pause.mod_revision == note.mod_revision:  # the import wrote it, because the row was disabled
        seen.append(compare_mod(pause.key, pause.mod_revision))
        writes.append(delete_op(pause.key))
    return only_if(seen, *writes)
