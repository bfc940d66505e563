"""Store a job's past runs, and list those that are left."""

from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard.client import Client, put_op
from jobguard.operate.definition import Definition
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import Cursor

THEN = datetime(2020, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def ended(client: Client, job: str, minutes: range, verdict: Verdict = Verdict.RAN, **facts: Any) -> None:
    """Write the verdicts and attempts of runs that were due so many minutes after THEN."""
    keys, writes = Keys(client.namespace), []
    for minute in minutes:
        at = THEN + minute * MINUTE
        done = Done(job=job, nominal=at, verdict=verdict, nonce="x", finished=at, **facts)
        writes += [
            put_op(keys.done(done.occurrence), encode(done)),
            put_op(keys.attempt(done.occurrence, 1), "{}"),
        ]
    for position in range(0, len(writes), 100):
        client.txn(success=writes[position : position + 100])


def planned(client: Client, job: str, until: int = 10_000, *, once_at: int | None = None) -> None:
    keys = Keys(client.namespace)
    times = Definition(task="t", every_seconds=60)
    if once_at is not None:
        times = Definition(task="t", at=THEN + once_at * MINUTE)
    client.put(keys.schedule(job), encode(times.record(job, by="ada", since=THEN)))
    client.put(keys.cursor(job), encode(Cursor(nominal=THEN + until * MINUTE, nonce="x")))


def left(client: Client, job: str, part: str = "done") -> list[int]:
    keys = Keys(client.namespace)
    return [
        (keys.occurrence(kv.key).nominal - THEN) // MINUTE for kv in client.prefix(keys.prefix(part, job)).kvs
    ]
