"""The memory and the start of a worker and a beat, compared with plain Celery: `make bench ARGS=footprint`.

Memory is the proportional set size (PSS) of a process and its pool, after a hundred scheduled runs. It counts
a shared page once. A start is measured in CPU time, until the process is ready. The resident size (RSS) of
a pool process counts shared pages too, and is what `worker_max_memory_per_child` limits.
"""

import argparse
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.idle import WithAlarms, receiver
from benchmarks.report import section, table
from benchmarks.session import Session, cpu_s, new_session
from benchmarks.systems import JobguardOnPostgresql, PlainCelery, System
from benchmarks.turns import Sample, Turns, take_turns

POOL = 4
JOBS, RUNS = 25, 100
APPS = {
    "A small app": ("psycopg",),
    "An app with large imports": (
        *("psycopg", "flask", "requests", "sqlalchemy.orm", "sqlalchemy.dialects.postgresql"),
        *("django.contrib.admin", "django.db.migrations", "django.forms", "django.views.generic"),
    ),
}
SMALL_WORKERS = {"One pool process": (1, False), "Two pool processes and `-B`": (2, True)}
PLAIN = System("plain Celery", PlainCelery)
FROZEN = System("plain Celery with `gc.freeze()`", PlainCelery)
GUARDED = System("jobguard", JobguardOnPostgresql, nodes=1)
SYSTEMS = (FROZEN, PLAIN, GUARDED, System("jobguard with alarms", WithAlarms, nodes=1))


def measure(system: System, imports: Sequence[str], session: Session) -> Sample:
    with ExitStack() as stack:
        side = system.kind(system, session, stack)
        if isinstance(side, WithAlarms):
            side.receiver = stack.enter_context(receiver())
        side.configure(jobs=JOBS, imports=imports, freezes=system is FROZEN)
        # The first beat has nothing to send yet, so that its CPU time is that of the start alone.
        side.configure(due=int(time.time()) + 1800)
        worker, idle_beat = side.start_worker(POOL), side.start_scheduler()
        side.wait(side.is_ready, "its processes")
        starts = {"worker's start": cpu_s(worker.pid), "beat's start": cpu_s(idle_beat.pid)}
        side.processes.remove(idle_beat)
        idle_beat.terminate()
        idle_beat.wait()
        side.configure(every_s=2.0, due=int(time.time()))
        beat = side.start_scheduler()
        side.wait(lambda: len(side.scenario.entries()) >= RUNS, f"{RUNS} runs")
        return {"worker": pss_mb(worker.pid), "beat": pss_mb(beat.pid), **starts}


def measure_pool(system: System, pool: int, has_beat: bool, session: Session) -> Sample:
    with ExitStack() as stack:
        side = system.kind(system, session, stack)
        assert isinstance(side, PlainCelery)
        side.configure(jobs=JOBS, imports=APPS["A small app"], every_s=2.0, due=int(time.time()))
        worker = side.start_worker(pool, *["--beat"] * has_beat)
        if not has_beat:
            side.start_scheduler()
        side.wait(lambda: len(side.scenario.entries()) >= RUNS, f"{RUNS} runs")
        resident = statistics.median(own_mb(each, "Rss:") for each in children(worker.pid))
        return {"worker": pss_mb(worker.pid), "pool process": resident}


def pss_mb(pid: int) -> float:
    """Return the proportional set size of a process and its descendants."""
    return own_mb(pid, "Pss:") + sum(map(pss_mb, children(pid)))


def own_mb(pid: int, field: str) -> float:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) * 1024 / 1e6


def children(pid: int) -> list[int]:
    files = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for each in files for child in each.read_text().split()]


def pool_report(turns: Turns) -> str:
    rows = [
        (
            name,
            *(turns.median(name, "worker"), turns.ratio(name, PLAIN.name, "worker")),
            turns.median(name, "pool process"),
        )
        for name in turns.samples
    ]
    return table(("", "worker, MB", "÷ plain", "a pool process's RSS, MB"), rows)


def report(turns: Turns) -> str:
    rows = [
        (
            name,
            *(turns.median(name, "worker"), turns.ratio(name, PLAIN.name, "worker")),
            *(turns.median(name, each) for each in ("worker's start", "beat", "beat's start")),
        )
        for name in turns.samples
    ]
    return table(("", "worker, MB", "÷ plain", "its start, s", "beat, MB", "its start, s"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="turns of each system (default: 3)")
    parser.add_argument("--small", action="store_true", help="measure only the workers with small pools")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with new_session() as session:
        for title, pool in SMALL_WORKERS.items():
            subjects = {each.name: partial(measure_pool, each, *pool, session) for each in (PLAIN, GUARDED)}
            print(section(title, pool_report(take_turns(subjects, options.rounds))), end="\n\n")
        for app, imports in () if options.small else APPS.items():
            subjects = {each.name: partial(measure, each, imports, session) for each in SYSTEMS}
            print(section(app, report(take_turns(subjects, options.rounds))), end="\n\n")
    print(
        f"Medians of {options.rounds} rounds. Other workers have {POOL} pool processes. Starts are CPU time."
    )


if __name__ == "__main__":
    main()
