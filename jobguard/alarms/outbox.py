"""Deliver what waits in the store for one receiver, and try again for up to a day.

Say that Slack is down for ten minutes. The alarm about the digest stays in the store meanwhile, and is tried
again and again. It is deleted when Slack has accepted it.

Each receiver has an outbox with its own keys and its own thread. So a slow one delays no other.
"""

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import batched, chain

from jobguard.alarms.call_url import NotTaken
from jobguard.client import Client
from jobguard.errors import JobguardError, NotHolder
from jobguard.etcd.txn import delete_op, put_op
from jobguard.etcd.wire import RequestOp
from jobguard.jobs.policy import NOTHING, About
from jobguard.observe.reader import Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.observe.wording import some_of
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Message, Receipt
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.transaction_parts import TOGETHER, Fence, only_if
from jobguard.system.struct_types import build_decoders, structs_in

logger = logging.getLogger("jobguard.alarms")

KEPT = timedelta(days=1)
"""For how long a message is tried again."""

DEAD_AFTER = timedelta(minutes=10)
"""A receiver may fail for this long before the others hear of it, because greylisting takes minutes."""
_TITLES_NAMED = 8

_PAUSE_S = (5.0, 300.0)
"""The shortest and the longest pause between two tries. In between, it is a fifth of the message's age."""

_RETRY_AFTER_MAX_S = 3600.0
"""Retry-After is capped, because a faulty proxy must not silence all alarms for a day."""

_COMBINED_EVERY_S = 120.0

BURST = 10
BURST_WINDOW = timedelta(minutes=10)
"""BURST messages, or new incidents, may come within BURST_WINDOW. Further ones are combined."""

RECOVERED = "recovered"


class JobEvent(Record, frozen=True, kw_only=True):
    """Something that the webhook's receiver is notified of, about a job.

    It is stored under events/<id> until the receiver has taken it. While the job is unhealthy, its last event
    is also stored under told/<job>.

    - `event` is failed, lost, missed, late, hanging or recovered.
    - `state` is the job's state, as the first page shows it.
    - `hidden_run` is a run that was reported, and that a late or hanging run hides now.
    - `fails_often`: the event is one of the routine failures of a job that fails often.
    """

    id: str
    at: datetime
    event: str
    job: str
    state: str = ""
    why: str = ""
    since: datetime | None = None
    run_id: str = ""
    about: About = NOTHING
    hidden_run: datetime | None = None
    fails_often: bool = False

    @property
    def subject(self) -> str:
        return self.job

    @property
    def summary(self) -> str:
        return f"{self.event!r} of {self.job!r}"


build_decoders(*structs_in(globals()))


def write(client: Client, fence: Fence, *writes: RequestOp) -> None:
    """Write as the elected sender. Raises NotHolder if this process is not elected any more."""
    if not only_if((fence.holds(),), *writes).send(client):
        raise NotHolder("another process sends the alarms now")


