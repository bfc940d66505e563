"""Send people one message for each cause, through the services in `jobguard_notify`."""

import socket
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from jobguard.alarms.apprise_service import services
from jobguard.alarms.causes import Causes
from jobguard.alarms.message_text import Writer
from jobguard.alarms.outbox import Outbox, write
from jobguard.client import Client
from jobguard.etcd.txn import delete_op, put_op
from jobguard.observe.health.status import status_of
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.observe.views.overview import Overview
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import NOTIFY, Alarm, Message
from jobguard.runs.records.encoding import encode
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings


class Notify:
    """The channel for people. It carries out what `Causes` decides."""

    election = NOTIFY
    is_sent_by_released_beats = False

    def __init__(self, settings: Settings, client: Client) -> None:
        self._client, self._keys = client, Keys(client.namespace)
        self._open = RecordsByJob(self._keys, "alarms", Alarm)
        self._writer = Writer(client.namespace, settings.ui_url)
        self._causes, self._fence = Causes(), Fence(b"", 0)
        self.outboxes: Sequence[Outbox[Any]] = [
            Outbox(client, each.name, f"outbox-{each.name}", Message, each.deliver)
            for each in services(settings.notify)
        ]

    def write_news(self, view: Overview, fence: Fence, *, settled: bool) -> None:
        if fence != self._fence:  # what this process saw in an earlier term may have ended since
            self._causes, self._fence = Causes(), fence
        read_again(self._client, [self._open], [])
        concerns, jobs = status_of(view).attention, {each.job: each for each in view.health}
        alarms = self._open.records
        for step in self._causes.steps(
            concerns, jobs, alarms, view.at, settled=settled, unended=view.unended
        ):
            writes = [put_op(self._keys.alarm(step.keep.cause), encode(step.keep))] if step.keep else []
            for cause in step.close:
                writes += [delete_op(self._keys.alarm(cause)), delete_op(self._keys.acknowledged(cause))]
            if step.report:
                message = self._writer.message(step.report, jobs, view.at)
                writes += [outbox.put(message) for outbox in self.outboxes]
            write(self._client, fence, *writes)

    def report_store(self, error: str) -> None:
        message = self._writer.about_store(socket.gethostname(), error, datetime.now(UTC))
        for outbox in self.outboxes:
            outbox.unstored.append(message)
