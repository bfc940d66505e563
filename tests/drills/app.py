"""The Celery app of the drills: two jobs that write a ledger. jobguard has its default settings."""

import json
import os
import time
from dataclasses import asdict
from pathlib import Path

from celery import Celery

import jobguard
from tests.drills.record import BY_HAND, JOBS, PERIOD_S, Entry, Switch

FOLDER = Path(os.environ["DRILL_FOLDER"])

app = Celery("drills", broker=os.environ["DRILL_BROKER"])
app.conf.jobguard_enabled = True
if not (FOLDER / Switch.EMPTY_SCHEDULE).exists():
    app.conf.beat_schedule = {job: {"task": "work", "schedule": PERIOD_S} for job in JOBS}


@app.task(name="work")
def work(argument: str = "") -> None:
    _note("starts", argument)
    while (FOLDER / Switch.TASKS_HANG).exists():
        time.sleep(0.5)
    if (FOLDER / Switch.ONE_JOB_FAILS).exists() and jobguard.current().job == JOBS[0]:
        raise ConnectionError("the bank does not answer")
    _note("successes", argument)


def _note(page: str, argument: str) -> None:
    try:
        run = jobguard.current()
        job, planned = run.job, run.nominal_time.timestamp()
    except jobguard.NotGuarded:
        job, planned = BY_HAND, time.time()
    entry = Entry(job, planned, time.time(), argument, build=str(Path(jobguard.__file__).parents[1]))
    with (FOLDER / page).open("a") as ledger:
        ledger.write(json.dumps(asdict(entry)) + "\n")
