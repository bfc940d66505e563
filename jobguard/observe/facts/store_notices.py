"""Warn of what does not stop the store: certificates that expire, backups that stopped, and lost data."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, cast

import msgspec

from jobguard.client import Client
from jobguard.etcd.expiry import expiries
from jobguard.etcd.wire import BackupStatus, KeyValue, StatusResponse
from jobguard.observe.duration_text import duration
from jobguard.observe.problems import URGENT, Kind
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.alarm import Emptied
from jobguard.runs.records.encoding import readable

WARN_BEFORE = timedelta(days=30)
URGENT_BEFORE = timedelta(days=7)
EMPTIED_FOR = timedelta(days=1)


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that does not stop the store now. `headline` says it in a few words, and `fix` what to do."""

    check: Literal["certificates", "backups", "emptied"]
    urgent: bool = False
    headline: str
    text: str
    fix: str

    @classmethod
    def of(cls, kind: Kind, *, urgent: bool = False, **facts: object) -> "Notice":
        urgent |= kind.row.level is URGENT
        return cls(check=cast(Any, kind.value), urgent=urgent, **kind.row.sentences(facts))


def notices(client: Client, nodes: Mapping[str, StatusResponse], now: datetime) -> Iterator[Notice]:
    """`nodes` has the status of each node that answers, by its name."""
    yield from _expiring(_certificates(client, nodes), now)
    yield from _stopped({name: each.backups for name, each in sorted(nodes.items()) if each.backups})


def emptied(kvs: Iterable[KeyValue], cluster_id: int, now: datetime) -> Iterator[Notice]:
    """Warn that the store has come back empty, for a day or until an operator acknowledges it."""
    for each in readable(kvs, Emptied):
        if each.cluster == cluster_name(cluster_id) and now - each.at < EMPTIED_FOR:
            yield Notice.of(Kind.EMPTIED, at=each.at, cluster=each.cluster, former=each.former)


def _stopped(backups: Mapping[str, BackupStatus]) -> Iterator[Notice]:
    stopped = {name: each for name, each in backups.items() if each.stopped}
    if stopped:
        text = " ".join(_last_backup(name, each) for name, each in stopped.items())
        yield Notice.of(Kind.BACKUPS, urgent=stopped == backups, nodes=" and ".join(stopped), text=text)


def _last_backup(name: str, backups: BackupStatus) -> str:
    last = "it has none" if backups.age_s is None else f"the last one is {duration(backups.age_s)} old"
    why = f" ({backups.error.rstrip('.')})" if backups.error else ""
    return f"The backups of {name} have stopped, and {last}{why}."


def _certificates(client: Client, nodes: Mapping[str, StatusResponse]) -> dict[str, datetime]:
    found = {
        f"{path} on {name}": datetime.fromtimestamp(expires, UTC)
        for name, status in nodes.items()
        if status.jobguard_node is not None
        for path, expires in status.jobguard_node.certificates.items()
    }
    if (ours := client.endpoints.certificates) is not None:
        found |= {f"{path} on this host": at for path, at in expiries(ours.cert, ours.cacert).items()}
    return found


def _expiring(certificates: Mapping[str, datetime], now: datetime) -> Iterator[Notice]:
    soon = sorted((at, where) for where, at in certificates.items() if at - now <= WARN_BEFORE)
    if not soon:
        return
    left = soon[0][0] - now
    when = {0: "expires within a day", 1: "expires in a day"}.get(left.days, f"expires in {left.days} days")
    files = "; ".join(
        f"{where} {'expires' if at > now else 'expired'} on {at:%Y-%m-%d %H:%M} UTC" for at, where in soon
    )
    expires = when if left > timedelta() else "has expired"
    yield Notice.of(Kind.CERTIFICATES, urgent=left <= URGENT_BEFORE, expires=expires, files=files)
