"""Post an event to `jobguard_webhook` when a job has a problem, and when it has recovered."""

import base64
import hmac
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from jobguard.alarms.call_url import call
from jobguard.alarms.job_events import news
from jobguard.alarms.message_text import link
from jobguard.alarms.outbox import Outbox, write
from jobguard.client import Client
from jobguard.observe.consistent_reads import to_json
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.observe.views.overview import Overview
from jobguard.runs import webhook_events
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import WEBHOOK
from jobguard.runs.transaction_parts import TOGETHER, Fence
from jobguard.runs.webhook_events import JobEvent
from jobguard.settings import Settings


class Webhook:
    """The channel for programs, with one event for each job. Released beats use the same keys."""

    election = WEBHOOK
    is_sent_by_released_beats = True

    def __init__(self, settings: Settings, client: Client) -> None:
        assert settings.webhook
        assert settings.webhook_secret
        self._url, self._secret, self._ui_url = settings.webhook, settings.webhook_secret, settings.ui_url
        self._client, self._keys = client, Keys(client.namespace)
        self._told = RecordsByJob(self._keys, "told", JobEvent)
        self.outboxes: Sequence[Outbox[Any]] = [Outbox(client, "webhook", "events", JobEvent, self.post)]

    def write_news(self, view: Overview, fence: Fence, *, settled: bool) -> None:
        read_again(self._client, [self._told], [])
        muted = {job for each in view.attention if each.acknowledged for job in each.jobs}
        told = self._told.records
        events = list(
            news(view.health, told, view.at, late_jobs=settled, acknowledged=muted, unended=view.unended)
        )
        for position in range(0, len(events), TOGETHER):
            write(self._client, fence, *webhook_events.tell(self._keys, events[position:][:TOGETHER]))

    def report_store(self, error: str) -> None:
        """Do nothing, because each event is about a job."""

    def post(self, event: JobEvent) -> None:
        """Raises NotTaken unless the receiver has accepted the event."""
        optional = {
            **msgspec.structs.asdict(event.about),
            "url": link(self._ui_url, event.job, event.run_id),
        }
        del optional["alert_after"], optional["alert_if_waiting"]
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
                    **{name: value for name, value in optional.items() if value},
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
