"""Compare jobguard with other schedulers and job queues, and its store with etcd.

make bench                                      all, into RESULTS.md and RESULTS.svg: about half an hour
make bench ARGS="--only crash"                  one part. Like all that follow, it writes no file
make bench ARGS="--only burst --jobs 1000"      one size of the burst
make bench ARGS="--against main"                the CPU time of a run, compared with a commit or a folder
make bench ARGS="--against ."                   the noise of that comparison
make bench ARGS="--against . --plant 0.3"       whether it finds a cost of 0.3 ms in each run
make bench ARGS=--quick                         only whether it still runs
make bench ARGS="failover --rounds 3"           another benchmark, by its name, with its own options
"""

import argparse
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks import burst, crash, machine, other_builds, report, requests, tasks, two_builds
from benchmarks.plan import FULL, QUICK, Plan
from benchmarks.session import ON_DISK, Session, new_session
from benchmarks.systems import ROOT, Jobguard, System, installed
from benchmarks.turns import WIDEST, WIDEST_AROUND_ONE, Turns

PARTS = "burst", "crash", "tasks", "requests"
MODULES = {
    "backup": "backup",
    "config-reads": "config_reads",
    "config-wait": "config_wait",
    "task-limits": "task_limits",
    "database": "database",
    "everyday": "everyday",
    "failover": "failover",
    "followers": "followers",
    "footprint": "footprint",
    "growth": "growth",
    "isolated-tests": "isolated_tests",
    "isolation": "isolation",
    "lock-crowd": "lock_crowd",
    "pages": "pages",
    "remote-control": "remote_control",
    "rejoin": "rejoin",
    "rows": "rows",
    "scale": "scale",
    "schedules": "many_schedules",
    "subtasks": "subtasks",
    "viewers": "viewers",
}
"""The other benchmarks, by their names. Each is a program of its own."""
RESULTS = Path(__file__).with_name("RESULTS.md")
INTRODUCTION = f"""# Benchmark results

Written by `make bench`. Everything runs on [one machine](#machine), so only the ratios mean anything on \
another. The systems take short turns, and every other round goes backwards. Figures are medians of the \
rounds. A ratio compares turns of the same round, and has its spread in brackets: the range of the rounds, \
or from eight rounds on, the median's 90% confidence interval. A ratio is *too noisy* to show if its spread \
spans a factor above {WIDEST:g}, or includes 1 and spans a factor above {WIDEST_AROUND_ONE:g}.

![when the last of many jobs begins](RESULTS.svg)"""


def main() -> None:
    if sys.argv[1:] and (module := MODULES.get(sys.argv[1])):
        os.execv(sys.executable, [sys.executable, "-m", f"benchmarks.{module}", *sys.argv[2:]])
    options = _parse()
    plan = QUICK if options.quick else FULL
    if options.jobs or options.rounds:
        jobs, rounds = plan.bursts[0]
        one_size = ((options.jobs or jobs, options.rounds or rounds),)
        plan = replace(plan, bursts=one_size, rounds=options.rounds or plan.rounds)
    with new_session(options.folder) as session:
        if options.against:
            _compare_builds(session, options, *plan.bursts[0])
            return
        sections, bursts = _measure(session, plan, options.only or PARTS, options.no_peers)
    if plan == FULL and not options.only and not options.no_peers:
        _write(sections, bursts)


def _compare_builds(session: Session, options: argparse.Namespace, jobs: int, rounds: int) -> None:
    def system(name: str, source: str) -> System:
        return System(name, Jobguard, options.nodes, build=other_builds.built(source, session.folder))

    theirs = system(options.against, options.against)
    # This checkout is built too, so that the processes of both start in the same way.
    ours = replace(system("this checkout", str(ROOT)), planted_ms=options.plant)
    print(two_builds.report(two_builds.measure(session, ours, theirs, jobs, rounds)))


def _measure(
    session: Session, plan: Plan, parts: Sequence[str], no_peers: bool
) -> tuple[list[str], dict[int, Turns]]:
    """Return the report's sections, and the bursts by their size."""
    sections: list[str] = []
    bursts: dict[int, Turns] = {}
    peers: set[other_builds.Peer] = set()

    def add(section: str) -> None:
        print(section, end="\n\n", flush=True)  # at once, so that a later failure does not lose it
        sections.append(section)

    def choose(wanted: Sequence[System]) -> Sequence[System]:
        systems = installed([each for each in wanted if not (no_peers and each.kind.peer)])
        peers.update(each.kind.peer for each in systems if each.kind.peer)
        return systems

    described = machine.described(session.folder)
    if "burst" in parts:
        systems = choose(burst.SYSTEMS)
        bursts = {jobs: burst.measure(session, systems, jobs, rounds) for jobs, rounds in plan.bursts}
        add(burst.report(bursts))
    if "crash" in parts:
        systems = choose(crash.SYSTEMS)
        add(crash.report(plan, crash.measure(session, systems, plan)))
    if "tasks" in parts:
        add(tasks.report(tasks.measure(session, plan)))
    if "requests" in parts:
        add(requests.report(requests.measure(session, plan)))
    add(report.section("Machine", report.table(("", ""), [*described, *machine.of_peers(peers)])))
    return sections, bursts


def _write(sections: Sequence[str], bursts: dict[int, Turns]) -> None:
    jobs, turns = next(iter(bursts.items()))
    title = f"{jobs:,} jobs are due: when the last body begins (median, and fastest to slowest turn)"
    picture = report.svg(title, {name: turns.values(name, "last") for name in turns.samples})
    RESULTS.write_text("\n\n".join([INTRODUCTION, *sections]) + "\n")
    RESULTS.with_suffix(".svg").write_text(picture)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("name", nargs="?", choices=MODULES, metavar="NAME", help="another benchmark: %(choices)s")
    add("--only", action="append", choices=PARTS, help="measure only this part; may be repeated")
    add("--quick", action="store_true", help="use tiny sizes, whose figures mean nothing")
    add("--jobs", type=_positive, help="how many jobs are due in the burst")
    add("--rounds", type=_positive, help="how many turns each system gets")
    add("--no-peers", action="store_true", help="leave out Procrastinate and Oban")
    add("--against", metavar="BUILD", help="compare the burst with a commit or another checkout's folder")
    add("--nodes", type=int, choices=(1, 3), help="the size of the store for --against (default: 3)")
    add("--plant", type=float, default=0.0, metavar="MS", help="for --against, add CPU time to our runs")
    add("--folder", type=Path, default=ON_DISK, help=f"a folder on the disk to measure (default: {ON_DISK})")
    options = parser.parse_args()
    if options.name:
        parser.error(f"put the name {options.name} before all options")
    if options.against and options.only not in (None, ["burst"]):
        parser.error("--against compares only the burst, so leave out --only")
    if (options.nodes or options.plant) and not options.against:
        parser.error("--nodes and --plant need --against")
    if not options.folder.is_dir():
        parser.error(f"--folder must exist, and {options.folder} is no folder")
    options.nodes = options.nodes or 3
    return options


def _positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"a whole number above 0 is needed, not {text!r}")
    return int(text)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
