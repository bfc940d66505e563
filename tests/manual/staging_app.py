"""One shop's code in production and in staging. Its task fences, and writes each run to the journal."""

import json
import os

from celery import Celery
from sqlalchemy import NullPool, create_engine

import jobguard
from jobguard.fencing.sqlalchemy import fence

SITE = os.environ["TEST_SITE"]
JOBS = ("sync", "report", "charge") if SITE == "production" else ("sync", "report")

app = Celery("shop", broker=os.environ["TEST_BROKER"])
app.conf.update(
    beat_schedule={job: {"task": "work", "schedule": 2.0, "args": [SITE]} for job in JOBS},
    jobguard_enabled=True,
    jobguard_endpoints=[os.environ["TEST_STORE"]],
    jobguard_namespace=os.environ["TEST_NAMESPACE"],
    jobguard_schedule_version=7 if SITE == "production" else 3,
    jobguard_jobs={"*": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}},
)
engine = create_engine(os.environ["TEST_DATABASE"], poolclass=NullPool)


@app.task(name="work")
def work(account: str) -> None:
    run = jobguard.current()
    line = {"job": run.job, "due": run.nominal_time.timestamp(), "account": account, "has_fenced": False}
    try:
        with engine.begin() as transaction:
            fence(transaction, run.job, run)
        line["has_fenced"] = True
    finally:
        with open(os.environ["TEST_JOURNAL"], "a") as journal:
            print(json.dumps(line), file=journal)
