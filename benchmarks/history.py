"""What a full history costs a database: the same jobs with 3,000 verdicts, and with 300,000."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from unittest.mock import patch

import psycopg
from msgspec.structs import replace

from benchmarks import postgresql, viewers
from benchmarks.report import section, table
from benchmarks.session import Session, cpu_s
from benchmarks.turns import Sample, take_turns
from jobguard import Client, observe
from jobguard.history.budget import Budget, weighed
from jobguard.history.trim import Trimmer
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.postgres import repeats
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.transaction_parts import Fence

JOBS, MANY_JOBS = 300, 5000
_TURN_S = 0.5
_FIRST = viewers.name(0)
_LONG_AGO = datetime(2001, 2, 3, tzinfo=UTC)  # each copy of a verdict has its own time in this one's place

_COPY_THE_JOB = """
INSERT INTO jobguard.keys
SELECT replace(encode(key, 'escape'), %(first)s, job)::bytea, create_revision, mod_revision, 1, 0,
    convert_to(replace(convert_from(value, 'UTF8'), %(first)s, job), 'UTF8')
FROM jobguard.keys, generate_series(1, %(jobs)s - 1) number, concat('job-', number) job
WHERE position(%(first)s IN encode(key, 'escape')) > 0"""

_ADD_VERDICTS = """
INSERT INTO jobguard.keys
SELECT convert_to(%(done)s || job || '/' || due, 'UTF8'), revision, revision, 1, 0,
    convert_to(replace(replace(%(verdict)s, %(first)s, job), %(due)s, due), 'UTF8')
FROM generate_series(%(each)s, 1, -1) age, generate_series(0, %(jobs)s - 1) number, LATERAL (SELECT
    CASE number WHEN 0 THEN %(first)s ELSE 'job-' || number END AS job,
    to_char(date_trunc('hour', now() AT TIME ZONE 'UTC') - age * interval '1 h', 'YYYY-MM-DD"T"HH24:MI:SS"Z"')
        AS due,
    (%(each)s - age)::bigint * %(jobs)s + number + 2 AS revision) run"""


def fill(client: Client, admin: psycopg.Connection[Any], jobs: int, each: int) -> None:
    """Write hourly jobs with `each` verdicts into an empty store. The summaries count them all."""
    keys = Keys(client.namespace)
    client.ping()
    admin.execute("SELECT jobguard.resume()")  # the revision jumps, so the history can have earlier ones
    viewers.fill(client, jobs=1, runs=1)
    client.delete(keys.prefix("done"), keys.key("done0"))
    verdict = replace(viewers.done(_FIRST, _LONG_AGO, Verdict.RAN), finished=_LONG_AGO)
    values = {
        "jobs": jobs,
        "each": each,
        "first": _FIRST,
        "done": keys.prefix("done").decode(),
        "verdict": encode(verdict).decode(),
        "due": f"{_LONG_AGO:%Y-%m-%dT%H:%M:%SZ}",
    }
    admin.execute(_COPY_THE_JOB, values)
    admin.execute(_ADD_VERDICTS, values)
    admin.execute("VACUUM ANALYZE jobguard.keys")


def readers(client: Client) -> dict[str, Callable[[], object]]:
    """Return what reads the history again and again, or for a person who waits."""
    leader = client.prefix(Keys(client.namespace).prefix("elections")).kvs[0]
    since = datetime.now(UTC) - timedelta(hours=3)
    return {
        "a health look": HealthCheck(client).look,
        "a page of `runs list`": partial(observe.runs, client),
        "a later page": partial(observe.runs, client, cursor=observe.runs(client).next_cursor),
        "a page of `runs list --since 3h`": partial(observe.runs, client, since=since),
        "a step of trimming": partial(Trimmer(client).round, Fence(leader.key, leader.create_revision), JOBS),
        "a look at the history's budget": partial(Budget().keep, client),
    }


def requests_of(client: Client, work: Callable[[], object]) -> int:
    with patch.object(client.endpoints, "ask", wraps=client.endpoints.ask) as ask:
        work()
    return ask.call_count


def history(session: Session, rounds: int) -> str:
    rows = []
    with _filled(session, JOBS, 10) as small, _filled(session, JOBS, 1000) as large:
        sizes = {"3,000": small, "300,000": large}
        subjects = {
            size: readers(client) | {"weighing each job's history": partial(weighed, client)}
            for size, (client, _) in sizes.items()
        }
        for name in subjects["3,000"]:
            turn = {size: partial(_turn, subjects[size][name], pid) for size, (_, pid) in sizes.items()}
            turns = take_turns(turn, rounds, warm_up=True)
            medians = (turns.median(size, "ms") for size in sizes)
            rows.append((name, *medians, turns.ratio("300,000", "3,000", "ms")))
    with _filled(session, MANY_JOBS, 10) as (client, _):
        requests = requests_of(client, readers(client)["a page of `runs list --since 3h`"])
    return section(
        f"The database's CPU time with the history of {JOBS} jobs",
        table(("", "ms with 3,000 verdicts", "ms with 300,000", "ratio"), rows),
        "Each job's history is weighed only if the table of keys is as large as the history's budget.",
        f"With {MANY_JOBS:,} jobs, `runs list --since 3h` takes {requests} requests.",
    )


@contextmanager
def _filled(session: Session, jobs: int, each: int) -> Iterator[tuple[Client, int]]:
    """Yield a client of a new server, and that server's process id."""
    with ExitStack() as stack:
        folder = stack.enter_context(session.new_folder())
        database = stack.enter_context(postgresql.running(session.folder / "postgresql", folder, 1))
        client = stack.enter_context(Client(database.url, timeout=60))
        with psycopg.connect(database.url, autocommit=True) as admin:
            fill(client, admin, jobs, each)
            admin.execute("CHECKPOINT")  # or it would take CPU time during a turn
        yield client, database.pids[0]


def _turn(work: Callable[[], object], pid: int) -> Sample:
    calls, before, until = 0, cpu_s(pid), time.monotonic() + _TURN_S
    with patch.object(repeats, "STILL_S", math.inf):  # as in a busy store, no answer comes from memory
        while time.monotonic() < until:
            work()
            calls += 1
    return {"ms": 1000 * (cpu_s(pid) - before) / calls}
