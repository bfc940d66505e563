"""A digest that resumes. It waits once at each of the gates that a test has closed, until that opens."""

import json
import os
import time
from pathlib import Path

from celery import Celery

import jobguard

JOURNAL = Path(os.environ["TEST_JOURNAL"])

app = Celery("digest", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
if os.environ["TEST_BROKER"].startswith("amqp"):
    app.conf.broker_transport_options = {"confirm_publish": True}
app.conf.update(
    broker_connection_retry_on_startup=True,
    worker_prefetch_multiplier=1,
    worker_proc_alive_timeout=60,
    beat_scheduler="jobguard",
    beat_schedule={"digest": {"task": "digest", "schedule": 3e7, "options": {"link": app.signature("link")}}},
    jobguard_namespace=os.environ["TEST_NAMESPACE"],
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_session_ttl=float(os.environ.get("TEST_TTL", "30")),
    jobguard_jobs={"digest": json.loads(os.environ.get("TEST_POLICY", "{}"))},
)
jobguard.install(app)


def note(event: str, **facts: object) -> None:
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({"event": event, "pid": os.getpid(), **facts}) + "\n")


def pass_gate(name: str) -> None:
    closed, entered = JOURNAL.with_name(f"gate-{name}"), JOURNAL.with_name(f"gate-{name}-entered")
    if closed.exists():
        closed.rename(entered)
        note(name)
        while entered.exists():
            time.sleep(0.02)


@app.task(name="digest", autoretry_for=(KeyError,))
def digest() -> str:
    run, total = jobguard.current(), int(os.environ["TEST_RECIPIENTS"])
    for recipient in range((run.last_checkpoint or 0) + 1, total + 1):
        pass_gate(f"before {recipient}")
        note("sent", to=recipient, attempt=run.attempt)
        pass_gate(f"after {recipient}")
        try:
            run.checkpoint(recipient, done=recipient, total=total)
        except Exception as error:
            note("refused", error=type(error).__name__)
            raise
    if os.environ.get("TEST_FAILS"):
        raise ValueError("it fails at its end")
    return "all sent"


@app.task(name="link")
def link(result: str) -> None:
    note("told", said=result)
