"""Show whether a process sends alarms, to which receivers, and when one last got through.

A team believes that it gets alarms, but Slack has refused its token for a week. So the senders store a
receipt for each receiver. `alarms` reads these for the pages, the doctor, and an alarm to the others.
"""

from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.observe.facts.locks import contender, holder
from jobguard.observe.reader import Reader, readable_by_name
from jobguard.runs.records.alarm import NOTIFY, WEBHOOK, Receipt


class AlarmReceiver(msgspec.Struct, frozen=True, kw_only=True):
    """The webhook, or a service of `jobguard_notify`, which is named after the scheme of its URL.

    `sender` is the elected process. If the receiver is not accepting alarms, `error` says why, and `waiting`
    names its messages. It `is_dead` after a final answer, or after ten minutes. It `is_unusable` if Apprise
    cannot use its URL.
    """

    name: str
    sender: str
    delivered_at: datetime | None = None
    failing_since: datetime | None = None
    error: str = ""
    waiting: str = ""
    is_dead: bool = False
    is_unusable: bool = False


class Alarms(msgspec.Struct, frozen=True, kw_only=True):
    """Where alarms go. Without `receivers`, no running process has them set up.

    `older_beat` is always false.
    """

    receivers: list[AlarmReceiver] = []
    # This is the last time that any receiver accepted a message.
    delivered_at: datetime | None = None
    older_beat: bool = False
    stale: bool = False


def alarms(client: Client, *, stale: bool = False) -> Alarms:
    reader = Reader(client, stale)
    elections = (reader.part("elections", name) for name in (NOTIFY, WEBHOOK))
    ranges = reader.read(reader.part("delivered"), reader.part("undelivered"), *elections).ranges
    delivered, failing = (readable_by_name(reader.keys, kvs, Receipt) for kvs in ranges[:2])
    senders = (min(kvs, key=lambda kv: kv.create_revision) for kvs in ranges[2:] if kvs)
    receivers = [
        AlarmReceiver(
            name=name,
            sender=holder(sender).where,
            delivered_at=delivered[name].at if name in delivered else None,
            failing_since=failing[name].at if name in failing else None,
            error=failing[name].error if name in failing else "",
            waiting=failing[name].waiting if name in failing else "",
            is_dead=name in failing and failing[name].is_dead,
            is_unusable=name in failing and failing[name].is_unusable,
        )
        for sender in senders
        for name in contender(sender).value.split()[1:]
    ]
    last = max((receipt.at for receipt in delivered.values()), default=None)
    return Alarms(receivers=receivers, delivered_at=last, stale=stale)
