"""The app of the beat tests: schedule and settings come from the environment; guarded if TEST_GUARD says so.

Its task writes down each run, and waits for a gate on its first run if there is one.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery
from celery.concurrency.asynpool import AsynPool
from kombu import Queue

import jobguard
from jobguard.celery.beat.loop import Loop
from jobguard.runs.recovery import ResendPace

app = Celery(os.environ.get("TEST_APP", "beats"), broker=os.environ["TEST_BROKER"])
app.conf.broker_connection_retry_on_startup = True
if os.environ["TEST_BROKER"].startswith("amqp"):
    app.conf.broker_transport_options = {"confirm_publish": True}
if transport := os.environ.get("TEST_TRANSPORT"):
    app.conf.broker_transport_options = json.loads(transport)
app.conf.worker_enable_remote_control = not os.environ.get("TEST_NO_CONTROL")
if limit := os.environ.get("TEST_QUEUE_LIMIT"):
    full = {"x-max-length": int(limit), "x-overflow": "reject-publish"}
    app.conf.task_queues = [Queue("celery", routing_key="celery", queue_arguments=full)]
if os.environ.get("TEST_QUORUM"):
    app.conf.task_default_queue_type = "quorum"
app.conf.worker_prefetch_multiplier = 1
app.conf.task_default_queue = os.environ.get("TEST_QUEUE", "celery")
if not os.environ.get("TEST_STOCK_BEAT"):
    app.conf.beat_scheduler = "jobguard"
if pauses := os.environ.get("TEST_AGAIN"):
    Loop.pace = ResendPace(again_s=tuple(json.loads(pauses)))
app.conf.jobguard_namespace = os.environ["TEST_NAMESPACE"]
app.conf.jobguard_endpoints = os.environ["TEST_STORE"].split(",")
app.conf.jobguard_session_ttl = float(os.environ.get("TEST_TTL", "10"))
app.conf.jobguard_timeout = float(os.environ.get("TEST_TIMEOUT", "5"))
app.conf.jobguard_jobs = json.loads(os.environ.get("TEST_JOBS", "{}"))
OPTIONS = json.loads(os.environ.get("TEST_OPTIONS", "{}"))
app.conf.beat_schedule = {
    name: {"task": "beats.work", "schedule": period, "options": OPTIONS}
    for name, period in json.loads(os.environ.get("TEST_SCHEDULE", '{"work": 1.0}')).items()
}
if os.environ.get("TEST_POOL_NEVER_LOOKS"):  # for dead processes, which it does every five seconds
    AsynPool.timers = {}
    AsynPool._event_process_exit = lambda pool, hub, process: pool._untrack_child_process(process, hub)
if os.environ.get("TEST_GUARD"):
    jobguard.install(app)


@app.task(name="beats.work", bind=True, rate_limit=os.environ.get("TEST_RATE"))
def work(self: Any) -> None:
    header = getattr(self.request, "jobguard", {"nominal": "", "n": 1})
    line = {
        "id": self.request.id,
        "worker": self.request.hostname,
        "nominal": header["nominal"],
        "n": header["n"],
        "expires": self.request.expires,
    }
    with Path(os.environ["TEST_JOURNAL"]).open("a") as journal:
        journal.write(json.dumps(line) + "\n")
    gate = os.environ.get("TEST_GATE")
    while gate and header["n"] == 1 and not Path(gate).exists():
        time.sleep(0.02)


@app.task(name="beats.wait")
def wait(gate: str) -> None:
    """Ordinary work, which keeps a pool process busy until the gate opens."""
    while not Path(gate).exists():
        time.sleep(0.02)
