"""Send the message of a planned run, and keep the store informed of whether that message may be out.

    note the intent ──▶ publish ──▶ note that it is published

The intent is this leader's nonce, a random id, in the field `planner` of the run's record. If the leader dies
between the two notes, its successor may publish a second message. Workers start only one of the two.

Invariant: if `planner` is empty, no message of the run's present attempt is out.
"""

import logging
import secrets
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import AFTER_FAILURE, LONG_AGO, LeaderStore, isolated
from jobguard.celery.beat.role import LastingError
from jobguard.celery.beat.schedule.definitions import Definitions
from jobguard.celery.beat.schedule.job import occurrence_text
from jobguard.celery.beat.send.sending import PublishRun, SendResult, Sent
from jobguard.runs import beat_transactions
from jobguard.runs.records.run import Ground, Open, Verdict
from jobguard.runs.records.schedule import CLEAN_UP
from jobguard.runs.transaction_parts import Seen, Written

logger = get_logger("jobguard.beat")

# A message is known by its job, its planned time, its attempt and its retry.
MessageKey = tuple[str, datetime, int, int]

# After the broker has failed, no message is tried for this long, because each try may take seconds.
_WITHOUT_BROKER = timedelta(seconds=5)
_NOT_YET = timedelta(seconds=5)
_SLOW_S = 1.0
# A setback is over after this time without another failure.
_SETBACK_ENDS = 2 * AFTER_FAILURE


@dataclass(frozen=True, slots=True)
class _Rejections:
    """The messages that have failed since the last one left, although the broker answers."""

    since: datetime
    last: datetime
    # Two jobs are enough to show that the failure is not one job's own, so no more are kept.
    jobs: frozenset[str]
    error: str


