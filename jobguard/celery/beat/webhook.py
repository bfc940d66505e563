"""Tell the receiver at `jobguard_webhook` when a job gets into trouble, and when it has recovered.

The leading beat writes each event to the store, and deletes it once the receiver has taken it. If the leader
dies in between, the next one sends the event, perhaps a second time. It has the same id then.

Invariant: no turn of the scheduler waits for this. It has a thread and a client of its own.
"""

import base64
import hmac
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from threading import Event, Thread

from celery.utils.log import get_logger

from jobguard.celery.beat.call_url import NotTaken, call
from jobguard.celery.beat.job_events import news
from jobguard.celery.beat.send_as_leader import LeadershipEnded, send
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.consistent_reads import read, to_json, under
from jobguard.observe.health.job_health import HealthCheck
from jobguard.runs import webhook_events
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode_known
from jobguard.runs.transaction_parts import TOGETHER, Fence
from jobguard.runs.webhook_events import RECOVERED, JobEvent
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

LOOK_S = 5.0
KEPT = timedelta(days=1)
"""For so long, an event is sent again and again."""

_PAUSE_S = (5.0, 300.0)
"""The shortest and the longest pause between two tries. In between, it is a fifth of the event's age."""
_SETTLED_S = 15.0
"""After an outage, all jobs are late until the new leader has planned them. So it first waits for that."""
_ROUND_S = 10.0
"""After so long, a round sends no further event, and looks at the jobs again."""


@dataclass
class _Term:
    """What the store has about events, as of one term of leadership."""

    fence: Fence
    told: dict[str, JobEvent]  # by job, the last event of each that is in trouble
    waiting: dict[str, JobEvent]  # by id and in the order to send them, those that the receiver has not taken
    began: float
    tries: dict[str, float] = field(default_factory=dict)  # by id, when to try again

    def put_off(self, event: JobEvent, pause: float) -> None:
        """Try other jobs' events before this one, which is not due before `pause` seconds have passed."""
        self.tries[event.id] = time.monotonic() + pause
        for later in [each for each in self.waiting.values() if each.job == event.job]:
            self.waiting[later.id] = self.waiting.pop(later.id)


class Webhook:
    """Finds events and sends them, in a thread that works while this beat leads."""

    def __init__(self, settings: Settings, fence: Callable[[], Fence | None]) -> None:
        """`fence` returns the proof that this beat leads, or None if it does not."""
        assert settings.webhook
        assert settings.webhook_secret
        self._url, self._secret = settings.webhook, settings.webhook_secret
        self._client = Client.from_settings(settings)
        self._keys = Keys(settings.namespace)
        self._health = HealthCheck(self._client)
        self._fence = fence
        self._term: _Term | None = None
        self._failing = False
        self._closed = Event()

    def start(self) -> None:
        Thread(target=self._run, name="jobguard-webhook", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.wait(LOOK_S):
            try:
                self.round()
            except (JobguardError, LeadershipEnded) as error:
                logger.debug("jobguard: no events are sent for the moment: %r", error)
            except Exception:
                # Without this thread, no alarm would come.
                logger.exception("jobguard: a round of the webhook failed; the next one starts afresh")

    def round(self) -> None:
        """Write new events to the store, and send those that are due, if this beat leads."""
        fence, term = self._fence(), self._term
        self._term = None  # after an error, the next round reads the store again
        if fence is None:
            return
        if term is None or term.fence != fence:
            term = self._begin(fence)
        self._find_events(term)
        self._send_events(term)
        self._term = term

    def _begin(self, fence: Fence) -> _Term:
        asked = [under(self._keys.prefix(each)) for each in ("told", "events")]
        told, waiting = (
            decode_known((kv.value for kv in kvs), JobEvent) for kvs in read(self._client, asked).ranges
        )
        in_order = sorted(waiting, key=lambda event: event.at)
        by_job, by_id = {each.job: each for each in told}, {each.id: each for each in in_order}
        return _Term(fence, by_job, by_id, began=time.monotonic())

    def _find_events(self, term: _Term) -> None:
        settled = time.monotonic() - term.began > _SETTLED_S
        jobs = self._health.look().items
        events = list(news(jobs, term.told, datetime.now(UTC), late_jobs=settled))
        for position in range(0, len(events), TOGETHER):
            part = events[position : position + TOGETHER]
            if not send(self._client, webhook_events.tell(self._keys, term.fence, part)):
                raise LeadershipEnded
            for event in part:
                term.waiting[event.id] = event
                term.told[event.job] = event
                if event.event == RECOVERED:
                    del term.told[event.job]

    # --- sending ---

    def _send_events(self, term: _Term) -> None:
        """Send the events that are due. The events of one job are sent in their order."""
        until, kept_back = time.monotonic() + _ROUND_S, set()
        for event in list(term.waiting.values()):
            if event.job in kept_back or time.monotonic() < term.tries.get(event.id, 0.0):
                kept_back.add(event.job)
                continue
            if self._closed.is_set() or time.monotonic() > until or not self._send(event, term):
                return

    def _send(self, event: JobEvent, term: _Term) -> bool:
        """Send an event. Return whether to go on with the next one."""
        age = datetime.now(UTC) - event.at
        if age > KEPT:
            logger.error("jobguard: the receiver has not taken %r of %r for a day", event.event, event.job)
            self._forget(event, term)
            return True
        try:
            self._post(event)
        except NotTaken as error:
            shortest, longest = _PAUSE_S
            term.put_off(event, min(max(age.total_seconds() / 5, shortest), longest))
            if not self._failing:
                logger.warning("jobguard: the receiver at jobguard_webhook takes no events: %s", error)
            self._failing = True
            return False
        if self._failing:
            logger.info("jobguard: the receiver at jobguard_webhook takes events again")
            term.tries.clear()
        self._failing = False
        self._forget(event, term)
        return True

    def _forget(self, event: JobEvent, term: _Term) -> None:
        if not send(self._client, webhook_events.taken(self._keys, term.fence, event)):
            raise LeadershipEnded
        del term.waiting[event.id]

    def _post(self, event: JobEvent) -> None:
        body = to_json(
            {
                "type": event.event,
                "id": event.id,
                "timestamp": event.at,
                "data": {
                    "namespace": self._keys.namespace,
                    "job": event.job,
                    "state": event.state,
                    "why": event.why,
                    "since": event.since,
                    "run_id": event.run_id,
                },
            }
        )
        headers = signed(self._secret, event.id, int(time.time()), body)
        call(self._url, "POST", body, {"Content-Type": "application/json", **headers})


def signed(secret: str, id: str, timestamp: int, body: bytes) -> dict[str, str]:
    """Return the headers by which a receiver knows who sent `body`, as Standard Webhooks defines them."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signature = base64.b64encode(hmac.digest(key, f"{id}.{timestamp}.".encode() + body, "sha256"))
    return {
        "webhook-id": id,
        "webhook-timestamp": str(timestamp),
        "webhook-signature": f"v1,{signature.decode()}",
    }
