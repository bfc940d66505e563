"""Stand in for a process that follows the live configuration."""

from datetime import UTC, datetime
from typing import Any

from jobguard import Client, Config
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import READER_TTL_S, ReaderReport
from jobguard.runs.records.encoding import encode


def silent_reader(client: Client, host: str, prefix: str = "db", pid: int = 7, **more: Any) -> int:
    """Write the report of a process that has the present values, and then says no more. Returns its lease."""
    values = client.prefix(Config(prefix, client).key(""))
    report = ReaderReport(
        prefix=prefix,
        host=host,
        pid=pid,
        at=datetime(2027, 1, 5, 9, 30, tzinfo=UTC),
        cluster=values.cluster_id,
        revision=values.revision,
        count=len(values.kvs),
        **more,
    )
    lease = client.grant(READER_TTL_S).id
    client.put(Keys(client.namespace).config_reader(report.host, report.pid, lease), encode(report), lease)
    return lease
