"""Answer /version, /health and the probes /livez and /readyz, with etcd's statuses and texts.

/health and /readyz make a linearizable read, so they show whether this node can serve clients. /livez and
/health?serializable=true test only this process. They succeed even without a quorum, because restarting this
process would not help then. Nor would it help a disk that hangs, so only the plain /health reports that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from jobguard.etcd import wire
from jobguard_store.api.cluster import BUILD, ETCD_CLUSTER_VERSION, ETCD_VERSION
from jobguard_store.api.http_exchange import JSON, TEXT
from jobguard_store.errors import NoLeader, OutcomeUnknown, StoreError
from jobguard_store.machine.commands import AlarmKind, Range

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

Page = tuple[int, tuple[bytes, bytes], bytes]  # status, content type, body

_PROBE = Range(b"\0", limit=1, keys_only=True)


async def version(node: Node, query: bytes) -> Page:
    versions = wire.VersionResponse(etcdserver=ETCD_VERSION, etcdcluster=ETCD_CLUSTER_VERSION, jobguard=BUILD)
    return 200, JSON, wire.encode(versions)


async def health(node: Node, query: bytes) -> Page:
    options = parse_qs(query.decode())
    alarms = {alarm.kind.name for alarm in node.alarms()}.difference(options.get("exclude", ()))
    reason = f"ALARM {min(alarms)}" if alarms else ""
    serializable = options.get("serializable") == ["true"]
    if not reason and not serializable and node.disk_hangs:
        reason = "DISK HANGS"
    if not reason:
        reason = await _read_failure(node, serializable=serializable)
    node.counts.unhealthy += bool(reason)
    node.counts.healthy += not reason
    body = wire.encode(wire.HealthResponse(health="false" if reason else "true", reason=reason))
    return (503, TEXT, body + b"\n") if reason else (200, TEXT, body)


Check = Callable[["Node"], Awaitable[str]]
"""A check of a probe: returns why it fails, or an empty string."""


async def _run_checks(checks: dict[str, Check], node: Node, query: bytes) -> Page:
    options = parse_qs(query.decode(), keep_blank_values=True)
    lines = []
    healthy = True
    for name, check in checks.items():
        if name in options.get("exclude", ()):
            continue
        reason = await check(node)
        healthy = healthy and not reason
        lines.append(f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n")
    if healthy:
        return 200, TEXT, ("".join(lines) if "verbose" in options else "").encode() + b"ok\n"
    return 503, TEXT, "".join(lines).encode()


async def _corruption(node: Node) -> str:
    corrupt = any(alarm.kind is AlarmKind.CORRUPT for alarm in node.alarms())
    return "alarm activated: CORRUPT" if corrupt else ""


async def _read_failure(node: Node, *, serializable: bool) -> str:
    """Make a test read. Returns why it failed, or an empty string if it succeeded."""
    if not serializable and not node.has_leader:
        return "RAFT NO LEADER"
    try:
        await node.range(_PROBE, serializable=serializable)
    except NoLeader:
        return "RAFT NO LEADER"
    except (StoreError, OutcomeUnknown) as error:
        return f"RANGE ERROR:{error}"
    return ""


def _probes(path: str, **checks: Check) -> Mapping[str, Callable[[Node, bytes], Awaitable[Page]]]:
    """Return a page at `path` that runs all `checks`, and for each check a page of its own at `path`/NAME."""
    return {path: partial(_run_checks, checks)} | {
        f"{path}/{name}": partial(_run_checks, {name: check}) for name, check in checks.items()
    }


_SERIALIZABLE = partial(_read_failure, serializable=True)
_LINEARIZABLE = partial(_read_failure, serializable=False)
PROBES = {
    **_probes("/livez", serializable_read=_SERIALIZABLE),
    **_probes(
        "/readyz",
        data_corruption=_corruption,
        serializable_read=_SERIALIZABLE,
        linearizable_read=_LINEARIZABLE,
    ),
}
