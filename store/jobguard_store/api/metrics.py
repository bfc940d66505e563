"""Answer GET /metrics with this member's counts, under the names that dashboards for etcd query."""

import json
import os
import resource
from collections.abc import Iterable, Iterator
from itertools import accumulate
from pathlib import Path

from jobguard_store.api.cluster import BUILD, ETCD_CLUSTER_VERSION, ETCD_VERSION, certificate_expiries
from jobguard_store.api.health import Page
from jobguard_store.api.routes import RPCS
from jobguard_store.counters import Calls, Histogram
from jobguard_store.errors import GrpcCode
from jobguard_store.node.node import Node

PROMETHEUS = (b"content-type", b"text/plain; version=0.0.4; charset=utf-8")

# A series is its labels, without their braces, and its value.
Series = tuple[str, float]

_PAGE_BYTES = resource.getpagesize()
_CODE_NAMES = {code: code.name.title().replace("_", "") for code in GrpcCode} | {GrpcCode.OK: "OK"}


async def metrics(node: Node, query: bytes) -> Page:
    families = (_member, _network, _disk, _keys, _leases, _calls, _certificates, _process)
    return 200, PROMETHEUS, "".join([text for family in families for text in family(node)]).encode()


def _member(node: Node) -> Iterator[str]:
    status = node.status()
    load = node.load()
    member = node.header().member_id
    counts = node.counts
    yield _gauge("etcd_server_has_leader", node.has_leader, "Whether this member knows a leader.")
    yield _gauge("etcd_server_is_leader", status.leader == member, "Whether this member is the leader.")
    yield _gauge("etcd_server_is_learner", status.is_learner, "Whether this member has no vote.")
    yield _counter("etcd_server_leader_changes_seen_total", counts.leaders_seen, "Leaders seen.")
    yield _counter(
        "etcd_server_heartbeat_send_failures_total",
        counts.late_heartbeats,
        "Heartbeats a busy leader sent late.",
    )
    yield _gauge("etcd_server_proposals_committed_total", status.raft_index, "Last committed log index.")
    yield _gauge("etcd_server_proposals_applied_total", status.applied_index, "Last applied log index.")
    yield _gauge("etcd_server_proposals_pending", load.proposals, "Writes not yet answered.")
    yield _counter(
        "etcd_server_proposals_failed_total", load.proposals_failed, "Writes refused, or of unknown outcome."
    )
    yield _counter(
        "etcd_server_slow_apply_total", counts.slow_applies, "Times that applying took over 0.1 s."
    )
    yield _counter("etcd_server_slow_read_indexes_total", load.reads_slow, "Linearizable reads timed out.")
    yield _counter(
        "etcd_server_read_indexes_failed_total", load.reads_failed, "Linearizable reads without a leader."
    )
    yield _counter("etcd_server_health_success", counts.healthy, "Successful health checks.")
    yield _counter("etcd_server_health_failures", counts.unhealthy, "Failed health checks.")
    yield _gauge("etcd_server_quota_backend_bytes", node.config.quota_backend_bytes, "The file's quota.")
    yield _gauge("jobguard_quota_used_bytes", status.quota_used, "Bytes that count against the quota.")
    yield _info(
        "etcd_server_version",
        f'server_version="{ETCD_VERSION}"',
        "The etcd version that this member is compatible with.",
    )
    yield _info("jobguard_build_info", f'version="{BUILD}"', "The version of jobguard.")
    yield _info("etcd_server_id", f'server_id="{member:x}"', "The id of this member.")
    minor_version = ETCD_CLUSTER_VERSION.rpartition(".")[0]
    yield _info(
        "etcd_cluster_version",
        f'cluster_version="{minor_version}"',
        "The etcd version that the cluster is compatible with.",
    )


def _network(node: Node) -> Iterator[str]:
    counts = node.counts
    traffic = node.traffic()
    yield _counter("etcd_network_client_grpc_received_bytes_total", counts.received, "Bytes of requests.")
    yield _counter("etcd_network_client_grpc_sent_bytes_total", counts.sent, "Bytes of answers.")
    # As in etcd, a member without peers leaves these metrics out.
    if traffic:
        yield _labelled(
            "etcd_network_peer_sent_bytes_total",
            "counter",
            "Bytes sent to a peer.",
            [(f'To="{peer:x}"', link.sent) for peer, link in traffic.items()],
        )
        yield _labelled(
            "etcd_network_peer_received_bytes_total",
            "counter",
            "Bytes a peer sent.",
            [(f'From="{peer:x}"', link.received) for peer, link in traffic.items()],
        )
        yield _histogram(
            "etcd_network_peer_round_trip_time_seconds",
            "Time until a peer answered a heartbeat, measured by the leader.",
            {f'To="{peer:x}"': link.round_trips for peer, link in traffic.items()},
        )


def _disk(node: Node) -> Iterator[str]:
    load = node.load()
    status = node.status()
    yield _histogram(
        "etcd_disk_wal_fsync_duration_seconds", "Duration of a COMMIT and its fsync.", {"": load.fsyncs}
    )
    yield _histogram(
        "etcd_disk_backend_commit_duration_seconds", "Duration of a whole transaction.", {"": load.commits}
    )
    yield _gauge("jobguard_disk_hangs", node.disk_hangs, "Whether a write has been waiting for ten seconds.")
    yield _gauge("etcd_mvcc_db_total_size_in_bytes", status.db_size, "Bytes of the database file.")
    yield _gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes", status.db_size_in_use, "Bytes of the file in use."
    )


