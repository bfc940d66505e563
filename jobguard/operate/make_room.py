"""Make a full store accept writes again, by deleting the history that exceeds the namespace's budget."""

import time

import msgspec

from jobguard.client import Client
from jobguard.errors import JobguardError, NotPermitted
from jobguard.etcd.space import Space, compact, defragment, disarm, read_space, space_alarms
from jobguard.history.budget import SHRUNK_TO, weighed
from jobguard.history.summarise import catch_up
from jobguard.runs.summary.trimming import budget

# Our store's alarm goes within this time after the store has last shrunk.
_ALARM_GOES_S = 10.0
# The store has room again if it uses at most this share of its quota.
_ROOMY = 0.9
_LAST_RESORT = (
    ". Or add --include-uncounted, to also delete successes that the statistics have not counted yet"
)


class Room(msgspec.Struct, frozen=True, kw_only=True):
    """What `make_room` did. `unsummarised` of the deleted verdicts are missing from the jobs' statistics."""

    deleted: int
    unsummarised: int
    used_bytes: int
    quota_bytes: int


class StillFull(JobguardError):
    """The store still rejects writes. The text says what else to do."""


def make_room(client: Client, *, include_uncounted: bool = False) -> Room:
    """Shrink the history step by step, until the store accepts writes. Raises StillFull.

    A full store accepts no summaries. With `include_uncounted`, the last resort is to delete successes that
    no summary counts yet.
    """
    space = _space(client)
    deleted = 0
    unsummarised = 0
    is_full = bool(space_alarms(client))
    # The first step does not count the store's other data, because its size is not known until old revisions
    # are gone.
    steps = [(False, False), (True, False), *([(True, True)] if include_uncounted else [])]
    for others_count, last_resort in steps if space.quota else ():
        catch_up(client)
        shrink = weighed(client)
        shrink.unsummarised_too = last_resort
        limit = budget(space.quota, int(space.used - shrink.size) if others_count else 0)
        if shrink.size > limit:
            shrink.to(SHRUNK_TO * limit)
        deleted += shrink.deleted
        unsummarised += shrink.unsummarised
        if is_full and (shrink.deleted or not others_count):
            is_full = not (_free_etcd(client) if space.is_etcd else _alarm_goes(client))
        space = _space(client)
        if not is_full:
            break
    if is_full:
        raise StillFull(
            f"The store is still full after {deleted} verdicts of the namespace {client.namespace} were "
            "deleted. Run this command in its other namespaces, free the nodes' disks, or raise "
            f"--quota-backend-bytes{'' if include_uncounted else _LAST_RESORT}"
        )
    return Room(deleted=deleted, unsummarised=unsummarised, used_bytes=space.used, quota_bytes=space.quota)


def _space(client: Client) -> Space:
    space = read_space(client)
    if space is None:
        raise JobguardError("The store's page /metrics does not show its quota: name a node, not a proxy")
    return space


def _alarm_goes(client: Client) -> bool:
    """Wait while our store compacts, which it does by itself. Return whether its alarm has gone."""
    least = _space(client).used
    until = time.monotonic() + _ALARM_GOES_S
    while space_alarms(client):
        if time.monotonic() > until:
            return False
        time.sleep(0.2)
        if (used := _space(client).used) < least:
            least = used
            until = time.monotonic() + _ALARM_GOES_S
    return True


def _free_etcd(client: Client) -> bool:
    """Compact and defragment a real etcd, and clear its alarm if that made room. Return whether it did."""
    # A member may announce a port for gRPC alone, so its address counts only if the caller named too few.
    members = [member.clientURLs[0] for member in client.members() if member.clientURLs]
    try:
        compact(client, client.range(client.key(""), count_only=True).revision, wait=True)
        for url in client.urls if len(client.urls) >= len(members) else members:
            with client.at([url]) as node:
                defragment(node)
        space = _space(client)
        if space.used > _ROOMY * space.quota:
            return False
        disarm(client)
    except NotPermitted:
        raise StillFull(
            "Only root may free the space in etcd: run this command again with --username root"
        ) from None
    return True
