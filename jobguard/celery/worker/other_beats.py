"""Report the messages that beats without jobguard sent this worker, the latest for each task and arguments.

Celery 5.7 marks the messages of every beat with a header, and jobguard's beats add their own. A message
with the first header alone comes from another beat: Celery's own, django-celery-beat's or redbeat. A call
by hand has neither header. Nor has the message of an older Celery's beat, which unmarked_beats.py finds.

A roll-out switches the workers first, so they get such messages from the only beat there is. Those are marked
`alone`, because no job ran twice, and that beat may have stopped since.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from celery import signals
from msgspec.structs import replace

from jobguard.celery.compat import Request
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.unmarked_beats import UnmarkedBeats
from jobguard.client import Client
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.etcd.txn import put_op
from jobguard.locking.lock_queue import Contender
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.worker import BeatMessage, OtherBeats, call_digest

BEAT_HEADER = "celery_beat_task"
WRITE_S = 5.0
_KEPT_MAX = 50


def guarded_since(client: Client, keys: Keys) -> datetime | None:
    """Return since when one of the running jobguard beats has led or stood by; None if none is running."""
    return _earliest(_our_beats(client, keys))


def _our_beats(client: Client, keys: Keys) -> list[Contender]:
    return list(readable(client.prefix(keys.prefix("elections", "beat")).kvs, Contender))


def _earliest(beats: Iterable[Contender]) -> datetime | None:
    return min((datetime.fromisoformat(beat.since) for beat in beats if beat.since), default=None)


def _keep(latest: dict[tuple[str, str], BeatMessage], message: BeatMessage) -> None:
    key = message.task, message.call
    # Remove the old message, so that the new one comes last in the dict, and is dropped last.
    latest.pop(key, None)
    if len(latest) >= _KEPT_MAX:
        del latest[next(iter(latest))]
    latest[key] = message


class OtherBeatMessages:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._unmarked = UnmarkedBeats(shared)
        # The event loop changes `_latest`, and the background thread changes `_inferred`.
        self._latest: dict[tuple[str, str], BeatMessage] = {}
        self._inferred: dict[tuple[str, str], BeatMessage] = {}
        self._written: tuple[int, tuple[BeatMessage, ...]] = (0, ())
        # Each message is marked as `alone` or not only once, because the beats may restart later.
        self._marked: dict[BeatMessage, BeatMessage] = {}

    def listen(self) -> None:
        """Note each message that this worker receives from now on. Only one object in a process can do so."""
        signals.task_received.disconnect(dispatch_uid=__name__)
        signals.task_received.connect(self.note, weak=False, dispatch_uid=__name__)

    def note(self, request: Request, **_: object) -> None:
        headers = request.request_dict
        if HEADER in headers or headers.get("retries"):
            return
        if not headers.get(BEAT_HEADER):
            if not headers.get("parent_id"):
                self._unmarked.note(request)
            return
        # Celery has decoded the payload already, so this costs nothing.
        args, kwargs, _embedded = request.message.payload
        message = BeatMessage(
            task=request.name,
            call=call_digest(args, kwargs),
            origin=str(headers.get("origin") or ""),
            at=datetime.now(UTC),
        )
        _keep(self._latest, message)

    def write(self) -> float:
        """Write the noted messages to the store, on the worker's lease, if there are new ones."""
        shared = self._shared
        if not (lease := shared.lease.id):
            return WRITE_S
        # Other work reports a store that is down, and a beat will send more messages.
        with suppress(Unavailable, OutcomeUnknown):
            self._infer(lease)
        messages = (*self._latest.copy().values(), *self._inferred.values())
        if messages and (lease, messages) != self._written:
            since = guarded_since(shared.client, shared.keys)
            self._marked = {
                message: self._marked.get(message)
                or replace(message, alone=since is None or message.at < since)
                for message in messages
            }
            entry = OtherBeats(worker=shared.name, messages=tuple(self._marked.values()))
            shared.client.txn(success=[put_op(shared.keys.other_beats(shared.name), encode(entry), lease)])
            self._written = lease, messages
        return WRITE_S

    def _infer(self, lease: int) -> None:
        self._unmarked.follow_schedule()
        if self._unmarked.has_news():
            beats = _our_beats(self._shared.client, self._shared.keys)
            origins = {f"gen{beat.pid}@{beat.host}" for beat in beats}
            for message in self._unmarked.share(lease, _earliest(beats), origins):
                _keep(self._inferred, message)