def _keys(node: Node) -> Iterator[str]:
    load = node.load()
    counts = node.counts
    yield _counter("etcd_mvcc_range_total", counts.ranges, "Ranges.")
    yield _counter("etcd_debugging_mvcc_range_total", counts.ranges, "Ranges.")
    yield _counter("etcd_mvcc_put_total", counts.puts, "Puts.")
    yield _counter("etcd_mvcc_delete_total", counts.deletes, "Deletions.")
    yield _counter("etcd_mvcc_txn_total", counts.txns, "Transactions of more than one operation.")
    yield _gauge("etcd_debugging_mvcc_keys_total", load.keys, "Keys that exist.")
    yield _gauge("etcd_debugging_mvcc_watcher_total", load.watchers, "Watchers.")
    yield _gauge("etcd_debugging_mvcc_slow_watcher_total", load.slow_watchers, "Watchers that read history.")
    yield _gauge("etcd_debugging_mvcc_pending_events_total", load.pending_events, "Events not sent yet.")
    yield _gauge("etcd_debugging_mvcc_current_revision", node.header().revision, "The newest revision.")
    yield _gauge(
        "etcd_debugging_mvcc_compact_revision", load.compact_revision, "The last compacted revision."
    )


def _leases(node: Node) -> Iterator[str]:
    counts = node.counts
    yield _counter("etcd_debugging_lease_granted_total", counts.granted, "Leases granted.")
    yield _counter("etcd_debugging_lease_revoked_total", counts.revoked, "Leases revoked, or expired.")
    yield _counter(
        "etcd_debugging_lease_renewed_total", node.load().leases_renewed, "Renewals, counted by the leader."
    )


def _certificates(node: Node) -> Iterator[str]:
    if expiries := certificate_expiries(node.config):
        yield _labelled(
            "jobguard_certificate_expiry_timestamp_seconds",
            "gauge",
            "When the certificate in a file expires.",
            [(f"file={json.dumps(path, ensure_ascii=False)}", expires) for path, expires in expiries.items()],
        )


def _calls(node: Node) -> Iterator[str]:
    counted = {rpc.labels: node.counts.calls.get(rpc) or Calls() for rpc in RPCS.values()}
    yield _labelled(
        "grpc_server_started_total",
        "counter",
        "Calls that began.",
        [(labels, calls.started) for labels, calls in counted.items()],
    )
    # Codes that have not occurred are reported as 0. Prometheus needs an earlier value to compute a rate, so
    # a dashboard would otherwise miss the first error of a kind.
    yield _labelled(
        "grpc_server_handled_total",
        "counter",
        "Calls that ended.",
        [
            (f'grpc_code="{name}",{labels}', calls.handled[code])
            for labels, calls in counted.items()
            for code, name in _CODE_NAMES.items()
        ],
    )


def _process(node: Node) -> Iterator[str]:
    used = resource.getrusage(resource.RUSAGE_SELF)
    cpu = used.ru_utime + used.ru_stime
    yield _counter("process_cpu_seconds_total", cpu, "User and system CPU time, in seconds.")
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield _gauge("process_max_fds", files_max, "The maximum number of open files.")
    yield _gauge("os_fd_limit", files_max, "The maximum number of open files.")
    if os.path.isdir("/proc/self/fd"):
        files = len(os.listdir("/proc/self/fd"))
        yield _gauge("process_open_fds", files, "Open files.")
        yield _gauge("os_fd_used", files, "Open files.")
        virtual, resident = (
            int(pages) * _PAGE_BYTES for pages in Path("/proc/self/statm").read_text().split()[:2]
        )
        yield _gauge("process_resident_memory_bytes", resident, "Bytes in memory.")
        yield _gauge("process_virtual_memory_bytes", virtual, "Bytes of address space.")
        yield _gauge(
            "process_start_time_seconds",
            _start_time(),
            "The start time of the process, in seconds since 1970.",
        )


def _start_time() -> float:
    # The process's name precedes the numbers, in parentheses, and may itself contain spaces and parentheses.
    ticks_since_boot = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    (booted,) = (
        line.split()[1] for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime ")
    )
    return int(booted) + ticks_since_boot / os.sysconf("SC_CLK_TCK")


def _gauge(name: str, value: float, meaning: str) -> str:
    return _labelled(name, "gauge", meaning, [("", value)])


def _counter(name: str, value: float, meaning: str) -> str:
    return _labelled(name, "counter", meaning, [("", value)])


def _info(name: str, label: str, meaning: str) -> str:
    return _labelled(name, "gauge", meaning, [(label, 1)])


def _histogram(name: str, meaning: str, by_labels: dict[str, Histogram]) -> str:
    text = _head(name, "histogram", meaning)
    for labels, histogram in by_labels.items():
        below = list(accumulate(histogram.buckets))
        bounds = [*(f"{bound:.10g}" for bound in histogram.bounds), "+Inf"]
        prefix = f"{labels}," if labels else ""
        buckets = [(f'{prefix}le="{bound}"', count) for bound, count in zip(bounds, below, strict=True)]
        text += _lines(f"{name}_bucket", buckets)
        text += _lines(f"{name}_sum", [(labels, histogram.sum)])
        text += _lines(f"{name}_count", [(labels, below[-1])])
    return text


def _labelled(name: str, kind: str, meaning: str, series: Iterable[Series]) -> str:
    return _head(name, kind, meaning) + _lines(name, series)


def _head(name: str, kind: str, meaning: str) -> str:
    return f"# HELP {name} {meaning}\n# TYPE {name} {kind}\n"


def _lines(name: str, series: Iterable[Series]) -> str:
    return "".join(
        [f"{name}{{{labels}}} {+value}\n" if labels else f"{name} {+value}\n" for labels, value in series]
    )
