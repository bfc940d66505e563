"""Billing, invoices and a report, which follow each other. The first call of billing fails if told so.

With TEST_WAITING, so many more jobs wait for one that does not exist, and `tick` is due each second.
"""

import json
import os
import time
from pathlib import Path

from celery import Celery

import jobguard

PERIOD_S = int(os.environ["TEST_PERIOD"])
JOURNAL = Path(os.environ["TEST_JOURNAL"])
AFTER = {"billing": [], "invoices": ["billing"], "report": ["invoices"]}
AFTER |= {f"waits {number}": ["stuck"] for number in range(int(os.environ.get("TEST_WAITING", "0")))}

app = Celery("nights", broker=os.environ["TEST_BROKER"])
app.conf.update(
    broker_connection_retry_on_startup=True,
    result_expires=None,
    beat_schedule={job: {"task": "work", "schedule": PERIOD_S} for job in AFTER},
    jobguard_enabled=True,
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_namespace=os.environ["TEST_NAMESPACE"],
    jobguard_jobs={job: {"after": after} for job, after in AFTER.items() if after},
)
if "TEST_WAITING" in os.environ:
    app.conf.beat_schedule["tick"] = {"task": "work", "schedule": 1}
    app.conf.beat_schedule["stuck"] = {"task": "fail", "schedule": PERIOD_S}


@app.task(name="work")
def work() -> None:
    run = jobguard.current()
    fails = run.job == "billing" and "TEST_FAILS" in os.environ and not JOURNAL.read_text()
    line = {"job": run.job, "due": int(run.nominal_time.timestamp()), "at": time.time(), "fails": fails}
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps(line) + "\n")
    if fails:
        raise ConnectionError("the bank does not answer")


@app.task(name="fail")
def fail() -> None:
    raise ConnectionError("the bank does not answer")
