"""The Celery app of the worker tests. Its tasks write what they do into a journal, one line for each event.

Run it as `celery -A tests.celery.worker_app worker`, with its broker, store and journal from the environment.
"""

import contextlib
import ctypes
import itertools
import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import billiard
from celery import Celery, group
from celery.exceptions import Reject
from celery.signals import task_postrun

import jobguard
from jobguard.celery.task.messages import message_fate
from jobguard.celery.task.pool.pool_process import PoolProcess


def _route(name: str, args: Any, kwargs: Any, options: Any, task: Any = None, **_: Any) -> None:
    """Leave the default queue as it is."""


app = Celery("worker_app", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
if os.environ["TEST_BROKER"].startswith("amqp"):
    app.conf.broker_transport_options = {"confirm_publish": True}
if queue := os.environ.get("TEST_QUORUM_QUEUE"):
    app.conf.update(
        task_default_queue=queue, task_default_queue_type="quorum", task_default_exchange_type="topic"
    )
app.conf.update(
    broker_connection_retry_on_startup=True,
    worker_prefetch_multiplier=1,
    worker_proc_alive_timeout=60,  # so that a process that comes up slowly on a busy host is not replaced
    jobguard_namespace=os.environ["TEST_NAMESPACE"],
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    # Longer than a host stands still: where the end of a lease is the subject, the test sets a short one.
    jobguard_session_ttl=float(os.environ.get("TEST_TTL", "10")),
    jobguard_claim_timeout=float(os.environ.get("TEST_CLAIM_TIMEOUT", "30")),
    jobguard_timeout=float(os.environ.get("TEST_TIMEOUT", "5")),
    task_track_started=bool(os.environ.get("TEST_TRACK_STARTED")),
    worker_soft_shutdown_timeout=float(os.environ.get("TEST_SOFT_SHUTDOWN", "0")),
    worker_enable_remote_control=not os.environ.get("TEST_NO_CONTROL"),
    jobguard_jobs=json.loads(os.environ.get("TEST_JOBS", "{}")),
)
if os.environ.get(
    "TEST_SPAWN"
):  # as billiard does on macOS, where Celery itself says so only after the import
    billiard.set_start_method("spawn", force=True)
    app.conf.task_routes = (_route,)  # unpickling it in a pool process imports this module first
if entries := os.environ.get("TEST_ENTRIES"):
    app.conf.update(beat_scheduler="jobguard", beat_schedule=json.loads(entries))
jobguard.install(app)

JOURNAL = Path(os.environ["TEST_JOURNAL"])
DIALLED: list[tuple[int, int]] = []


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "socket.connect" and isinstance(args[1], tuple):
        DIALLED.append((os.getpid(), args[1][1]))


sys.addaudithook(_on_audit)


def note(event: str, **facts: Any) -> None:
    run = jobguard.current()
    line = {"event": event, "pid": os.getpid(), "job": run.job, "n": run.attempt, "token": run.fencing_token}
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({**line, **facts}) + "\n")


def wait_for(path: str) -> None:
    """Wait until the test makes this file."""
    while not Path(path).exists():
        time.sleep(0.02)


def hold_claim(send: Any) -> Any:
    """Hold a process before it sends its claim, or before it reads the answer, until the test kills it."""

    def sending(self: Any, step: Any, until: float) -> Any:
        asked = Path(os.environ["TEST_HOLD_CLAIM"])
        when = asked.read_text() if asked.exists() else ""
        answer = None if when == "unsent" else send(self, step, until)
        if when:
            asked.rename(f"{asked}.{os.getpid()}")
            wait_for("/nowhere")
        return answer

    return sending


if os.environ.get("TEST_HOLD_CLAIM"):
    PoolProcess.send = hold_claim(PoolProcess.send)  # type: ignore[method-assign]


def tarry(**_: Any) -> None:
    """Let time pass between the moment when a retry is published and the end of the try before it."""
    time.sleep(float(os.environ["TEST_SLOW_FINISH"]))


if "TEST_LATER_S" in os.environ:
    message_fate.LATER_S = float(os.environ["TEST_LATER_S"])


if "TEST_SLOW_FINISH" in os.environ:
    task_postrun.connect(tarry)  # before the guard connects its own


@app.task(name="run_once")
def run_once(gate: str | None = None) -> str:
    note("started")
    if gate is not None:
        wait_for(gate)
    note("finished")
    return "result"


@app.task(name="run_late", acks_late=True)
def run_late(gate: str | None = None) -> str:
    return run_once.run(gate)


