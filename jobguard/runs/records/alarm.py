"""Define the records of alarms: what was reported, what waits to be sent, and who is working on a problem.

When the digest fails, the sender stores an `Alarm`, and a `Message` for each service. A message is deleted
when its service has accepted it. The alarm stays until the job has recovered, so that another sender does not
report the same failure again.

Invariant: no record holds the URL of a receiver, or anything that is derived from its secret parts. A
service is known by the scheme of its URL, such as "slack".
"""

from datetime import datetime
from typing import Literal

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

NOTIFY = "jobguard-notify"
WEBHOOK = "jobguard-webhook"
"""The elections of the processes that send to `jobguard_notify` and to `jobguard_webhook`."""

JOBS_KEPT = 300
"""How many of a cause's jobs a record names at most, to keep it small. These jobs stand for the others."""


class Sighting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """When a job was first reported with a cause, and with which run. This decides when it has recovered.

    If the job has joined an open alarm, `headline` is the headline of the message that announced it.
    `skipped` is how many of the job's runs had been skipped in all before its problem began.
    """

    at: datetime
    run_id: str = ""
    since: datetime | None = None
    headline: str = ""
    skipped: int | None = None


class Alarm(Record, frozen=True, kw_only=True):
    """A cause that was reported and has not recovered, stored under alarms/<cause>.

    - `kind` names the problem. Several kinds share one `state`. If `kind` is empty, `state` names it.
    - `began` is when it was first reported, and `at` when it was last reported.
    - `runs` is a digest that stored alarms may have. No decision uses it.
    - `jobs` must succeed before the alarm is over.
    - `receivers` have got the alarm.
    - `urls` has a digest for each receiver of the settings, by its name when the alarm was written.
    - `incident` is its name at on-call services. Several alarms may share one.
    - `acknowledged_at` is the time of the acknowledgement that the receivers know of.
    """

    cause: str
    subject: str
    state: str
    kind: str = ""
    headline: str
    began: datetime
    at: datetime
    runs: str = ""
    jobs: dict[str, Sighting] = {}
    receivers: list[str] = []
    urls: dict[str, str] = {}
    incident: str = ""
    acknowledged_at: datetime | None = None
    # The schedule entries that the alarm has named, if no beat sends them, or their runs are unguarded.
    entries: list[str] = []


class Message(Record, frozen=True, kw_only=True):
    """A message for people, stored under outbox-<service>/<id> until that service has accepted it.

    Messages with the same `subject` are one incident, and are sent in order. The `body` has its most
    important lines first, and `link` leads to the page with the details.
    """

    id: str
    at: datetime
    subject: str
    kind: Literal["failure", "success", "info"]
    title: str
    body: str
    link: str = ""
    acknowledges: bool = False
    # A burst of messages is sent as one list of their titles and gists. Reports are left out of it.
    gist: str = ""
    is_report: bool = False

    @property
    def summary(self) -> str:
        return repr(self.title)


class Receipt(Record, frozen=True, kw_only=True):
    """The last message that a service accepted, under delivered/<service>.

    While the service fails, a record under undelivered/<service> says since when, and why. The same record
    under the key heartbeat says when `jobguard_heartbeat` was last called.

    - `is_dead`: the failure is final, or has lasted long enough to report it to the other receivers.
    - `is_unusable`: Apprise cannot use the URL, so a sender with a corrected URL deletes the record.
    - `waiting` has the titles of the messages that waited at the last try.
    """

    at: datetime
    error: str = ""
    is_dead: bool = False
    is_unusable: bool = False
    waiting: str = ""


class Acknowledgement(Record, frozen=True, kw_only=True):
    """An operator is working on a problem, stored under acknowledged/<cause>.

    `jobs` is empty unless the problem is its jobs' own. `kind` names the problem, and may be empty.
    """

    by: str
    at: datetime
    note: str = ""
    jobs: list[str] = []
    kind: str = ""


class LastReports(Record, frozen=True, kw_only=True):
    """When the last reports were sent, stored under the key named-setbacks.

    The last daily report covers the time up to `reported_at`, and read the store at `revision`. The last
    message about an outage of the beats was sent at `outage_at`. A `revision` of 0 is not known.
    """

    reported_at: datetime
    revision: int = 0
    outage_at: datetime | None = None


class Silence(Record, frozen=True, kw_only=True):
    """A job raises no alarms `until` a time, stored under silenced/<job>."""

    by: str
    until: datetime
    note: str = ""


class Emptied(Record, frozen=True, kw_only=True):
    """Records that `cluster` started empty in place of the `former` one. Its key is emptied."""

    at: datetime
    cluster: str
    former: str


class RolledBack(Record, frozen=True, kw_only=True):
    """Records that `cluster` went back from the revision `seen` to `found`. Its key is rolled-back."""

    at: datetime
    cluster: str
    seen: int
    found: int


build_decoders(*structs_in(globals()))
