"""What jobguard costs one Celery task, compared with a plain worker.

A task that did not opt in is a plain message to a worker with jobguard. A guarded task has the header of a
planned run, which the worker claims and finishes in the store. Both workers stay up, and take turns.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from statistics import median
from typing import Any

from celery import Celery
from redis import Redis

from benchmarks.plan import Plan
from benchmarks.report import section, table
from benchmarks.session import PATIENCE_S, Session
from benchmarks.systems import Jobguard, PlainCelery, System
from benchmarks.turns import Sample, Turns, take_turns
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Open

TASK = "benchmark.nothing"
PLAIN, NOT_OPTED_IN, GUARDED = "plain Celery", "jobguard, did not opt in", "jobguard, guarded"
CONCURRENCY = 2
OPENED_PER_TXN = 100
Options = dict[str, Any]  # for `send_task`


@contextmanager
def two_workers(session: Session) -> Iterator[tuple[PlainCelery, Jobguard]]:
    """Run a plain worker and one with jobguard, each with a broker of its own."""
    with ExitStack() as stack:
        plain = PlainCelery(System(PLAIN, PlainCelery), session, stack)
        ours = Jobguard(System("jobguard", Jobguard), session, stack)
        for each in (plain, ours):
            each.configure(results=True)
            each.start_worker(CONCURRENCY)
        for each in (plain, ours):
            each.wait(each.is_ready, "its worker")
        yield plain, ours


def sender(side: PlainCelery) -> Celery:
    return Celery(
        broker=f"{side.scenario.server}/0", backend=f"{side.scenario.server}/1", set_as_current=False
    )


def planned(ours: Jobguard, job: str, count: int) -> dict[Occurrence, Options]:
    """Open runs in the store as a leading beat would, and return how to send each one's message."""
    now, namespace = datetime.now(UTC), ours.client.namespace
    runs = [Occurrence(job, now + timedelta(microseconds=number)) for number in range(count)]
    opened = partial(Open, n=1, r=0, job=job, task=TASK, overlap="allow", published=1)
    puts = [put_op(ours.keys.open(run), encode(opened(nominal=run.nominal))) for run in runs]
    for first in range(0, count, OPENED_PER_TXN):
        ours.client.txn(success=puts[first : first + OPENED_PER_TXN])
    return {
        run: {"task_id": task_id(namespace, run, 1), "headers": {HEADER: header(namespace, run, 1, "allow")}}
        for run in runs
    }


def measure(session: Session, plan: Plan) -> Turns:
    with two_workers(session) as (plain, ours):
        count = plan.tasks + plan.round_trips

        def guarded() -> Sample:
            sample = _turn(ours, list(planned(ours, "job 0", count).values()), plan.tasks)
            if ours.records().held:
                raise SystemExit("The guarded tasks have run, but not all of their runs are finished.")
            return sample

        subjects = {
            NOT_OPTED_IN: lambda: _turn(ours, [{}] * count, plan.tasks),
            PLAIN: lambda: _turn(plain, [{}] * count, plan.tasks),
            GUARDED: guarded,
        }
        return take_turns(subjects, plan.rounds, warm_up=True)


def _turn(side: PlainCelery, messages: list[Options], queued: int) -> Sample:
    """Let the worker find so many messages in its queue at once. Then send the others one by one."""
    with sender(side) as app, Redis.from_url(f"{side.scenario.server}/1") as results:
        results.flushdb()
        for options in messages[:queued]:
            app.send_task(TASK, queue="held", **options)
        before, began = side.cpu_s(), time.monotonic()
        side.broker.rename("held", "celery")
        while results.dbsize() < queued:
            if time.monotonic() > began + PATIENCE_S:
                raise SystemExit(f"{side.system.name}: the tasks were not done within {PATIENCE_S:.0f} s.")
            time.sleep(0.005)
        rate, cost = queued / (time.monotonic() - began), side.cpu_ms_since(before, queued)
    with sender(side) as app:
        return {"rate": rate, "ms": median(_round_trip_ms(app, each) for each in messages[queued:]), **cost}


def _round_trip_ms(app: Celery, options: Options) -> float:
    began = time.monotonic()
    app.send_task(TASK, **options).get(timeout=PATIENCE_S)
    return (time.monotonic() - began) * 1000


def report(turns: Turns) -> str:
    rows = [
        (
            name,
            *(turns.median(name, each) for each in ("rate", "ms")),
            *(turns.ratio(name, PLAIN, each) for each in ("rate", "ms")),
            *(turns.median(name, part) for part in ("worker", "pool", "store")),
        )
        for name in (PLAIN, NOT_OPTED_IN, GUARDED)
    ]
    heads = "", "per second", "to result, ms", "rate ÷ plain", "time ÷ plain", "main process", "pool", "store"
    return section(
        "Celery tasks",
        f"A worker with {CONCURRENCY} pool processes runs empty tasks, and stores their results. The table "
        "shows how many queued tasks it finishes per second, and how long a single task takes from sending "
        f"to result. The last three columns are CPU time for each task, in ms. Rounds: {turns.rounds}.",
        table(heads, rows),
    )
