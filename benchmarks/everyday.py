"""Compare what every team waits for in this checkout and in the latest release: commands, backfills, lists.

    make bench ARGS=everyday                         # about ten minutes
    make bench ARGS="everyday --only commands --postgresql"

Each build has its own store, broker, beat and worker, except that both read the same long lists. A shared
machine's speed drifts, so the builds take short turns, and only the ratios mean anything.
"""

import argparse
import compileall
import os
import resource
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from statistics import median

from celery import Celery

from benchmarks import viewers
from benchmarks.apps import counted
from benchmarks.idle import SETTLED_S
from benchmarks.network import delayed
from benchmarks.other_builds import OtherBuild
from benchmarks.report import table
from benchmarks.session import PATIENCE_S, Session, new_session, output_of
from benchmarks.systems import ROOT, Jobguard, JobguardOnPostgresql, PlainCelery, System
from benchmarks.turns import Ratio, Sample, take_turns
from jobguard import observe, schedules
from jobguard.observe.reader import Reader, under
from jobguard.operate.config import put_config
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from tests.harness import releases

OURS, THEIRS = "this checkout", "the release"
ACTOR = schedules.Actor(by="benchmark", via="", reason="measured")
TASK = "benchmark.nothing"
BACKFILL_RUNS = 1000
COMMANDS = (
    ("config", "get", "mail"),
    ("locks", "list"),
    ("run", "--lock", "reports", "--", "true"),
    ("status",),
    ("health",),
)
# This times the trigger inside the process, because the other rows have the cost of a command's start.
_TRIGGER = """
import time
from jobguard import client, schedules
from jobguard.operate.await_run import wait_for
actor = schedules.Actor(by="benchmark", via="", reason="")
client().get("connect first")
began = time.monotonic()
wait_for(client(), schedules.trigger(client(), "export", actor=actor))
print(time.monotonic() - began)
"""

Row = tuple[str | float | Ratio | None, ...]
Deployments = Mapping[str, Jobguard]


def main() -> None:
    parts = {
        "commands": commands,
        "trigger": trigger,
        "backfill": backfill,
        "history": history,
        "lists": lists,
        "plain-task": plain_task,
        "idle": idle,
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", action="append", choices=parts, help="may be repeated")
    parser.add_argument("--postgresql", action="store_true", help="use PostgreSQL as the store")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=20_000, help="for the lists")
    parser.add_argument("--seconds", type=float, default=120, help="for the backfill, and for idling")
    parser.add_argument("--path", action="append", help="measure only this page of the lists")
    options = parser.parse_args()
    # The release is installed with its bytecode.
    for package in ("jobguard", "webui"):
        compileall.compile_dir(ROOT / package, quiet=1)
    with new_session() as session:
        for name in options.only or parts:
            with _deployed(session, options.postgresql) as both:
                rows = list(parts[name](both, options))
            if not rows:
                continue
            heads = (f"{name}; load {os.getloadavg()[0]:.1f}", OURS, THEIRS, "ratio")
            print(table(heads, rows), end="\n\n", flush=True)