class Outbox[Item: (JobEvent, Message)]:
    """The messages under `prefix` for the receiver `name`. `deliver` sends one, or raises NotTaken.

    With `combine`, a burst is capped: the messages beyond it are sent as one, every two minutes at most.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        prefix: str,
        kind: type[Item],
        deliver: Callable[[Item], None],
        combine: Callable[[Sequence[Item]], Item] | None = None,
    ) -> None:
        self.name = name
        # Messages about the store itself cannot be stored, so only this process has them.
        self.unstored: deque[Item] = deque()
        self._client = client
        self._keys = Keys(client.namespace)
        self._prefix = prefix
        self._stored: RecordsByJob[Item] = RecordsByJob(self._keys, prefix, kind)
        self._deliver: Callable[[Item], None] = deliver
        self._combine: Callable[[Sequence[Item]], Item] | None = combine
        self._accepted_at: deque[float] = deque(maxlen=BURST)
        self._combined_at = -math.inf
        self._next_try: dict[str, float] = {}
        self._quiet_until = 0.0
        self._failure: Receipt | None = None
        # The receiver has refused these messages, and has then accepted another one.
        self._passed_over: set[str] = set()

    def put(self, item: Item) -> RequestOp:
        """Return the operation that adds a message to this outbox."""
        return put_op(self._keys.key(self._prefix, item.id), encode(item))

    def round(self, elected: Callable[[], Fence | None]) -> None:
        """Send the messages that are due, until one is not accepted."""
        while self.unstored:
            if not self._settle_unstored(self.unstored[0], elected):
                return
            self.unstored.popleft()
        if elected() is None or time.monotonic() < self._quiet_until:
            return
        for item, stands_for in self._capped(self._due()):
            if (fence := elected()) is None:
                return
            if self._is_too_old(item):
                self._forget(fence, stands_for)
            elif self._send(item):
                self._forget(fence, stands_for, *delivered(self._keys, self.name))
            else:
                if self._failure:
                    self._record(fence, self._failure, item)
                return

    def _settle_unstored(self, item: Item, elected: Callable[[], Fence | None]) -> bool:
        """Send a message about the store if it is due. Return whether it was accepted or dropped."""
        if self._is_too_old(item):
            return True
        if not self._is_due(item):
            return False
        has_failed = self._failure is not None
        is_accepted = self._send(item)
        # The store may still be down, and an error here would repeat the message.
        with suppress(JobguardError):
            if (fence := elected()) and self._failure:
                self._record(fence, self._failure, item)
            elif fence and has_failed:
                write(self._client, fence, *delivered(self._keys, self.name))
        return is_accepted

    def _record(self, fence: Fence, failure: Receipt, refused: Item) -> None:
        """Store that the receiver is failing. The stored time stays, because the sender may have changed."""
        key = self._keys.undelivered(self.name)
        stored = first_readable([self._client.get(key)], Receipt) or Receipt(at=failure.at)
        waiting: list[Message | JobEvent] = [refused, *self.unstored, *self._stored.records.values()]
        newest_first = sorted(waiting, key=lambda item: item.at, reverse=True)
        # The stored failure may be that of a message which was dropped long ago.
        tried_since = max(stored.at, newest_first[-1].at)
        seems_dead = failure.is_dead or datetime.now(UTC) - tried_since >= DEAD_AFTER
        is_dead = stored.is_dead or (seems_dead and refused.id not in self._passed_over)
        titles = list(dict.fromkeys(item.summary for item in newest_first))
        receipt = Receipt(
            at=stored.at,
            error=failure.error,
            is_dead=is_dead,
            is_unusable=stored.is_unusable,
            waiting=some_of(titles[:_TITLES_NAMED], len(titles)),
        )
        write(self._client, fence, put_op(key, encode(receipt)))

    def _forget(self, fence: Fence, items: Sequence[Item], *also: RequestOp) -> None:
        deletes = [delete_op(self._keys.key(self._prefix, item.id)) for item in items]
        for part in batched(deletes, TOGETHER, strict=False):
            write(self._client, fence, *part, *also)

    def _capped(self, due: Iterator[Item]) -> Iterator[tuple[Item, Sequence[Item]]]:
        """Yield each message to send, with the stored messages that it stands for.

        After a burst, all the rest is summed up in one message, or waits until such a message is due.
        """
        for item in due:
            now = time.monotonic()
            if self._combine is None or self._has_room(now):
                yield item, [item]
                continue
            if now - self._combined_at >= _COMBINED_EVERY_S:
                rest = list(chain([item], due))
                self._combined_at = now
                yield from _summed_up(rest, self._combine)
            return

    def _has_room(self, now: float) -> bool:
        """Whether the receiver has lately accepted fewer messages than make a burst."""
        return sum(now - at < BURST_WINDOW.total_seconds() for at in self._accepted_at) < BURST

    def _due(self) -> Iterator[Item]:
        """Yield each subject's messages in their order. A message that is refused delays no other subject."""
        stored = self._stored
        read_again(Reader(self._client), [stored])
        queues: dict[str, list[Item]] = {}
        for id in sorted(stored.records, key=stored.revisions.__getitem__):
            queues.setdefault(stored.records[id].subject, []).append(stored.records[id])
        for queue in sorted(queues.values(), key=lambda queue: self._next_try.get(queue[0].id, 0.0)):
            if self._is_due(queue[0]):
                yield from queue

    def _is_due(self, item: Item) -> bool:
        return time.monotonic() >= max(self._quiet_until, self._next_try.get(item.id, 0.0))

    def _is_too_old(self, item: Item) -> bool:
        too_old = datetime.now(UTC) - item.at > KEPT
        if too_old:
            logger.error("jobguard: %s has not accepted %s for a day; it is dropped", self.name, item.summary)
            self._next_try.pop(item.id, None)
        return too_old

    def _send(self, item: Item) -> bool:
        """Send a message if it is due. Return whether it was accepted."""
        if not self._is_due(item):
            return False
        began = datetime.now(UTC)
        try:
            self._deliver(item)
        except NotTaken as error:
            self._put_off(item, error, began)
            return False
        if self._failure:
            logger.info("jobguard: %s accepts alarms again", self.name)
            self._passed_over = set(self._next_try)
            self._next_try.clear()
        self._failure = None
        self._accepted_at.append(time.monotonic())
        return True

    def _put_off(self, item: Item, error: NotTaken, began: datetime) -> None:
        now = datetime.now(UTC)
        (shortest, longest) = _PAUSE_S
        pause = min(max((now - item.at).total_seconds() / 5, shortest), longest)
        self._next_try[item.id] = time.monotonic() + pause
        self._quiet_until = time.monotonic() + min(error.retry_after, _RETRY_AFTER_MAX_S)
        if self._failure is None:
            logger.warning("jobguard: %s is not accepting alarms: %s", self.name, error)
        self._failure = Receipt(at=began, error=str(error), is_dead=error.is_final)


def _summed_up[Item: (JobEvent, Message)](
    items: Sequence[Item], combine: Callable[[Sequence[Item]], Item]
) -> Iterator[tuple[Item, Sequence[Item]]]:
    """Yield one message that stands for all alarms among these, and then each report by itself."""
    alarms = [item for item in items if not _is_report(item)]
    if alarms:
        yield (combine(alarms) if len(alarms) > 1 else alarms[0]), alarms
    for report in filter(_is_report, items):
        yield report, [report]


def _is_report(item: JobEvent | Message) -> bool:
    return isinstance(item, Message) and item.is_report


def delivered(keys: Keys, name: str) -> tuple[RequestOp, RequestOp]:
    """Return the operations which note that a receiver has just accepted a message."""
    now = Receipt(at=datetime.now(UTC))
    return put_op(keys.delivered(name), encode(now)), delete_op(keys.undelivered(name))
