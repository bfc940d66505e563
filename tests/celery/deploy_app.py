"""A site whose tasks work only on the tables of their own release, which is TEST_RELEASE."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import Celery

RELEASE, JOURNAL = os.environ["TEST_RELEASE"], Path(os.environ["TEST_JOURNAL"])

app = Celery("site", broker=os.environ["TEST_BROKER"])
app.conf.broker_connection_retry_on_startup = True
app.conf.jobguard_enabled = True
app.conf.jobguard_namespace = os.environ["TEST_NAMESPACE"]
app.conf.jobguard_endpoints = [os.environ["TEST_STORE"]]
app.conf.jobguard_session_ttl = 6
app.conf.jobguard_jobs = {"export": {"on_lost": "rerun"}}
# These are due once in thirty years, so only the test starts them.
app.conf.beat_schedule = {
    "queued": {"task": "site.work", "args": ["queued"], "schedule": 1e9},
    "export": {"task": "site.slow", "args": ["export"], "schedule": 1e9},
    "digest": {"task": "site.digest", "schedule": 1e9},
}


def note(event: str, name: str) -> None:
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({"event": event, "name": name, "release": RELEASE}) + "\n")


@contextmanager
def using_the_tables(name: str) -> Iterator[None]:
    note("start", name)
    yield
    if JOURNAL.with_name("tables").read_text() != RELEASE:
        raise LookupError("no such column")
    note("done", name)


@app.task(name="site.work")
def work(name: str) -> None:
    with using_the_tables(name):
        pass


@app.task(name="site.slow")
def slow(name: str) -> None:
    with using_the_tables(name):
        while not JOURNAL.with_name("gate").exists():
            time.sleep(0.02)


@app.task(name="site.digest")
def digest() -> None:
    with using_the_tables("digest"):
        for number in range(3):
            slow.delay(f"mail {number}")
