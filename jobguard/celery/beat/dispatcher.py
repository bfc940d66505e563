"""Send the message of a planned run, and keep the store informed of whether that message may be out.

    note the intent ──▶ publish ──▶ note that it is published

The intent is this leader's nonce, a random id, in the field `planner` of the run's record. If the leader dies
between the two notes, its successor may publish a second message. Workers start only one of the two.

Invariant: if `planner` is empty, no message of the run's present attempt is out.
"""

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import Enum, auto

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.definitions import Definitions
from jobguard.celery.beat.job import Job, occurrence_text
from jobguard.celery.beat.leader_store import AFTER_FAILURE, LONG_AGO, LeaderStore, isolated
from jobguard.runs import beat_transactions
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.transaction_parts import Seen, Written

logger = get_logger("jobguard.beat")

MessageKey = tuple[str, datetime, int, int]  # job, planned time, attempt, retry

_WITHOUT_BROKER = timedelta(seconds=5)  # until the next message is tried, because each try may take seconds
_NOT_YET = timedelta(seconds=5)


class Sent(Enum):
    """What became of a message that the leader tried to publish."""

    YES = auto()
    NO = auto()  # there is no connection to the broker
    NOT_YET = auto()  # not tried, for a reason that concerns this job alone
    REJECTED = auto()  # by Celery or by the broker, so it has not arrived
    MAYBE = auto()
    UNANSWERED = auto()  # perhaps sent, but the broker is silent or gone, so the next message has to wait


@dataclass(frozen=True, slots=True)
class SentAs:
    """A project's own scheduler has sent the run under this task id.

    No beat sends such a run again. That would repeat whatever else the scheduler does for a message.
    """

    task_id: str


@dataclass(frozen=True, slots=True)
class Unclaimable:
    """The run counts as sent, but no worker can claim it, as with a broadcast. So it ends at once."""

    reason: str


@dataclass(frozen=True, slots=True)
class Forbidden:
    """This beat must not send any message for the run, so the run fails."""

    reason: str


SendResult = Sent | SentAs | Unclaimable | Forbidden
PublishRun = Callable[[Open, Job], SendResult]


def has_left(sent: SendResult) -> bool:
    """Return whether a run counts as sent, with or without our header."""
    return sent is Sent.YES or isinstance(sent, SentAs | Unclaimable)


def may_be_out(sent: SendResult) -> bool:
    """Return whether sending the run again could make a second message."""
    return sent not in (Sent.NO, Sent.NOT_YET, Sent.REJECTED)


