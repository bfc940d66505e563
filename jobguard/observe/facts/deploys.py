"""Read which version of the code has the active schedule, and whether an operator rolled back to it."""

from datetime import datetime
from itertools import islice

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import NotFound, read
from jobguard.observe.facts.audit import latest
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode_if_readable, first_readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import Deploy as StoredDeploy
from jobguard.runs.records.schedule import StoredSchedule

_ENTRIES = 2000  # of the audit log, where each changed job has one


class Deploy(msgspec.Struct, frozen=True, kw_only=True):
    """The version of the code whose schedule is active.

    `registered_at` is null until a beat of that version has led. `rolled_back_from` is the version that an
    operator has rolled back from. Beats of that version and of the versions in between install no schedule.
    """

    version: int
    by: str
    registered_at: datetime | None
    rolled_back_from: int | None
    revision: int


def deploy(client: Client, *, stale: bool = False) -> Deploy:
    """Return the version whose schedule is active. Raises NotFound if no beat has led yet."""
    found = find_deploy(client, stale=stale)
    if found is None:
        raise NotFound("no schedule was installed yet: no beat has led")
    return found


def find_deploy(client: Client, *, stale: bool = False) -> Deploy | None:
    (found,) = read(client, [RangeRequest(key=Keys(client.namespace).deploy())], stale=stale).ranges
    record = first_readable(found, StoredDeploy)
    if record is None:
        return None
    return Deploy(
        version=record.version,
        by=record.by,
        registered_at=record.registered if record.registered.timestamp() > 0 else None,
        rolled_back_from=record.over or None,
        revision=int(found[0].mod_revision),
    )


class Installed(msgspec.Struct, frozen=True, kw_only=True):
    """A version of the code that has changed the schedule, when it did so last, and the host of its beat."""

    version: int
    at: datetime
    by: str


def installed_versions(client: Client, *, limit: int = 10, stale: bool = False) -> list[Installed]:
    """Return the versions that have changed the schedule lately, the latest first."""

    def installed(audit: Audit, revision: int) -> Installed | None:
        if audit.action != "install":
            return None
        schedule = decode_if_readable(audit.after.encode(), StoredSchedule)
        return Installed(version=schedule.version, at=audit.at, by=audit.by) if schedule else None

    found: dict[int, Installed] = {}
    for each in latest(client, installed, limit=_ENTRIES, cursor=None, stale=stale).items:
        found.setdefault(each.version, each)
    return list(islice(found.values(), limit))
