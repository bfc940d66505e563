"""Show who may use the web UI and the REST API."""

from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.observe.consistent_reads import Page, read_parts
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Person, Role


class KnownPerson(msgspec.Struct, frozen=True, kw_only=True):
    """A person or a program with a role. Without a token, it signs in through a proxy."""

    name: str
    role: Role
    has_token: bool
    since: datetime
    by: str


def people(client: Client, *, stale: bool = False) -> Page[KnownPerson]:
    snapshot = read_parts(client, "people", stale=stale)
    found = readable(snapshot.ranges[0], Person)
    items = [
        KnownPerson(name=each.name, role=each.role, has_token=bool(each.digest), since=each.since, by=each.by)
        for each in found
    ]
    return Page(items=items, revision=snapshot.revision, stale=stale)
