"""Make a store forget its history."""

from jobguard.client import Client
from jobguard.etcd.wire import CompactionRequest, Response


def compact(client: Client) -> None:
    """Make the store delete its history up to now."""
    revision = client.range("x", count_only=True).revision
    request = CompactionRequest(revision=revision)  # type: ignore[arg-type]
    client._call("/v3/kv/compaction", request, Response, repeatable=True)
