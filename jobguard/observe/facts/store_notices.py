"""Warn of what does not hurt the store yet, but will: certificates that expire, and backups that stopped."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Literal

import msgspec

from jobguard.client import Client
from jobguard.etcd.expiry import expiries
from jobguard.etcd.wire import BackupStatus, StatusResponse
from jobguard.observe.duration_text import duration

WARN_BEFORE = timedelta(days=30)
URGENT_BEFORE = timedelta(days=7)
RENEW = "renew the certificate (jobguard cluster renew, if init made it), and replace its file"


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that does not stop the store now. `headline` says it in a few words, and `fix` what to do."""

    check: Literal["certificates", "backups", "emptied"]
    urgent: bool = False
    headline: str
    text: str
    fix: str


def notices(client: Client, nodes: Mapping[str, StatusResponse], now: datetime) -> Iterator[Notice]:
    """`nodes` has the status of each node that answers, by its name."""
    yield from _expiring(_certificates(client, nodes), now)
    yield from _stopped({name: each.backups for name, each in sorted(nodes.items()) if each.backups})


def _stopped(backups: Mapping[str, BackupStatus]) -> Iterator[Notice]:
    stopped = {name: each for name, each in backups.items() if each.stopped}
    if stopped:
        yield Notice(
            check="backups",
            urgent=len(stopped) == len(backups),
            headline=f"The backups of {' and '.join(stopped)} have stopped",
            text=" ".join(_last_backup(name, each) for name, each in stopped.items()),
            fix="check that the node can write to its backup folder; its log has each failure",
        )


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
    yield Notice(
        check="certificates",
        urgent=left <= URGENT_BEFORE,
        headline=f"A certificate {when if left > timedelta() else 'has expired'}",
        text=f"New connections fail once a certificate has expired: {files}.",
        fix=RENEW,
    )
