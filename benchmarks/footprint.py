"""The memory and the start of a worker and a beat, compared with plain Celery: `make footprint`.

Memory is the proportional set size (PSS) of a process and its pool, after a hundred scheduled runs. It counts
a shared page once. A start is measured in CPU time, until the process is ready.
"""

import argparse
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
PLAIN = System("plain Celery", PlainCelery)
FROZEN = System("plain Celery with `gc.freeze()`", PlainCelery)
SYSTEMS = (
    FROZEN,
    PLAIN,
    System("jobguard", JobguardOnPostgresql, nodes=1),
    System("jobguard with alarms", WithAlarms, nodes=1),
)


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


def pss_mb(pid: int) -> float:
    """Return the proportional set size of a process and its descendants."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    own = next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) * 1024 / 1e6
    children = " ".join(each.read_text() for each in Path(f"/proc/{pid}/task").glob("*/children"))
    return own + sum(pss_mb(int(each)) for each in children.split())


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
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with new_session() as session:
        for app, imports in APPS.items():
            subjects = {each.name: partial(measure, each, imports, session) for each in SYSTEMS}
            print(section(app, report(take_turns(subjects, options.rounds))), end="\n\n")
    print(f"Medians of {options.rounds} rounds. A worker has {POOL} pool processes. Starts are CPU time.")


if __name__ == "__main__":
    main()
