"""Report the further messages of a run that could not be sent, such as those for 34 of 100 tenants.

Only the run's first message has a claim, so its verdict says nothing about the others. The beat therefore
counts the messages as subtasks of the run, which have succeeded once they are sent. So they get the problem
and the alarm of failed subtasks, and a later run that sends all its messages ends that problem.

Invariant: a run whose messages have all left writes nothing, unless its job has a problem to end.
"""

import secrets
from collections import deque
from dataclasses import dataclass
from datetime import datetime

from celery.utils.log import get_logger

from jobguard.celery.beat.schedule.job import ScheduledJob, occurrence_text
from jobguard.client import Client
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.subtasks import Cause, Origin, Series, Subtask
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskEnd, SubtaskReport

logger = get_logger("jobguard.beat")

_WAITING_MAX = 10_000
_LEFT_BEHIND = (
    "it went to another server of the broker, from which no worker had taken the run's first message"
)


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
    """Any thread may `note` a run. A service stores it, even if this beat no longer leads by then."""

    def __init__(self, namespace: str) -> None:
        self._keys = Keys(namespace)
        self._waiting: deque[_Noted] = deque(maxlen=_WAITING_MAX)
        # By job, this has its latest run with further messages, their number, and the server that has them.
        self._latest: dict[str, tuple[Occurrence, int, str]] = {}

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
