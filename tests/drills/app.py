"""The Celery app of the drills: two jobs that write a ledger. jobguard has its default settings."""

import json
import os
import time
from pathlib import Path

from celery import Celery

import jobguard
from tests.drills.record import JOBS, PERIOD_S, Switch

FOLDER = Path(os.environ["DRILL_FOLDER"])

app = Celery("drills", broker=os.environ["DRILL_BROKER"])
app.conf.jobguard_enabled = True
if not (FOLDER / Switch.EMPTY_SCHEDULE).exists():
    app.conf.beat_schedule = {job: {"task": "work", "schedule": PERIOD_S} for job in JOBS}


@app.task(name="work")
def work() -> None:
    _note("starts")
    while (FOLDER / Switch.TASKS_HANG).exists():
        time.sleep(0.5)
    if (FOLDER / Switch.ONE_JOB_FAILS).exists() and jobguard.current().job == JOBS[0]:
        raise ConnectionError("the bank does not answer")
    _note("successes")


def _note(page: str) -> None:
    run = jobguard.current()
    entry = {"job": run.job, "planned": run.nominal_time.timestamp(), "at": time.time()}
    with (FOLDER / page).open("a") as ledger:
        ledger.write(json.dumps(entry) + "\n")
