"""Ask a store in PostgreSQL for its status, which also says when its cluster began."""

import time

from jobguard.etcd.client import STATUS, EtcdClient
from jobguard.etcd.wire import decode
from jobguard.postgres.facts import DatabaseStatus


def database_status(client: EtcdClient) -> DatabaseStatus:
    until = time.monotonic() + client.timeout
    answer = client.endpoints.ask(STATUS, b"{}", repeatable=True, deadline=until, node_timeout=client.timeout)
    return decode(answer.body, DatabaseStatus)
