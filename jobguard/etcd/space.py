"""Read how full a store is, and free the space that a real etcd does not free by itself.

The figures come from the page /metrics, which needs no login.
"""

import re
import time
from contextlib import suppress
from typing import NamedTuple

from jobguard.errors import Compacted, JobguardError, ServerError
from jobguard.etcd import wire
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import int64

DEFAULT_QUOTA = 2 << 30
_ALARM = "/v3/maintenance/alarm"
# Rewriting a file of some gigabytes may take this long.
_SLOW_S = 300.0


class Space(NamedTuple):
    """The space of one node, in bytes. `used` includes the old revisions after `compacted`.

    A `quota` of 0 means no limit.
    """

    used: int
    quota: int
    compacted: int = 0
    is_etcd: bool = False
    file: int = 0

    @property
    def counted(self) -> int:
        """What counts against the quota. A real etcd counts its whole file, until it is defragmented."""
        return self.file if self.is_etcd else self.used


def read_space(client: EtcdClient) -> Space | None:
    """Ask the first node that answers. Returns None if a proxy hides its metrics. Raises Unavailable."""
    page = client.endpoints.page("/metrics", client.timeout / 3).body.decode(errors="replace")

    def gauge(*names: str) -> int | None:
        matches = (re.search(rf"^{name} (-?[\d.e+]+)$", page, re.MULTILINE) for name in names)
        return next((max(int(float(match[1])), 0) for match in matches if match), None)

    used = gauge("jobguard_quota_used_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes")
    quota = gauge("etcd_server_quota_backend_bytes")
    if used is None or quota is None:
        return None
    compacted = gauge("etcd_debugging_mvcc_compact_revision") or 0
    file = gauge("etcd_mvcc_db_total_size_in_bytes") or used
    return Space(used, quota, compacted, "jobguard_build_info" not in page, file)


def is_full(error: JobguardError) -> bool:
    return isinstance(error, ServerError) and "database space exceeded" in error.text


def compact(client: EtcdClient, revision: int, *, wait: bool = False) -> None:
    """Delete the revisions before `revision`. Raises NotPermitted if only root may do that."""
    request = wire.CompactionRequest(revision=int64(revision), physical=wait)
    with suppress(Compacted):
        _ask(client, "/v3/kv/compaction", request, _SLOW_S if wait else client.timeout)


def defragment(node: EtcdClient) -> None:
    """Shrink the file of one etcd member, which answers nothing else meanwhile. Raises NotPermitted."""
    _ask(node, "/v3/maintenance/defragment", wire.Message(), _SLOW_S)


def space_alarms(client: EtcdClient) -> list[wire.AlarmMember]:
    """Return the alarms that make the store reject writes for lack of space."""
    answer = _ask(client, _ALARM, wire.AlarmRequest(), client.timeout)
    return [alarm for alarm in wire.decode(answer, wire.AlarmResponse).alarms if alarm.alarm == "NOSPACE"]


def disarm(client: EtcdClient) -> None:
    """Clear the alarms for lack of space. Raises NotPermitted."""
    for alarm in space_alarms(client):
        request = wire.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm="NOSPACE")
        _ask(client, _ALARM, request, client.timeout)


def _ask(client: EtcdClient, path: str, request: wire.Message, timeout: float) -> bytes:
    deadline = time.monotonic() + timeout
    return client.endpoints.ask(
        path, wire.encode(request), repeatable=False, deadline=deadline, node_timeout=client.timeout / 3
    ).body