@dataclass
class Dispatcher:
    """Sends runs through `publish` during one term of leadership, and pauses after a failure."""

    store: LeaderStore
    definitions: Definitions
    publish: PublishRun
    nonce: str = field(default_factory=lambda: secrets.token_hex(8))
    # This is when the last slow try to send a message ended.
    waited_at: datetime | None = None
    # The messages in `_attempted` may be out. Those in `_paused` are not sent again before their time.
    _attempted: set[MessageKey] = field(default_factory=set)
    _paused: dict[MessageKey, datetime] = field(default_factory=dict)
    _broker_down_until: datetime = LONG_AGO
    _broker_error: str = ""
    _rejections: _Rejections | None = None

    def intent(self) -> str:
        """Return the `planner` for the record of a new run. It is empty if the run has to wait."""
        return self.nonce if self._broker_down_until <= self.store.clock() else ""

    def dispatch_all(self, part: Sequence[Seen[Open]]) -> None:
        """Publish the first messages of up to TOGETHER runs. An error in one does not hold up the others."""
        sent = []
        for planned in self._note_intent(part):
            with isolated(f"sending {occurrence_text(planned.record.occurrence)}"):
                if published := self._try_to_publish(planned):
                    sent.append(published)
        self._note_published(sent)

    def dispatch_first(self, planned: Seen[Open]) -> None:
        """Publish the first message of a run's open attempt."""
        for signed in self._note_intent([planned]):
            self.dispatch(signed)

    def dispatch(self, planned: Seen[Open]) -> bool:
        """Publish a run whose record has an intent already. Return whether the broker took the message."""
        sent = self._try_to_publish(planned)
        self._note_published([sent] if sent else [])
        return sent is not None

    def waits_for_broker(self) -> bool:
        """Return whether the broker has just failed to answer."""
        return self._broker_down_until > datetime.now(UTC)

    def setback(self) -> LastingError:
        """Return why no message leaves. If only one of several jobs fails, that is the job's own fault."""
        rejections = self._rejections
        planned = self.definitions.planned
        if rejections is None or datetime.now(UTC) > rejections.last + _SETBACK_ENDS:
            return LastingError()
        is_general = len(rejections.jobs) > 1 or len(planned) - (CLEAN_UP in planned) == 1
        return (
            LastingError(rejections.error, (rejections.last - rejections.since).total_seconds())
            if is_general
            else LastingError()
        )

    def maybe_sent(self, record: Open) -> bool:
        """Return whether this or an earlier leader may have sent the message of the run's present attempt."""
        if record.published or record.planner not in ("", self.nonce):
            return True
        # With an empty `planner`, no message is out. Either no beat has sent one, or a worker has taken it
        # and returned the run (`wait` in runs/claims.py).
        return record.planner == self.nonce and _message_key(record) in self._attempted

    def forget_closed(self, opened: Collection[Seen[Open]]) -> None:
        """Forget which messages were sent, except for the runs that are still open."""
        messages = {_message_key(seen.record) for seen in opened}
        self._attempted &= messages
        for closed in self._paused.keys() - messages:
            del self._paused[closed]

    def _note_intent(self, part: Sequence[Seen[Open]]) -> list[Seen[Open]]:
        """Write this leader's nonce into the records of these runs. Return those that need not wait."""
        if error := self._error_in_the_way():
            for planned in part:
                self._note_failure(planned, planned.record.send_error or error)
            return []
        part = [planned for planned in part if not self._is_paused(planned.record)]
        signed = [seen for seen in part if seen.record.planner == self.nonce]
        unsigned = [seen for seen in part if seen.record.planner != self.nonce]
        keys = self.store.keys
        fence = self.store.fence
        known = self.definitions.revision_of
        steps = [
            beat_transactions.intend(
                keys, fence, seen, self.nonce, known(seen.record.job), self.definitions.hold
            )
            for seen in unsigned
        ]
        for intended, outcome in zip(unsigned, self.store.send_all(steps), strict=True):
            if isinstance(outcome, Written):
                record = msgspec.structs.replace(intended.record, planner=self.nonce)
                signed.append(Seen(record, outcome.revision, intended.create_revision))
        return signed

    def _error_in_the_way(self) -> str:
        """Return the broker's error while it keeps all runs from being tried, so they share one problem."""
        return self._broker_error if self._broker_down_until > self.store.clock() else ""

    def _is_paused(self, record: Open) -> bool:
        until = max(self._paused.get(_message_key(record), LONG_AGO), self._broker_down_until)
        return until > LONG_AGO and until > self.store.clock()

    def _try_to_publish(self, planned: Seen[Open]) -> tuple[Seen[Open], str] | None:
        """Publish a run's message. If the broker took it, return the record to note, and the queue."""
        record = planned.record
        if self._is_paused(record):
            self._note_failure(planned, record.send_error or self._error_in_the_way())
            return None
        job = self.definitions.job_of(planned)
        assert job is not None, "callers publish only jobs that this beat knows"
        began = time.monotonic()
        result = SendResult(Sent.FORBIDDEN, job.refusal) if job.refusal else self.publish(record, job)
        if time.monotonic() - began >= _SLOW_S:
            self.waited_at = datetime.now(UTC)
        self._remember(_message_key(record), result)
        record = msgspec.structs.replace(record, routed_to=result.routed_to)
        match result.sent:
            case Sent.YES if result.task_id:
                record = msgspec.structs.replace(record, own_call=True, task_id=result.task_id)
                return replace(planned, record=record), result.queue
            case Sent.YES:
                return replace(planned, record=record), result.queue
            case Sent.UNCLAIMABLE:
                self._end(planned, Verdict.UNCLAIMED, reason=result.why, ground=result.ground)
            case Sent.FORBIDDEN | Sent.UNSENDABLE:
                self._end(planned, Verdict.FAILED, reason="its message was not sent", error=result.why)
            # A run that has begun, or that waits for its turn, waits for the lock as well.
            case Sent.LOCKED if not (record.claimed or record.takes_turns or self.maybe_sent(record)):
                self._end(planned, Verdict.SKIPPED, reason=result.why, ground=Ground.LOCKED)
            case Sent.NO | Sent.REJECTED | Sent.MAYBE | Sent.UNANSWERED | Sent.LOCKED | Sent.UNSEEN:
                self._note_failure(planned, result.why)
        return None

    def _remember(self, message: MessageKey, result: SendResult) -> None:
        """Remember whether a message may be out, and for how long to pause it, or all messages."""
        sent = result.sent
        # A PENDING message does not count, or there would be no next try to fetch its outcome.
        if result.may_be_out and sent is not Sent.PENDING:
            self._attempted.add(message)
        if result.has_left:
            self._rejections = None
        if sent in (Sent.REJECTED, Sent.MAYBE):
            self._note_rejection(message[0], result.why)
        if sent in (Sent.NO, Sent.UNANSWERED):
            self._broker_down_until = self.store.clock() + _WITHOUT_BROKER
            self._broker_error = result.why
        if sent is Sent.LOCKED and message not in self._paused:
            # The run before may have just ended, and its library frees the lock only after the verdict.
            self._paused[message] = LONG_AGO
        elif sent in (Sent.NOT_YET, Sent.PENDING, Sent.LOCKED):
            self._paused[message] = self.store.clock() + _NOT_YET
        if sent in (Sent.REJECTED, Sent.MAYBE, Sent.UNANSWERED, Sent.UNSEEN):
            self._paused[message] = self.store.clock() + AFTER_FAILURE

    def _note_rejection(self, job: str, error: str) -> None:
        now = self.store.clock()
        before = self._rejections
        if before is None or now > before.last + _SETBACK_ENDS:
            before = _Rejections(now, now, frozenset(), "")
        self._rejections = _Rejections(before.since, now, frozenset(sorted({job, *before.jobs})[:2]), error)

    def _note_failure(self, planned: Seen[Open], error: str) -> None:
        """Store why a message has failed. If it is certainly unsent, the next leader must know that."""
        record = planned.record
        planner = record.planner if self.maybe_sent(record) else ""
        noted = msgspec.structs.replace(record, send_error=error, planner=planner)
        if noted != record and not record.published:
            self.store.send(beat_transactions.note(self.store.keys, self.store.fence, planned, noted))

    def _end(
        self, planned: Seen[Open], verdict: Verdict, *, reason: str, error: str = "", ground: str = ""
    ) -> None:
        done = planned.record.ended(
            verdict, reason=reason, error=error, ground=ground, finished=self.store.clock(), nonce=self.nonce
        )
        self.store.send(beat_transactions.close(self.store.keys, self.store.fence, planned, done))
        level = logging.INFO if verdict is Verdict.SKIPPED else logging.WARNING
        logger.log(level, "jobguard: %s: %s, %s", occurrence_text(done.occurrence), verdict, error or reason)

    def _note_published(self, sent: Sequence[tuple[Seen[Open], str]]) -> None:
        keys = self.store.keys
        fence = self.store.fence
        now = self.store.clock()
        steps = []
        for planned, queue in sent:
            job = self.definitions.job_of(planned)
            expires = job.timing.expiry(now) if job else None
            steps.append(beat_transactions.mark_published(keys, fence, planned, now, expires, queue))
        self.store.send_all(steps)


def _message_key(record: Open) -> MessageKey:
    return record.job, record.nominal, record.n, record.r
