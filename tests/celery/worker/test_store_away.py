"""Twenty bodies run while the store is away for three TTLs: some must stop, and the fenced ones go on.

Then the store is back, and the leading beat decides what follows for each run, by its job's policies.
tests/simulation/fleet/delays.py shows that the bodies end before their lease does.
"""

import json
import re
import time

import pytest

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.records.run import Verdict
from tests.celery.worker.faults import silent
from tests.harness.beats import beats
from tests.harness.redis_broker import is_running
from tests.harness.stores import Node
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow

ANN = Actor(by="ann", via="test", reason="not to wait")
LONG_GRACE = {"TEST_TTL": "14"}  # two seconds between being asked to stop and being killed
TTL = float(LONG_GRACE["TEST_TTL"])
FENCED = {f"fenced {number}": "check" for number in range(10)}
STOPPED = {f"stopped {number}": "cling" for number in range(2)}
FINISHED = {f"finished {number}": "run_late" for number in range(2)}
REPEATED = {"repeated": "run_late"}
DEAF = {task: task for task in ("cling_to_all", "loop_in_c", "query_for_long")}
STUBBORN = {**DEAF, "cling_in_a_finaliser": "cling_in_a_finaliser", "returning": "swallow_and_return"}
TASKS = {**FENCED, **STOPPED, **FINISHED, **REPEATED, **STUBBORN}


@pytest.mark.covers("C6", "on_suspect", "P12")
def test_twenty_bodies_while_the_store_is_away(bench: Bench, store: Node) -> None:
    gates: dict[str, str | None] = dict.fromkeys([*FENCED, *REPEATED], "open")
    gates |= dict.fromkeys(FINISHED, "away") | dict.fromkeys(["loop_in_c", "query_for_long"])
    entries = {
        job: {"task": task, "schedule": 3e7, "args": [str(bench.gate(gate))] if gate else []}
        for job, task in TASKS.items()
        for gate in [gates.get(job, "never")]
    }
    policies = {name: {"on_suspect": "continue"} for name in FENCED} | {"*": {"on_suspect": "stop"}}
    app = {"TEST_ENTRIES": json.dumps(entries), "TEST_JOBS": json.dumps(policies), **LONG_GRACE}
    with beats(bench) as stage, Client([store.url], namespace=bench.namespace, timeout=30) as client:
        beat = stage.start("tests.celery.worker_app", **app)
        worker = bench.worker("-c", "20", "--prefetch-multiplier", "1", **app)
        until(lambda: beat.leads, "the beat leads")
        runs = {job: schedules.trigger(client, job, actor=ANN) for job in TASKS}
        pid = {job: bench.started(run)["pid"] for job, run in runs.items()}

        began = time.monotonic()
        with silent(store):
            bench.gate("away").touch()
            until(lambda: not any(is_running(pid[job]) for job in DEAF), "the deaf are killed")
            ending = TASKS.keys() - FENCED - FINISHED.keys()
            until(lambda: not any(is_running(pid[job]) for job in ending), "the other stopped ones end")
            until(lambda: time.monotonic() > began + 3 * TTL, "three TTLs have passed")
            assert all(is_running(pid[job]) for job in FENCED | FINISHED), "nobody else ends"
            assert not any(bench.running_guarded(pid[job]) for job in FINISHED)

        for job in FINISHED:
            done = bench.verdict(runs[job])
            # The store may read what it was sent before it looks at its leases.
            assert (done.verdict, done.reason) in (
                (Verdict.UNRECORDED, "ran, but too late"),
                (Verdict.RAN, ""),
            )
        for job in TASKS.keys() - {**FENCED, **FINISHED, **REPEATED}:
            done = bench.verdict(runs[job])
            assert done.verdict is Verdict.LOST, done
            assert re.search(rf"pid {pid[job]} was lost: .*(lease|renewed)", done.reason)
        bench.gate("open").touch()
        for job in FENCED:  # no rerun can follow, so they have their claims again, and check() passes
            assert bench.verdict(runs[job]).verdict is Verdict.RAN
        (again,) = (bench.verdict(runs[job]) for job in REPEATED)
        assert (again.verdict, again.n, again.lost) == (Verdict.RAN, 2, 1)
        for job, run in runs.items():
            assert bench.events(run).count("started") == (2 if job in REPEATED else 1), job
            assert ("finished" in bench.events(run)) == (job in {**FENCED, **FINISHED, **REPEATED}), job
        assert beat.log.count("attempt 2 follows") == len(REPEATED)
        killed = {int(each) for each in re.findall(r"pid:(\d+) exited with 'signal 9", worker.log)}
        assert DEAF.keys() <= {job for job in TASKS if pid[job] in killed} <= STUBBORN.keys()
