"""What an idle beat and an idle worker cost their database, with daily jobs and with alarms on."""

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import psycopg

from benchmarks.network import delayed
from benchmarks.report import section, table
from benchmarks.session import Session
from benchmarks.systems import JobguardOnPostgresql, System

JOBS = 25
SETTLED_S = 30.0  # until watches ask seldom
DAY_S = 86_400
_COUNTERS = "SELECT txid_snapshot_xmax(txid_current_snapshot()), (pg_current_wal_insert_lsn() - '0/0')::float"


class WithAlarms(JobguardOnPostgresql):
    receiver = ""

    def _options(self) -> dict[str, Any]:
        options = super()._options()
        return options | {"env": options["env"] | {"JOBGUARD_NOTIFY": self.receiver}}


def measure(session: Session, seconds: float) -> str:
    with ExitStack() as stack:
        deployment = WithAlarms(System("an idle jobguard", WithAlarms, nodes=1), session, stack)
        deployment.receiver = stack.enter_context(receiver())
        network = stack.enter_context(delayed(deployment.database.url, 0.0))
        deployment.configure(jobs=JOBS, due=int(time.time() + seconds) + 3600, store=[network.url])
        deployment.start_scheduler()
        deployment.start_worker(2)
        deployment.wait(deployment.is_ready, "its processes")
        time.sleep(SETTLED_S / 2)  # the statistics of the first writes come late
        for name in "template1", "postgres":  # or autovacuum would catch up with the new server meanwhile
            with psycopg.connect(deployment.database.url, dbname=name, autocommit=True) as connection:
                connection.execute("ANALYZE")
                connection.execute("VACUUM")
        admin = stack.enter_context(psycopg.connect(deployment.database.url, autocommit=True))
        time.sleep(SETTLED_S / 2)

        def counters() -> list[float]:
            ((ids, wal),) = admin.execute(_COUNTERS)
            cpu_s = deployment.cpu_s()["store"]
            return [time.monotonic(), network.round_trips, network.answered_bytes, ids, wal, cpu_s]

        before = counters()
        time.sleep(seconds)
        took, *grown = (now - then for now, then in zip(counters(), before, strict=True))
        deployment.check_processes()
    requests, traffic, ids, wal, cpu = (each / took for each in grown)
    rows = [
        ("requests a second", requests),
        ("GB a month from the database", traffic * 30 * DAY_S / 1e9),
        ("transaction ids a day", ids * DAY_S),
        ("MB of WAL a day", wal * DAY_S / 1e6),
        ("% of a core", 100 * cpu),
    ]
    return section(
        "An idle database",
        table((f"a beat and a worker, with {JOBS} daily jobs and alarms", ""), rows),
        f"These are projected from {took:.0f} s. The traffic is without the headers of TCP and TLS.",
    )


@contextmanager
def receiver() -> Iterator[str]:
    """Return the URL of a receiver of alarms, to which a healthy system sends nothing."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"json://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
