"""Tasks that hang, log and return in many ways. Released builds can run them, too."""

import ctypes
import json
import os
import time
from typing import Any

from celery import Celery
from celery.utils.log import get_task_logger

import jobguard

app = Celery("insight_app", broker=os.environ["TEST_BROKER"])
app.conf.update(
    broker_connection_retry_on_startup=True,
    worker_proc_alive_timeout=60,
    jobguard_namespace=os.environ["TEST_NAMESPACE"],
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_session_ttl=600,
)
jobguard.install(app)
logger = get_task_logger(__name__)


def note(event: str) -> None:
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(json.dumps({"event": event, "pid": os.getpid(), "job": jobguard.current().job}) + "\n")


def wait_for(path: str) -> None:
    while not os.path.exists(path):
        time.sleep(0.02)


def read_in_c(library: Any, pipe: str) -> int:
    """Block in a system call that nothing repeats if a signal interrupts it. Returns 1 if none did."""
    descriptor = os.open(pipe, os.O_RDWR)
    waiting = (ctypes.c_int * 2)(descriptor, 1)  # a struct pollfd with POLLIN
    note("started")
    return int(library.poll(waiting, 1, 100_000))


@app.task(name="in_c")
def in_c(pipe: str, holds_gil: bool) -> None:
    local_secret = "hunter" + "2"  # noqa: F841 - it must not be shown
    assert read_in_c(ctypes.PyDLL(None) if holds_gil else ctypes.CDLL(None), pipe) == 1


@app.task(name="chatter")
def chatter(name: str, gate: str) -> None:
    logger.info("%s begins with password=%s", name, "hunter2")
    note("started")
    wait_for(gate)
    print(f"{name} prints")
    raise ValueError(f"{name} fails on \udcff")


@app.task(name="returns")
def returns(customer: int, token: str) -> Any:
    logger.info("a broken line: %d", "no number")
    return {"customer": customer, "api_key": token}


@app.task(name="tolerant")
def tolerant(gate: str) -> None:
    logger.warning("row 7 is skipped: password=%s", "hunter2")
    note("started")
    wait_for(gate)
