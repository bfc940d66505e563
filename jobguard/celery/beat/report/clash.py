"""Report that this beat refuses to lead, because another project or environment has its namespace.

A command knows only the store and the namespace, which both environments share. So the clash is stored, and
`jobguard status` shows it to both. The elected sender of alarms may be the other environment's, with other
receivers. So this beat sends its own alarm.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass

from jobguard.alarms.sender import AlarmChannel
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.role import FAULT_AFTER_S
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import Clash
from jobguard.runs.records.encoding import Record, encode


@dataclass
class LeasedRecord:
    """What this beat says about itself under <part>/<beat>. The record goes when the beat does."""

    client: Client
    part: str
    ttl: float
    _lease: int = 0
    _written: Record | None = None

    def keep(self, record: Record | None) -> None:
        """Store or renew the record, or remove it. Call this several times in each TTL."""
        client = self.client
        if record and not (self._lease and client.keepalive(self._lease)):
            self._lease = client.grant(self.ttl).id
            self._written = None
        if record and record != self._written:
            client.put(Keys(client.namespace).key(self.part, beat_name()), encode(record), self._lease)
            self._written = record
        elif self._lease and not record:
            lease = self._lease
            self._lease = 0
            client.revoke(lease)


@dataclass
class ClashReport:
    stored: LeasedRecord
    channels: Sequence[AlarmChannel]
    _since: float | None = None
    _is_reported: bool = False

    def look(self, objection: str) -> None:
        """Report a lasting `objection`, or that it is over. Call this several times in each TTL."""
        now = time.monotonic()
        self._since = None if not objection else now if self._since is None else self._since
        # A busy worker may fail to answer once, and then seems to be on another broker.
        is_lasting = self._since is not None and now - self._since >= FAULT_AFTER_S
        if is_lasting != self._is_reported:
            self._is_reported = is_lasting
            for channel in self.channels:
                channel.report_clash(beat_name(), objection)
        self.stored.keep(Clash(beat=beat_name(), objection=str(objection)) if is_lasting else None)
