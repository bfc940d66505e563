"""The app of the worker tests, with tasks that leave something in their process when they are stopped."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from celery.worker import WorkController

from tests.celery.worker_app import app, note, wait_for

kept_loop, kept_threads = cache(asyncio.new_event_loop), cache(ThreadPoolExecutor)

# Some brokers have no event loop.
if os.environ.get("TEST_NO_EVENT_LOOP"):
    WorkController.should_use_eventloop = lambda _: False


def append(path: str, line: object) -> None:
    with Path(path).open("a") as lines:
        print(line, file=lines)


def on_failure(_task: Any, error: Exception, _id: str, args: list[str], *_: Any) -> None:
    append(f"{args[0]}.failed", type(error).__name__)
    wait_for(f"{args[0]}.gate")


@app.task(name="mail_on_kept_loop")
def mail_on_kept_loop(mails: int) -> None:
    async def send() -> None:
        note("started")
        for _ in range(mails):
            await asyncio.sleep(0.02)
            note("mail")

    kept_loop().run_until_complete(send())


@app.task(name="convert_in_thread", on_failure=on_failure)
def convert_in_thread(path: str) -> None:
    """Its thread starts the next program as soon as one has ended."""

    def convert() -> None:
        for _ in range(100):
            subprocess.run(["sh", "-c", 'sleep 600 & echo $! >> "$0"; wait', path], check=False)

    note("started")
    kept_threads().submit(convert).result()


@app.task(name="start_helper")
def start_helper(own_session: bool) -> None:
    note("started", helper=subprocess.Popen(["sleep", "600"], start_new_session=own_session).pid)
    # /proc gives a program's start in ticks of 10 ms.
    time.sleep(0.05)


if os.environ.get("TEST_LOCKS"):

    @app.task(
        name="idle_thread",
        jobguard={"lock": []},
        acks_late=True,
        reject_on_worker_lost=True,
        on_failure=on_failure,
    )
    def idle_thread(path: str) -> None:
        append(path, kept_threads().submit(os.getpid).result())
        wait_for("/nowhere")


@app.task(name="wait_in")
def wait_in(library: str, url: str) -> None:
    if library == "uvloop":

        async def sleep() -> None:
            asyncio.get_running_loop().call_soon(note, "started")
            await asyncio.sleep(600)

        import_module(library).run(sleep())
    elif library == "gevent":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        note("started")
        import_module(library).sleep(600)
    else:
        connection = import_module(library).connect(url)
        note("started")
        connection.cursor().execute("select pg_advisory_lock(1)")
