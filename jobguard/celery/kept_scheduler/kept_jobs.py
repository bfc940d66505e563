"""A project's own scheduler as the source of a beat's jobs, in place of `beat_schedule`.

Every beat sees the same table, so the leader always installs what it reads, whatever the version of its code.

Invariant: a leader changes the stored schedule only by a reading that began after it was elected. Until it
has one, it plans the jobs as they are stored.
"""

from collections.abc import Callable, Container, Mapping
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial
from typing import Any

from celery.result import denied_join_result
from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.report.further_messages import FurtherMessages, SentMessages
from jobguard.celery.beat.role import Condition
from jobguard.celery.beat.schedule.definitions import Planned
from jobguard.celery.beat.schedule.entries import Reading
from jobguard.celery.beat.schedule.job_source import JobSource
from jobguard.celery.beat.schedule.original_jobs import OTHER_CALL
from jobguard.celery.beat.send.outgoing import Departure, Outgoing
from jobguard.celery.beat.send.producers import Producers
from jobguard.celery.beat.send.publisher import Publisher, sending_error, stored_error, timed_options
from jobguard.celery.beat.send.sending import RunToSend, SendResult, Sent
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler, copy_of
from jobguard.celery.kept_scheduler.main_thread import MainThread
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import digest_of
from jobguard.system.clock import boottime

logger = get_logger("jobguard.beat")

_FIRST_READING_S = 3.0
_SENDING_S = 5.0

# The main thread answers with one of these. Only the publisher can turn a Departure into a result.
_Answer = SendResult | Departure


class KeptJobs(JobSource):
    """Gives the loop the jobs that the main thread reads from the project's scheduler."""

    def __init__(self, main: MainThread) -> None:
        self._main = main
        self.name = main.source.name
        self.loaded_at = boottime()
        self.reading = Reading()
        self._counter = main.counter
        # Only the main thread uses these, for the messages that the scheduler sends itself.
        self._producers = Producers(main.source.app, main.note_progress)
        # The messages that the scheduler has not sent in time, by run, attempt and retry.
        self._slow: dict[tuple[Occurrence, int, int], tuple[Open, Future[_Answer]]] = {}

    def load(self) -> None:
        logger.info("jobguard: the schedule comes from %s", self.name)

    def refresh(self) -> None:
        self.reading = self._main.reading

    def added_to(self, beat: Condition) -> Condition:
        vitals = self._main.vitals
        is_sending = any(future.running() for _, future in self._slow.values())
        return replace(
            beat,
            reading=vitals.setback(),
            scheduler_silent_s=vitals.silent_s(),
            scheduler_is_sending=is_sending,
        )

    def can_read(self) -> bool:
        return self._main.can_read()

    def begin_term(self) -> int:
        number = self._main.begin_term(_FIRST_READING_S)
        self._counter.begin_term()
        self.refresh()
        return number

    def count_runs(
        self, store: LeaderStore, planned: Mapping[str, Planned], open_runs: Container[Occurrence]
    ) -> None:
        self._drop_slow_messages(but=open_runs)
        self._counter.round(store, planned, open_runs)

    def end_term(self) -> None:
        self._main.end_term()
        self._drop_slow_messages()

    def _drop_slow_messages(self, but: Container[Occurrence] = ()) -> None:
        for key in [key for key in self._slow if key[0] not in but]:
            record, sending = self._slow.pop(key)
            if not sending.cancel() and sending.done() and sending.result().has_left:
                self._counter.sent(record)

    # --- sending ---

    def send(self, publisher: Publisher, message: RunToSend) -> SendResult:
        job = message.job
        if job.source != self.name:
            return publisher.send_entry(message, None)
        # The store has the job without its message, as for a finished one-off row.
        is_in_store_alone = job.stored is not None and not job.stored.portable
        # In place of a stored message that is not trusted, the scheduler's own entry is sent.
        if self._main.source.sends_itself or is_in_store_alone or message.refusal:
            result = self._send_in_main_thread(publisher, message)
        else:
            result = publisher.send_entry(message, job.entry)
        if result.has_left:
            self._counter.sent(message.record, without_store=bool(message.header.get("without_store")))
        return result

    def _send_in_main_thread(self, publisher: Publisher, message: RunToSend) -> SendResult:
        """Have the scheduler send a run. If that takes long, a later call for the run gets the outcome."""
        record = message.record
        key = (record.occurrence, record.n, record.r)
        is_behind = not all(future.done() for _, future in self._slow.values())
        if key not in self._slow:
            send = partial(_send, self._main.source, self._producers, publisher.further_messages, message)
            self._slow[key] = record, self._main.call(send)
        if not wait([self._slow[key][1]], 0.0 if is_behind else _SENDING_S).done:
            logger.warning("jobguard: %s has not sent %s yet", self.name, record.job)
            return SendResult(Sent.PENDING)
        answer = self._slow.pop(key)[1].result()
        if isinstance(answer, SendResult):
            return answer
        if answer.error:
            logger.error("jobguard: %s could not send %s: %s", self.name, record.job, answer.error)
        return replace(publisher.result_of(answer), task_id=answer.task_id)


