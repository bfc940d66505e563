"""What a fan-out costs with jobguard, compared with plain Celery: `make bench ARGS=subtasks`.

One task sends empty subtasks with `delay()`, and the same prefork worker runs them. They keep no results, so
plain Celery is at its fastest. A plain worker and one with jobguard take short turns.
"""

import argparse
import time
from functools import partial

from benchmarks.report import table
from benchmarks.session import PATIENCE_S, new_session
from benchmarks.systems import Jobguard, PlainCelery
from benchmarks.tasks import PLAIN, Options, planned, sender, two_workers
from benchmarks.turns import Sample, Turns, take_turns
from jobguard.observe.facts.subtasks import subtasks_of
from jobguard.observe.reader import Reader

FAN_OUT = "benchmark.fan_out"
NO_RUN, REPORTED, ONCE = "sent by no run", "reported", '"window": "run"'


def fan_out(side: PlainCelery, count: int, once: bool, options: Options) -> float:
    """Return the subtasks per second, from the fan-out's message to its last subtask."""
    with sender(side) as app:
        began = time.monotonic()
        app.send_task(FAN_OUT, (count, once), ignore_result=True, **options)
        if not side.broker.blpop([FAN_OUT], int(PATIENCE_S)):
            raise SystemExit(f"{side.system.name}: the last subtask has not run within {PATIENCE_S:.0f} s.")
        return count / (time.monotonic() - began)


def without_run(side: PlainCelery, count: int) -> Sample:
    before = side.cpu_s()
    return {"rate": fan_out(side, count, False, {}), **_cost(side, before, count)}


def in_run(ours: Jobguard, count: int, once: bool) -> Sample:
    ((run, options),) = planned(ours, f"job {time.monotonic_ns()}", 1).items()
    before = ours.cpu_s()
    rate = fan_out(ours, count, once, options)

    def all_reported() -> bool:
        time.sleep(0.2)  # or these reads would be most of the store's work
        return sum(each.succeeded for each in subtasks_of(Reader(ours.client), [run]).values()) == count

    ours.wait(all_reported, "the reports of all subtasks")
    return {"rate": rate, **_cost(ours, before, count)}


def _cost(side: PlainCelery, before: dict[str, float], count: int) -> Sample:
    ms = side.cpu_ms_since(before, count)
    return {"worker": 1000 * (ms["worker"] + ms["pool"]), "store": 1000 * ms.get("store", 0.0)}


def report(turns: Turns) -> str:
    rows = [
        (
            name,
            *(turns.median(name, "rate"), turns.ratio(name, PLAIN, "rate")),
            *(turns.median(name, "worker"), turns.ratio(name, PLAIN, "worker")),
            turns.median(name, "store"),
        )
        for name in (PLAIN, NO_RUN, REPORTED, ONCE)
    ]
    heads = "subtasks", "per second", "÷ plain", "worker's CPU µs", "÷ plain", "store's CPU µs"
    return f"Medians of {turns.rounds} rounds. CPU time is for each subtask.\n\n{table(heads, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--subtasks", type=int, default=1500, help="in each turn (default: 1500)")
    parser.add_argument("--rounds", type=int, default=13, help="turns of each variant (default: 13)")
    options = parser.parse_args()
    if options.subtasks < 100:
        parser.error("a turn needs at least 100 subtasks, because CPU time is counted in steps of 10 ms")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with new_session() as session, two_workers(session) as (plain, ours):
        subjects = {
            NO_RUN: partial(without_run, ours, options.subtasks),
            PLAIN: partial(without_run, plain, options.subtasks),
            REPORTED: partial(in_run, ours, options.subtasks, once=False),
            ONCE: partial(in_run, ours, options.subtasks // 10, once=True),
        }
        print(report(take_turns(subjects, options.rounds, warm_up=True)))


if __name__ == "__main__":
    main()
