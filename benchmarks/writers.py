"""Many writers in one PostgreSQL whose commits are slow: what they achieve, and what others feel of them."""

import os
import time
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from statistics import quantiles
from urllib.parse import urlsplit

import psycopg

from benchmarks import postgresql, subtasks
from benchmarks.report import Cell, section, table
from benchmarks.session import Session, cpu_s
from benchmarks.systems import Jobguard, System
from benchmarks.tasks import planned
from benchmarks.turns import Sample, take_turns
from jobguard import Client
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.harness.postgres import Postgres, pgbouncer

CLIENTS = 16
ONE, MANY = "1", str(CLIENTS)
TURN_S = 3.0
PROCESSES, POOL_SIZE, SUBTASKS = 64, 20, 2000


def slow_down_commits(url: str, ms: int) -> None:
    """Make each flush take so much longer, as on a network disk."""
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute(f"ALTER SYSTEM SET commit_delay = {1000 * ms}".encode())
        admin.execute("ALTER SYSTEM SET commit_siblings = 0")
        admin.execute("SELECT pg_reload_conf()")


def write(url: str, begin: float, number: int) -> int:
    """Return how many writes a client does in the turn that begins at this time."""
    count = 0
    with Client(url, timeout=60) as client:
        client.get("connect")
        time.sleep(max(begin - time.time(), 0))
        while time.time() < begin + TURN_S:
            client.put(f"{number}/{count % 100}", "v" * 200)
            count += 1
    return count


def writers(session: Session, rounds: int) -> str:
    def turn(processes: Executor, clients: int) -> Sample:
        before_s = cpu_s(os.getpid())  # the database and the clients are its descendants
        count = sum(processes.map(partial(write, database.url, time.time() + 0.5), range(clients)))
        return {"rate": count / TURN_S, "cores": (cpu_s(os.getpid()) - before_s) / TURN_S}

    with (
        session.new_folder() as folder,
        postgresql.running(session.folder / "postgresql", folder, 1) as database,
    ):
        slow_down_commits(database.url, 2)
        # Each has processes of its own, because a process remembers for seconds that it has met a crowd.
        pool = partial(ProcessPoolExecutor, mp_context=get_context("fork"))
        with pool(1) as one, pool(CLIENTS) as many:
            subjects = {ONE: partial(turn, one, 1), MANY: partial(turn, many, CLIENTS)}
            turns = take_turns(subjects, rounds, warm_up=True)
    rows = [
        (name, turns.median(name, "rate"), turns.ratio(name, ONE, "rate"), turns.median(name, "cores"))
        for name in subjects
    ]
    heads = "clients", "writes a second", "ratio", f"busy cores, of {os.cpu_count()}"
    return section("Writes with commits of 2 ms", table(heads, rows))


class BehindPgBouncer(Jobguard):
    def start_store(self, session: Session) -> list[str]:
        url = self.start_database(session)
        slow_down_commits(url, 10)
        with psycopg.connect(url, autocommit=True) as admin:
            admin.execute("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app")
        server = Postgres("postgres", url, [], self.log, port=urlsplit(url).port or 0)
        return [self.stack.enter_context(pgbouncer(server, "postgres", POOL_SIZE)).url]


def crowd(session: Session) -> str:
    """Send subtasks with `once`, while a job is due each second, and the application sends queries."""
    with ExitStack() as stack:
        ours = BehindPgBouncer(System("jobguard", BehindPgBouncer, nodes=1), session, stack)
        ours.start_worker(PROCESSES)
        ours.configure(queue="other", jobs=1, every_s=1.0, due=int(time.time()))
        ours.start_worker(2)
        ours.start_scheduler()
        ours.wait(lambda: ours.is_ready() and ours.scenario.entries(), "the first run")
        application = stack.enter_context(psycopg.connect(ours.scenario.store[0], autocommit=True))
        (options,) = planned(ours, "job 1", 1).values()
        began, query_ms = time.time(), []
        with ThreadPoolExecutor(1) as thread:
            rate = thread.submit(subtasks.fan_out, ours, SUBTASKS, True, options)
            while not rate.done():
                asked = time.monotonic()
                application.execute("SELECT 1", prepare=False)
                query_ms.append(1000 * (time.monotonic() - asked))
                time.sleep(0.05)
        ended = time.time()
        time.sleep(2)  # for the verdict of the last run
        done = [decode(kv.value, Done) for kv in ours.client.prefix(ours.keys.prefix("done")).kvs]
    late_s = [
        (run.started - run.nominal).total_seconds()
        for run in done
        if run.job == "job 0" and run.verdict == Verdict.RAN and run.started
        if began < run.nominal.timestamp() <= ended
    ]
    steps = quantiles(query_ms, n=20)
    rows: list[tuple[str, Cell]] = [
        ("subtasks a second", rate.result()),
        ("the application's query in ms: median", steps[9]),
        ("95th percentile", steps[18]),
        ("slowest", max(query_ms)),
        ("runs of another job, which is due each second", f"{len(late_s)} in {ended - began:.1f} s"),
        ("their latest start in s", max(late_s, default=None)),
    ]
    return section(
        "A fan-out with `once` behind the application's PgBouncer",
        f"{PROCESSES} pool processes share {POOL_SIZE} connections, and a commit takes 10 ms.",
        table(("", ""), rows),
    )
