"""What a store in PostgreSQL costs, and how it compares with Procrastinate on the same kind of server.

make bench ARGS=database                        all parts except `size`: about a quarter of an hour
make bench ARGS="database --only idle"          one part
make bench ARGS="database --only size"          an hour of 20 runs a second; fails if the tables keep growing
"""

import argparse
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import psycopg

from benchmarks import burst, idle
from benchmarks.history import history
from benchmarks.report import cell, section, table
from benchmarks.session import Session, new_session
from benchmarks.systems import JobguardOnPostgresql, Procrastinate, System, installed
from benchmarks.turns import take_turns
from benchmarks.writers import crowd, writers

PARTS = "race", "delay", "idle", "history", "writers", "crowd", "size"
OURS = System(burst.ON_POSTGRESQL, JobguardOnPostgresql, nodes=1)
THEIRS = System(burst.ONE_SERVER, Procrastinate, nodes=1)
DELAY_S = 0.002
RUNS_PER_S = 20
LEVEL = 1.1  # the factor by which the tables may grow in the last quarter
_SIZE = """SELECT sum(pg_total_relation_size(oid)) FROM pg_class
    WHERE relnamespace = 'jobguard'::regnamespace AND relkind = 'r'"""


def race(session: Session, jobs: int, rounds: int, delay_s: float = 0.0) -> str:
    systems = installed([replace(each, delay_s=delay_s) for each in (OURS, THEIRS)])
    bursts = {each.name: partial(burst.turn, session, each, jobs) for each in systems}
    if not delay_s:
        bursts["jobguard, ten times the jobs"] = partial(burst.turn, session, OURS, 10 * jobs)
    turns = take_turns(bursts, rounds)
    rows = [
        (
            name,
            f"{cell(turns.median(name, 'last'))} s",
            turns.ratio(OURS.name, name, "last")
            if name == THEIRS.name
            else turns.ratio(name, OURS.name, "last"),
            *(turns.median(name, each) for each in ("all", "store", "round trips")),
        )
        for name in bursts
    ]
    heads = (
        "",
        "last body begins after",
        "ratio",
        "CPU ms for each run",
        "of them the database",
        "round trips",
    )
    return section(
        f"{jobs:,} jobs that are due at once" + f", {delay_s * 1000:g} ms from the database" * bool(delay_s),
        table(heads, rows),
        "The ratios are jobguard ÷ Procrastinate, and the larger burst ÷ the smaller one.",
    )


def size(session: Session, minutes: float) -> str:
    """Look at the tables twelve times. From the fifth look to the seventh, another transaction is open."""
    rows: list[tuple[float, float, float, float]] = []
    with ExitStack() as stack:
        deployment = JobguardOnPostgresql(OURS, session, stack)
        deployment.configure(jobs=RUNS_PER_S, every_s=1.0, due=int(time.time()))
        deployment.start_scheduler()
        deployment.start_worker(4)
        deployment.wait(deployment.is_ready, "its processes")
        application = stack.enter_context(psycopg.connect(deployment.database.url))
        for look in range(1, 13):
            runs, cpu_s = len(deployment.scenario.entries()), deployment.cpu_s()["store"]
            time.sleep(5 * minutes)
            deployment.check_processes()
            runs, cpu_s = len(deployment.scenario.entries()) - runs, deployment.cpu_s()["store"] - cpu_s
            mib = float(deployment.database.rows(_SIZE)[0][0]) / (1 << 20)
            rows.append((look * minutes / 12, mib, runs / (5 * minutes), 1000 * cpu_s / max(runs, 1)))
            print(*map(cell, rows[-1]), file=sys.stderr, flush=True)
            if look == 5:
                application.execute("SELECT txid_current()")  # vacuum now keeps all rows that die
            elif look == 7:
                application.rollback()
    heads = "minutes", "MiB", "runs a second", "the database's CPU ms for each run"
    report = section("The size of the tables", table(heads, rows))
    if rows[-1][1] > LEVEL * rows[8][1]:
        raise SystemExit(f"{report}\n\nThe tables are still growing.")
    return report


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="make bench ARGS=database",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", action="append", choices=PARTS, help="measure only this part")
    parser.add_argument("--jobs", type=int, default=1000, help="how many jobs are due at once")
    parser.add_argument("--rounds", type=int, default=5, help="how many turns each system gets")
    parser.add_argument("--minutes", type=float, help="how long `idle` (1) or `size` (60) lasts")
    options = parser.parse_args()
    with new_session() as session:
        parts = {
            "race": lambda: race(session, options.jobs, options.rounds),
            "delay": lambda: race(session, options.jobs, options.rounds, DELAY_S),
            "idle": lambda: idle.measure(session, 60 * (options.minutes or 1)),
            "history": lambda: history(session, options.rounds),
            "writers": lambda: writers(session, options.rounds),
            "crowd": lambda: crowd(session),
            "size": lambda: size(session, options.minutes or 60),
        }
        for name in options.only or PARTS[:-1]:
            print(parts[name](), end="\n\n", flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