@app.task(name="resume")
def resume(gate: str) -> None:
    run = jobguard.current()
    note("started")
    step = run.last_checkpoint or 0
    while not Path(gate).exists():
        run.checkpoint(step := step + 1)
        time.sleep(0.2)
    note("finished")


@app.task(name="lock_and_cling", acks_late=True)
def lock_and_cling(gate: str) -> None:
    """Return at once if the task's own lock is taken, as in Celery's cookbook."""
    if not (lock := Path(f"{gate}.lock")).exists():
        lock.touch()
        cling_to_all(gate)


if os.environ.get("TEST_LOCKS"):  # only on request, because its worker then takes a second lease

    @app.task(name="run_alone", jobguard={"lock": []})
    def run_alone(gate: str) -> str:
        return str(run_once.run(gate))


@app.task(name="retry_once", bind=True, max_retries=3)
def retry_once(self: Any, options: dict[str, Any]) -> int:
    note("started", r=self.request.retries)
    if self.request.retries < 2:
        raise self.retry(countdown=0, **options)
    return int(self.request.retries)


@app.task(name="retry_later", bind=True, max_retries=3)
def retry_later(self: Any, seconds: float) -> str:
    note("started", r=self.request.retries)
    if self.request.retries == 0:
        raise self.retry(countdown=seconds)
    return "result"


@app.task(name="call_a_task_that_retries")
def call_a_task_that_retries() -> str:
    return str(retry_later(0.0))


@app.task(name="retry_the_rest", bind=True)
def retry_the_rest(self: Any, customers: list[int]) -> None:
    customers.pop()
    raise self.retry(args=(customers,), countdown=60)


@app.task(name="turn_page", bind=True)
def turn_page(self: Any, page: int) -> None:
    raise self.retry(args=(page + 1,), countdown=60)


@app.task(name="hand_on", bind=True)
def hand_on(self: Any, seconds: int) -> Any:
    return self.replace(run_once.s().set(countdown=seconds))


@app.task(name="move_to_queue", bind=True)
def move_to_queue(self: Any, how: str) -> Any:
    return self.retry(queue="slow") if how == "retry" else self.replace(run_once.s().set(queue="slow"))


@app.task(name="retry_slowly", bind=True, max_retries=3)
def retry_slowly(self: Any, gate: str) -> str:
    """Ask for a retry, and hold the backend between reading the state and writing RETRY."""
    note("started", r=self.request.retries)
    if self.request.retries == 0:
        hold_back("RETRY", gate)
        raise self.retry(countdown=0)
    return "result"


def hold_back(held: str, gate: str) -> None:
    write = app.backend._set_with_state

    def wait_and_write(key: Any, value: Any, state: str) -> None:
        if state == held:
            Path(f"{gate}.held").touch()
            wait_for(gate)
        write(key, value, state)

    app.backend._set_with_state = wait_and_write


@app.task(name="fail")
def fail() -> None:
    note("started")
    raise ValueError("as it must, token=hunter2")


@app.task(name="reject_first", acks_late=True)
def reject_first(marker: str) -> str:
    note("started")
    if not Path(marker).exists():
        Path(marker).touch()
        raise Reject("not now", requeue=True)
    return "second time"


@app.task(name="replace", bind=True)
def replace(self: Any) -> Any:
    note("started")
    return self.replace(run_once.s())


@app.task(name="cling")
def cling(gate: str) -> None:
    """Swallow Exception, wait in a call, and start a process."""
    sleeper = subprocess.Popen(["sleep", "300"])
    note("started")
    try:
        wait_for(gate)
        note("finished")
    except Exception:  # noqa: BLE001 - that is the test
        note("swallowed")
    finally:  # of a body that is stopped; with one that is killed it must die by itself
        sleeper.kill()
        sleeper.wait()


@app.task(name="start_programs")
def start_programs(gate: str | None = None) -> list[int]:
    """Start a program and a fork of this process, and leave both running."""
    program = os.posix_spawnp("sleep", ["sleep", "300"], os.environ)
    if (fork := os.fork()) == 0:
        time.sleep(300)
        os._exit(0)
    note("started")
    if gate is not None:
        wait_for(gate)
    return [program, fork]


@app.task(name="cling_to_all")
def cling_to_all(gate: str) -> None:
    """Swallow every BaseException."""
    note("started")
    while True:
        try:
            wait_for(gate)
        except BaseException:  # noqa: BLE001 - even more so
            note("swallowed")


@app.task(name="swallow_and_return")
def swallow_and_return(gate: str) -> str:
    """Swallow a BaseException, and return as if nothing had happened."""
    note("started")
    with contextlib.suppress(BaseException):
        wait_for(gate)
    return "result"