def commands(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    _start_work(both)
    for system in both.values():
        put_config(system.client, "mail", {"host": "mx"}, actor=ACTOR)
    for arguments in COMMANDS:
        turns = {name: partial(_command, system, arguments) for name, system in both.items()}
        yield _compared(f"`{' '.join(arguments)}`", "CPU ms", turns, options.rounds)


def trigger(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    def turn(system: Jobguard) -> Sample:
        return {"ms": 1000 * float(_python(system, _TRIGGER))}

    _start_work(both)
    turns = {name: partial(turn, system) for name, system in both.items()}
    yield _compared("trigger an empty job, and get its outcome", "ms", turns, options.rounds)


def backfill(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    _start_work(both)
    with ThreadPoolExecutor() as pool:
        ours, theirs = pool.map(partial(_backfill, seconds=options.seconds), both.values())
    for quantity in ours:
        yield quantity, ours[quantity], theirs[quantity], f"{ours[quantity] / theirs[quantity]:.3f}"


def history(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    def turn(system: Jobguard) -> Sample:
        before = system.cpu_s()["store"]
        for _ in range(5):
            observe.runs(system.client, verdict="lost")
        return {"CPU ms": 1000 * (system.cpu_s()["store"] - before) / 5}

    for system in both.values():
        viewers.fill(system.client, 100, 100_000)
    turns = {name: partial(turn, system) for name, system in both.items()}
    yield _compared("the store, for runs by verdict among 100,000", "CPU ms", turns, options.rounds)


def lists(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    def page(tab: viewers.Tab, is_open: bool) -> Sample:
        if is_open:
            tab.refresh()
        began = time.monotonic()
        tab.refresh()
        return {"ms": 1000 * (time.monotonic() - began)}

    store = both[OURS]
    viewers.fill(store.client, options.jobs, 2 * options.jobs)
    endpoints = list(store.scenario.store)
    # The first job is healthy. For another, `jobs NAME` judges all jobs to say whether it raises an alarm.
    for arguments in () if options.path else (("jobs", viewers.name(0)), ("runs", "show", viewers.name(1))):
        at_store = (*arguments, "--endpoints", ",".join(endpoints))
        turns = {name: partial(_command, system, at_store) for name, system in both.items()}
        yield _compared(f"`{' '.join(arguments[:-1])} NAME`", "ms", turns, options.rounds)
    with ExitStack() as stack:
        urls = {
            name: stack.enter_context(viewers.served(endpoints, JOBGUARD_TIMEOUT="60", **_variables(system)))
            for name, system in both.items()
        }
        for path in options.path or ("/runs/went-wrong", "/schedules/", "/api/v1/schedules"):
            # The page Jobs begins with the health of all jobs, which is read once for all open pages.
            turns = {
                name: partial(page, viewers.Tab(url, path), path == "/schedules/")
                for name, url in urls.items()
            }
            yield _compared(f"`{path}`", "ms", turns, options.rounds)


def idle(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    if not options.postgresql:
        return
    networks = []
    for system in both.values():
        networks.append(network := system.stack.enter_context(delayed(system.database.url, 0.0)))
        system.configure(store=[network.url])
    _start_work(both)
    time.sleep(SETTLED_S)
    before = [network.round_trips for network in networks]
    time.sleep(options.seconds)
    ours, theirs = (
        (now.round_trips - then) / options.seconds for now, then in zip(networks, before, strict=True)
    )
    yield "requests a second to an idle database", ours, theirs, f"{ours / theirs:.2f}"


def plain_task(both: Deployments, options: argparse.Namespace) -> Iterator[Row]:
    def instructions(system: PlainCelery) -> float:
        system.configure(results=True, imports=(counted.__name__,))
        system.start_worker(1)
        system.wait(system.is_ready, "the worker")
        server = system.scenario.server
        with Celery(broker=f"{server}/0", backend=f"{server}/1", set_as_current=False) as app:
            return float(median(app.send_task(counted.TASK).get(PATIENCE_S) for _ in range(50)))

    with new_session() as session, ExitStack() as stack:
        plain = instructions(PlainCelery(System("plain Celery", PlainCelery), session, stack))
    ours, theirs = (instructions(system) - plain for system in both.values())
    yield (
        f"instructions in the pool process, beyond Celery's {plain:,.0f}",
        ours,
        theirs,
        f"{ours / theirs:.2f}",
    )


def _backfill(system: Jobguard, seconds: float) -> Sample:
    """Backfill one job while another is due every two seconds."""
    client, keys = system.client, system.keys
    schedules.add(client, "other", schedules.Definition(task=TASK, every_seconds=2), actor=ACTOR)
    first = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=3)
    last = first + timedelta(minutes=BACKFILL_RUNS - 1, seconds=1)
    window = ("--from", first.isoformat(), "--to", last.isoformat(), "--confirm", str(BACKFILL_RUNS))
    schedules.add(client, "import", schedules.Definition(task=TASK, cron="* * * * *"), actor=ACTOR)
    _command(system, ("schedules", "backfill", "import", *window, "--reason", "measured"))

    def ended(job: str) -> list[Done]:
        return [decode(kv.value, Done) for kv in client.prefix(keys.prefix("done", job)).kvs]

    still_open = under(keys.prefix("open", "import"), count_only=True)
    until = time.monotonic() + seconds
    while time.monotonic() < until and any(Reader(client).read(still_open).counts):
        time.sleep(1)
    starts = [run.started for run in ended("import") if run.nominal < last and run.started]
    if starts != sorted(starts):
        raise SystemExit(f"{system.system.name}: the backfill's runs did not start in order")
    delays = [(run.started - run.nominal).total_seconds() for run in ended("other") if run.started]
    return {
        "ms for each run": 1000 * (starts[-1] - starts[0]).total_seconds() / (len(starts) - 1),
        "ms for the latest start of another job": 1000 * max(delays),
        "runs done": len(starts),
    }


@contextmanager
def _deployed(session: Session, on_postgresql: bool) -> Iterator[Deployments]:
    kind = JobguardOnPostgresql if on_postgresql else Jobguard
    builds = {OURS: None, THEIRS: OtherBuild(releases.build(releases.LATEST))}
    with ExitStack() as stack:
        yield {
            name: kind(System(name, kind, nodes=1, build=build), session, stack)
            for name, build in builds.items()
        }


def _start_work(both: Deployments) -> None:
    for system in both.values():
        system.start_scheduler()
        system.start_worker(2)
    for system in both.values():
        system.wait(system.is_ready, "the beat and the worker")
        schedules.add(system.client, "export", schedules.Definition(task=TASK, cron="0 0 1 1 *"), actor=ACTOR)


def _compared(what: str, quantity: str, turns: Mapping[str, Callable[[], Sample]], rounds: int) -> Row:
    taken = take_turns(turns, rounds, warm_up=True)
    medians = (taken.median(name, quantity) for name in (OURS, THEIRS))
    return f"{what}, {quantity}", *medians, taken.ratio(OURS, THEIRS, quantity)


def _command(system: Jobguard, arguments: Sequence[str]) -> Sample:
    def cpu_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before, began = cpu_s(), time.monotonic()
    _python(system, "from jobguard.cli import main; main()", *arguments)
    return {"CPU ms": 1000 * (cpu_s() - before), "ms": 1000 * (time.monotonic() - began)}


def _python(system: Jobguard, code: str, *arguments: str) -> str:
    # `health` finds the beat's file in TMPDIR.
    store = {"JOBGUARD_ENDPOINTS": ",".join(system.scenario.store), "TMPDIR": str(system.folder)}
    environment = {**os.environ, **store, **_variables(system), "JOBGUARD_TIMEOUT": "60"}
    return output_of([sys.executable, "-c", code, *arguments], env=environment)


def _variables(system: Jobguard) -> dict[str, str]:
    build = system.system.build
    return {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(build.folder if build else ROOT)}


if __name__ == "__main__":
    main()
