"""Define the records of alarms: what was reported, what waits to be sent, and who is working on a problem.

Invariant: no record holds the URL of a receiver, or anything that is derived from its secret parts. A
service is known by the scheme of its URL, such as "slack".
"""

from datetime import datetime
from typing import Literal

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

NOTIFY, WEBHOOK = "jobguard-notify", "jobguard-webhook"
"""The elections of the processes that send to `jobguard_notify` and to `jobguard_webhook`."""

JOBS_KEPT = 300
"""How many of a cause's jobs a record names. They stand for the others, and keep the record small."""


class Sighting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """When a job was first reported with a cause, and its run then. Its recovery is judged by these.

    If the job has joined an open alarm, `headline` is that of the message which said so. Before its problem
    began, so many of its runs had been `skipped` in all.
    """

    at: datetime
    run_id: str = ""
    since: datetime | None = None
    headline: str = ""
    skipped: int | None = None


class Alarm(Record, frozen=True, kw_only=True):
    """A cause that was reported and has not recovered, stored under alarms/<cause>."""

    cause: str
    subject: str
    state: str
    kind: str = ""  # several kinds share a state; 0.3.0 and earlier store only that
    headline: str
    began: datetime  # when it was first reported
    at: datetime  # when it was last reported
    runs: str = ""  # a digest of the runs that it concerned then
    jobs: dict[str, Sighting] = {}  # these must succeed before it is over
    receivers: list[str] = []  # those that were sent the alarm
    incident: str = ""  # its name for on-call services; several alarms may share one
    acknowledged_at: datetime | None = None  # of the acknowledgement that its receivers know of
    # The entries that its messages have named, if it is about entries that no beat sends.
    entries: list[str] = []


class Message(Record, frozen=True, kw_only=True):
    """A message for people, stored under outbox-<service>/<id> until that service has accepted it."""

    id: str
    at: datetime
    subject: str  # messages with the same subject are sent in their order, and are one incident
    kind: Literal["failure", "success", "info"]
    title: str
    body: str  # the most important lines come first
    link: str = ""  # to the page with the details
    acknowledges: bool = False
    # In a burst, messages become one list. It has each title and `gist`, and leaves out a report.
    gist: str = ""
    is_report: bool = False

    @property
    def summary(self) -> str:
        return repr(self.title)


class Receipt(Record, frozen=True, kw_only=True):
    """The last message that a service accepted, under delivered/<service>.

    While the service accepts none, undelivered/<service> says since when, and why. The key heartbeat has
    the last call of `jobguard_heartbeat`.
    """

    at: datetime
    error: str = ""


class Acknowledgement(Record, frozen=True, kw_only=True):
    """An operator is working on a problem, stored under acknowledged/<cause>."""

    by: str
    at: datetime
    note: str = ""
    jobs: list[str] = []


class LastReports(Record, frozen=True, kw_only=True):
    """How far the reports have come, stored under the key named-setbacks.

    The last daily report ends at `reported_at`, and has read the store at `revision`. The last message about
    an outage of the beats was sent at `outage_at`. Release 0.5.0 stores only the first of these.
    """

    reported_at: datetime
    revision: int = 0
    outage_at: datetime | None = None


class Silence(Record, frozen=True, kw_only=True):
    """A job raises no alarms `until` a time, stored under silenced/<job>. Builds before 0.5.0 ignore it."""

    by: str
    until: datetime
    note: str = ""


class Emptied(Record, frozen=True, kw_only=True):
    """This `cluster` has started empty in place of the `former` one, stored under the key emptied."""

    at: datetime
    cluster: str
    former: str


build_decoders(*structs_in(globals()))
