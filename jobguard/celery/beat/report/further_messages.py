"""Report the further messages of a run that could not be sent, such as those for 34 of 100 tenants.

Only the run's first message has a claim, so its verdict says nothing about the others. The beat therefore
counts the messages as subtasks of the run, which have succeeded once they are sent. So they get the problem
and the alarm of failed subtasks, and a later run that sends all its messages ends that problem.

A beat that dies midway cannot report that. So it marks the run in the store while it sends further messages,
and the leader reports a mark that stays.

Invariant: a run whose messages have all left leaves no record, unless its job has a problem to end.
"""

import secrets
from collections import deque
from dataclasses import dataclass
from datetime import datetime, timedelta

from celery.utils.log import get_logger

from jobguard.celery.beat.schedule.job import ScheduledJob, occurrence_text
from jobguard.celery.beat.send.sending import RunToSend
from jobguard.client import Client
from jobguard.errors import JobguardError, OutcomeUnknown
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, put_op
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.records.subtasks import Cause, Origin, Series, Subtask
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskEnd, SubtaskReport
from jobguard.runs.transaction_parts import only_if

logger = get_logger("jobguard.beat")

_WAITING_MAX = 10_000
_LEFT_BEHIND = (
    "it went to another server of the broker, from which no worker had taken the run's first message"
)
_INTERRUPTED = "it ended while it was sending, so any number of the run's further messages may be missing"
# The messages wait this long for an answer of the store, and then leave without a mark.
_MARK_S = 1.0

MARKS_LOOK_S = 60.0
MARK_STAYS = timedelta(minutes=2)
"""A beat that has lost its leadership, but not its life, has sent its remaining messages after this time."""


class Sending(Record, frozen=True, kw_only=True):
    """Marks a run whose further messages a beat is sending, stored under sending/<job>/<nominal>."""

    origin: Origin
    task: str
    since: datetime


@dataclass(frozen=True, slots=True)
class SentMessages:
    """All messages that a scheduler has tried to send for one run. `error` is why some are `unsent`."""

    count: int = 0
    unsent: int = 0
    error: str = ""

    def plus(self, error: str = "") -> SentMessages:
        return SentMessages(self.count + 1, self.unsent + bool(error), self.error or error)


@dataclass(frozen=True, slots=True)
class _Noted:
    origin: Origin
    task: str
    messages: SentMessages
    series: str