# --- in the main thread ---


def _send(source: AnyScheduler, producers: Producers, report: FurtherMessages, message: RunToSend) -> _Answer:
    """Have the scheduler send its own entry for a run. Never raises."""
    record = message.record
    job = message.job
    try:
        entry = source.entry_to_send(job)
    except Exception as error:  # noqa: BLE001 - each database has errors of its own
        logger.error("jobguard: %s is sent later, because its entry cannot be read: %s", job.name, error)
        return SendResult(Sent.NOT_YET)
    # The run stays open, so that it is reported, and it continues if the entry returns.
    if entry is None and record.claimed:
        return SendResult(Sent.NOT_YET)
    if entry is None:
        return SendResult(Sent.UNCLAIMABLE, f"{source.name} no longer has this entry, so it sent no message")
    is_same_call = entry.task == job.task and job.digest in ("", digest_of(entry.args, entry.kwargs))
    if record.claimed and not is_same_call and (job.stored or source.reads_table):
        return SendResult(Sent.FORBIDDEN, OTHER_CALL)
    try:
        producers.link.open()
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        return SendResult(Sent.NO, stored_error(error))
    producers.begin_run()
    seen = _apply_entry(source, entry, producers.make(), message, partial(report.mark, message))
    report.unmark(record.occurrence)
    if seen is None:
        return SendResult(Sent.NOT_YET)
    if _is_partly_out(seen, producers):
        report.note(record.occurrence, job, _sent_messages(seen, seen.error or producers.gave_up_with))
        seen = seen._replace(has_left=True)
    if seen.has_left:
        # An error that the scheduler raises after the message has left does not concern the run.
        return seen._replace(error=None)
    if seen.other_task and not seen.task_id:
        sent = f"{source.name} sent {seen.other_task} instead of {entry.task}"
        return SendResult(Sent.UNCLAIMABLE, f"{sent}, so the message has no jobguard header")
    why = f"{source.name} sent no message; it skipped the run, or started it another way"
    return seen if seen.error or seen.locked_by else SendResult(Sent.UNCLAIMABLE, why)


def _is_partly_out(seen: Departure, producers: Producers) -> bool:
    """Whether a run has several messages, and sending it again could double one of them."""
    # A stalled broker may still read the message for which the beat gave up waiting.
    may_be_out = seen.has_left or seen.further_left or producers.gave_up_with
    return bool(seen.task_id and seen.further and may_be_out)


def _sent_messages(seen: Departure, error: Exception | None) -> SentMessages:
    count = 1 + seen.further
    why = sending_error(error) if error else "the beat's log says why"
    return SentMessages(count, count - seen.has_left - seen.further_left, why)


def _apply_entry(
    source: AnyScheduler,
    entry: Any,
    producer: Any,
    message: RunToSend,
    before_further: Callable[[], None] = lambda: None,
) -> Departure | None:
    """Call the scheduler's `apply_entry`. Return what has left, or None if another leader has the run.

    Its methods may choose the task id, replace the options, write rows of their own, or send nothing at all.
    So our header does not travel through them, and is added as the message leaves.
    """
    scheduler = source.scheduler
    own_apply_async = source.scheduler.apply_async
    out = Outgoing(
        source.app,
        entry.task,
        message.header | {"own_call": True},
        before_further=before_further,
    )
    is_overtaken = None

    def apply_async(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_overtaken
        if is_overtaken is None:
            is_overtaken = message.is_overtaken()
        if is_overtaken:
            return None
        try:
            return own_apply_async(*args, **kwargs)
        except Exception as error:
            # Note the error here, because `apply_entry` only logs it.
            out.note_error(error)
            raise

    is_wrapped = "apply_async" in vars(scheduler)
    scheduler.apply_async = apply_async
    with out, denied_join_result():
        entry = copy_of(entry)
        entry.options = timed_options(message.record, entry.options or {})
        scheduler.apply_entry(entry, producer=producer)
    del scheduler.apply_async
    # The project had set its own `apply_async` on this object, so put that back.
    if is_wrapped:
        scheduler.apply_async = own_apply_async
    return None if is_overtaken else out.seen