@dataclass
class Dispatcher:
    """Sends runs through `publish` during one term of leadership, and pauses after a failure."""

    definitions: Definitions
    publish: PublishRun
    queues: Mapping[str, str] = field(default_factory=dict)  # by job, where its last message went
    errors: Mapping[str, str] = field(default_factory=dict)  # by job, why its last message failed
    nonce: str = field(default_factory=lambda: secrets.token_hex(8))
    _attempted: set[MessageKey] = field(default_factory=set)  # messages that may be out
    _paused: dict[MessageKey, datetime] = field(default_factory=dict)  # not to be sent again before then
    _broker_down_until: datetime = LONG_AGO

    @property
    def store(self) -> LeaderStore:
        return self.definitions.store

    def intent(self) -> str:
        """Return the `planner` for the record of a new run. It is empty if the run has to wait."""
        return self.nonce if self._broker_down_until <= self.store.clock() else ""

    def dispatch_all(self, part: Sequence[Seen[Open]]) -> None:
        """Publish the first messages of up to TOGETHER runs. An error in one does not hold up the others."""
        sent = []
        for planned in self._note_intent(part):
            with isolated(f"sending {occurrence_text(planned.record.occurrence)}"):
                if each := self._try_to_publish(planned):
                    sent.append(each)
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
        """Return whether the broker has just failed to answer. Any thread may call this."""
        return self._broker_down_until > datetime.now(UTC)

    def maybe_sent(self, record: Open) -> bool:
        """Return whether this or an earlier leader may have sent the message of the run's present attempt."""
        if record.published or record.planner not in ("", self.nonce):
            return True
        # Without a planner, none is out: no beat has sent one, or a worker has used it up (`claims.wait`).
        return record.planner == self.nonce and _message_key(record) in self._attempted

    def forget_closed(self, opened: Collection[Seen[Open]]) -> None:
        """Forget which messages were sent, except for the runs that are still open."""
        messages = {_message_key(each.record) for each in opened}
        self._attempted &= messages
        for closed in self._paused.keys() - messages:
            del self._paused[closed]

    def _note_intent(self, part: Sequence[Seen[Open]]) -> list[Seen[Open]]:
        """Write this leader's nonce into the records of these runs. Return those that need not wait."""
        part = [planned for planned in part if not self._is_held_back(planned.record)]
        signed = [each for each in part if each.record.planner == self.nonce]
        unsigned = [each for each in part if each.record.planner != self.nonce]
        keys, fence, known = self.store.keys, self.store.fence, self.definitions.revisions
        steps = [
            beat_transactions.intend(keys, fence, each, self.nonce, known.get(each.record.job, 0))
            for each in unsigned
        ]
        for each, outcome in zip(unsigned, self.store.send_all(steps), strict=True):
            if isinstance(outcome, Written):
                record = msgspec.structs.replace(each.record, planner=self.nonce)
                signed.append(Seen(record, outcome.revision, each.create_revision))
        return signed

    def _is_held_back(self, record: Open) -> bool:
        paused_until = self._paused.get(_message_key(record), LONG_AGO)
        return max(paused_until, self._broker_down_until) > self.store.clock()

    def _try_to_publish(self, planned: Seen[Open]) -> Seen[Open] | None:
        """Publish a run's message. If the broker took it, return the record to note as published."""
        record = planned.record
        if self._is_held_back(record):
            self._note_failure(planned, record.send_error)
            return None
        job = self.definitions.job_of(planned)
        assert job is not None, "callers publish only jobs that this beat knows"
        sent = Forbidden(job.refusal) if job.refusal else self.publish(record, job)
        self._remember(_message_key(record), sent)
        match sent:
            case Sent.YES:
                return planned
            case SentAs(task_id):
                return replace(
                    planned, record=msgspec.structs.replace(record, own_call=True, task_id=task_id)
                )
            case Unclaimable(reason):
                self._end(planned, Verdict.UNCLAIMED, reason=reason)
            case Forbidden(reason):
                self._end(planned, Verdict.FAILED, reason="its message was not sent", error=reason)
            case Sent.NO | Sent.REJECTED | Sent.MAYBE:
                self._note_failure(planned, self.errors.get(record.job, ""))
        return None

    def _remember(self, message: MessageKey, sent: SendResult) -> None:
        """Remember whether a message may be out, and for how long to pause it, or all messages."""
        if may_be_out(sent):
            self._attempted.add(message)
        if sent in (Sent.NO, Sent.UNANSWERED):
            self._broker_down_until = self.store.clock() + _WITHOUT_BROKER
        if sent is Sent.NOT_YET:
            self._paused[message] = self.store.clock() + _NOT_YET
        if sent in (Sent.REJECTED, Sent.MAYBE, Sent.UNANSWERED):
            self._paused[message] = self.store.clock() + AFTER_FAILURE

    def _note_failure(self, planned: Seen[Open], error: str) -> None:
        """Store why a message has failed. If it is certainly unsent, the next leader must know that."""
        record = planned.record
        planner = record.planner if self.maybe_sent(record) else ""
        noted = msgspec.structs.replace(record, send_error=error, planner=planner)
        if noted != record and not record.published:
            self.store.send(beat_transactions.note(self.store.keys, self.store.fence, planned, noted))

    def _end(self, planned: Seen[Open], verdict: Verdict, *, reason: str, error: str = "") -> None:
        done = planned.record.ended(
            verdict, reason=reason, error=error, finished=self.store.clock(), nonce=self.nonce
        )
        self.store.send(beat_transactions.close(self.store.keys, self.store.fence, planned, done))
        logger.warning("jobguard: %s: %s, %s", occurrence_text(done.occurrence), verdict, error or reason)

    def _note_published(self, sent: Sequence[Seen[Open]]) -> None:
        keys, fence, now = self.store.keys, self.store.fence, self.store.clock()
        steps = []
        for each in sent:
            job = self.definitions.job_of(each)
            expires = job.timing.expiry(now) if job else None
            queue = self.queues.get(each.record.job, "")
            steps.append(beat_transactions.mark_published(keys, fence, each, now, expires, queue))
        self.store.send_all(steps)


def _message_key(record: Open) -> MessageKey:
    return record.job, record.nominal, record.n, record.r