class FurtherMessages:
    """Any thread may `note` a run. A service stores it, even if this beat no longer leads by then.

    The `client` is for the marks. Without one, no run is marked.
    """

    def __init__(self, namespace: str) -> None:
        self.client: Client | None = None
        self._keys = Keys(namespace)
        # These are the keys of our marks, and of those that could not be deleted yet.
        self._marked: set[bytes] = set()
        self._outdated: deque[bytes] = deque(maxlen=_WAITING_MAX)
        # The store has not answered the writes of these marks. A frozen node may pass them on much later.
        self._unanswered: set[bytes] = set()
        self._waiting: deque[_Noted] = deque(maxlen=_WAITING_MAX)
        # By job, this has its latest run with further messages, their number, and the server that has them.
        self._latest: dict[str, tuple[Occurrence, int, str]] = {}

    def mark(self, message: RunToSend) -> None:
        """Call this before a run's second message."""
        if self.client is None or message.header.get("without_store"):
            return
        run = message.record.occurrence
        key = self._keys.sending(run)
        self._marked.add(key)
        # No failure is tolerated, because the number of missing messages will not be known.
        origin = Origin(ns=self._keys.namespace, job=run.job, nominal=run.stamp)
        sending = Sending(origin=origin, task=message.job.task, since=self.client.store_time())
        fence = self._keys.sending_fence()
        try:
            (seen,) = keys_read(self.client.txn(success=[get_op(fence)], timeout=_MARK_S))
            is_unchanged = compare_mod(fence, seen.mod_revision if seen else 0)
            self.client.txn([is_unchanged], [put_op(key, encode(sending))], timeout=_MARK_S)
        except JobguardError as error:
            if isinstance(error, OutcomeUnknown):
                self._unanswered.add(key)
            logger.info("jobguard: the mark of a run with several messages is not written: %s", error)

    def unmark(self, run: Occurrence) -> None:
        """Call this when the scheduler has tried all messages of a run."""
        if self.client and (key := self._keys.sending(run)) in self._marked:
            # Do not leave this to the service, because a deploy may stop the beat at once.
            try:
                self._delete_mark(self.client, key, _MARK_S)
            except JobguardError as error:
                logger.info("jobguard: the mark of a run with several messages is deleted later: %s", error)
                self._outdated.append(key)
            self._marked.discard(key)

    def _delete_mark(self, client: Client, key: bytes, timeout: float | None = None) -> None:
        """Delete a mark. If its write is still on its way, change the fence, so that the store refuses it."""
        fencing = [put_op(self._keys.sending_fence(), b'{"v":1}')] if key in self._unanswered else []
        client.txn(success=[delete_op(key), *fencing], timeout=timeout)
        self._unanswered.discard(key)

    def report_interrupted(self, client: Client) -> None:
        """Turn each mark that another beat has left into a failure of its run."""
        for kv in client.prefix(self._keys.prefix("sending")).kvs:
            mark = first_readable([kv], Sending)
            is_ours = kv.key in self._marked or kv.key in self._outdated
            if mark is None or is_ours or client.store_time() - mark.since < MARK_STAYS:
                continue
            # If this beat dies in between, the next one must not count the failure again under another name.
            noted = _Noted(mark.origin, mark.task, SentMessages(2, 1, _INTERRUPTED), f"{kv.mod_revision:x}")
            if self._store(client, noted):
                name = occurrence_text(mark.origin.occurrence)
                logger.error("jobguard: %s: a former beat has not sent all messages: %s", name, _INTERRUPTED)
                only_if([compare_mod(kv.key, kv.mod_revision)], delete_op(kv.key)).send(client)

    def note_sent(self, run: Occurrence, job: ScheduledJob, messages: SentMessages, server: str) -> None:
        self._latest[run.job] = run, messages.count, server
        self.note(run, job, messages)

    def note_sent_again(self, run: Occurrence, job: ScheduledJob, server: str) -> None:
        """Note that no worker has taken the run's own message. If it moves, the others stay behind."""
        latest, count, former = self._latest.get(run.job, (None, 0, server))
        if latest == run and former != server:
            del self._latest[run.job]
            self.note(run, job, SentMessages(count, count - 1, _LEFT_BEHIND))

    def note(self, run: Occurrence, job: ScheduledJob, messages: SentMessages) -> None:
        if messages.count < 2:
            return
        # The run's real subtasks may share the account, so it needs the job's policies for them.
        origin = Origin(
            ns=self._keys.namespace,
            job=run.job,
            nominal=run.stamp,
            tolerated=job.policy.subtasks_may_fail,
            timeout_s=job.policy.subtasks_timeout,
        )
        self._waiting.append(_Noted(origin, job.task, messages, secrets.token_hex(4)))
        if messages.unsent:
            counts = f"{messages.unsent} of {messages.count}"
            logger.error(
                "jobguard: %s: %s messages were not sent: %s", occurrence_text(run), counts, messages.error
            )

    def store(self, client: Client) -> None:
        while self._outdated:
            self._delete_mark(client, self._outdated[0])
            self._outdated.popleft()
        while self._waiting and self._store(client, self._waiting[0]):
            self._waiting.popleft()

    def _store(self, client: Client, noted: _Noted) -> bool:
        """Return False if the run's account has changed meanwhile, so that the next round tries again."""
        keys = self._keys
        has_failed = noted.messages.unsent > 0
        if not has_failed and client.get(keys.failed_subtasks(noted.origin.job)) is None:
            return True
        now = client.store_time()
        seen = transactions.look(keys, noted.origin.occurrence, now, may_fail=has_failed).send(client)
        return transactions.store(keys, noted.origin, seen, _as_report(noted, now)).send(client)


def _as_report(noted: _Noted, now: datetime) -> SubtaskReport:
    messages = noted.messages
    error = f"the beat could not send its message: {messages.error}"
    ends = []
    for number in range(messages.count):
        subtask = Subtask(origin=noted.origin, n=1, task_id="", sender=noted.series, number=number)
        if number < messages.unsent:
            ends.append(SubtaskEnd(subtask, noted.task, now, error, Cause.NOT_SENT))
        else:
            ends.append(SubtaskEnd(subtask, noted.task, now))
    return SubtaskReport(
        sent={noted.series: Series(sent=messages.count, task=noted.task, began=now)}, ended=ends
    )