@app.task(name="loop_in_c")
def loop_in_c() -> None:
    """Make one long call that does not look for signals and holds the interpreter."""
    note("started")
    sum(itertools.repeat(0, 10**15))


@app.task(name="query_for_long")
def query_for_long() -> None:
    """Make one long call that does not look for signals but releases the interpreter."""
    note("started")
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute(
            "with recursive n(x) as (select 1 union all select x + 1 from n) select count(*) from n"
        )


class Clinging:
    """Waits in its finaliser, where Python drops what is raised."""

    def __init__(self, gate: str) -> None:
        self.gate = gate

    def __del__(self) -> None:
        wait_for(self.gate)


@app.task(name="cling_in_a_finaliser")
def cling_in_a_finaliser(gate: str) -> None:
    note("started")
    Clinging(gate)
    wait_for(gate)
    note("finished")


@app.task(name="soft", soft_time_limit=1)
def soft(gate: str) -> str:
    note("started")
    wait_for(gate)
    note("finished")
    return "in time"


@app.task(name="leave")
def leave(how: str) -> None:
    """End the process instead of returning."""
    note("started")
    if how == "SIGTERM":
        signal.raise_signal(signal.SIGTERM)
    raise {"SystemExit": SystemExit, "KeyboardInterrupt": KeyboardInterrupt}[how]


@app.task(name="limited", time_limit=1)
def limited(gate: str) -> None:
    note("started")
    wait_for(gate)


@app.task(name="check")
def check(gate: str) -> None:
    """Call check() as a careful body does."""
    note("started")
    wait_for(gate)
    try:
        jobguard.current().check()
    except jobguard.LockLost:
        note("refused")
        raise
    note("finished")


@app.task(name="write_fenced")
def write_fenced(outbox: str, gate: str) -> None:
    """Write one effect, and another after the gate, both fenced by the run's token and without check()."""
    from sqlalchemy import create_engine, text  # a quarter of what a worker's start costs, and few fence

    from jobguard.fencing.sqlalchemy import fence

    note("started")
    engine = create_engine(f"sqlite:///{outbox}")
    for number in range(2):
        with engine.begin() as tx:
            fence(tx, "outbox", jobguard.current())
            tx.execute(text("insert into effects values (:number)"), {"number": number})
        note("written")
        if number == 0:
            wait_for(gate)
    note("finished")


@app.task(name="hog")
def hog(seconds: float) -> str:
    """Hold the interpreter in one call of C, so that no other thread of the process runs."""
    note("started")
    ctypes.PyDLL(None).poll(None, 0, int(1000 * seconds))
    note("finished")
    return "result"


@app.task(name="spin")
def spin(seconds: float) -> str:
    """Compute in Python without a pause, so that no other greenlet of the process runs."""
    note("started")
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass
    note("finished")
    return "result"


@app.task(name="retry_many", bind=True, max_retries=None)
def retry_many(self: Any, times: int) -> int:
    note("started", r=self.request.retries)
    if self.request.retries < times:
        raise self.retry(countdown=0)
    return int(self.request.retries)


@app.task(name="autoretry", bind=True, autoretry_for=(ValueError,), default_retry_delay=0, max_retries=3)
def autoretry(self: Any) -> int:
    note("started", r=self.request.retries)
    if self.request.retries < 2:
        raise ValueError("not yet")
    return int(self.request.retries)


@app.task(name="replace_by_many", bind=True)
def replace_by_many(self: Any) -> Any:
    note("started")
    return self.replace(group(plain.s(1), plain.s(2)))


@app.task(name="tell_slowly")
def tell_slowly(gate: str) -> str:
    """Return, and hold the backend before it has the result."""
    note("started")
    hold_back("SUCCESS", gate)
    return "result"


@app.task(name="tell")
def tell(said: Any) -> Any:
    """Note what it is given, as a link of a chain or the body of a chord."""
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({"event": "told", "job": "", "said": said}) + "\n")
    return said


@app.task(name="plain")
def plain(number: int) -> int:
    return number + 1


@app.task(name="dialled")
def dialled() -> list[int]:
    """Return the ports that this process has ever connected to."""
    return sorted({port for pid, port in DIALLED if pid == os.getpid()})


@app.task(name="hold_the_lock")
def hold_the_lock() -> None:
    """Take a lock of the user's own, which the worker's other bodies want too."""
    with jobguard.client().lock("shared") as lock, JOURNAL.open("a") as journal:
        for event in ("enters", "leaves"):
            line = {"event": event, "job": "", "pid": os.getpid(), "token": lock.fencing_token}
            journal.write(json.dumps(line) + "\n")
            journal.flush()
            time.sleep(0.05)
