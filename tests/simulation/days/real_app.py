"""The project of a day, for real beats and workers. Its notes are lines in a file, with calendar times."""

import json
import os
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from celery import Celery, signals

import jobguard
from tests.simulation.days.application import Application, LogReader
from tests.simulation.days.scenes import SCENES
from tests.simulation.days.seen import Note


def _keep(note: Note) -> None:
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(json.dumps(asdict(note)) + "\n")


project, name = SCENES[os.environ["TEST_SCENE"]].project, os.environ["TEST_NAMESPACE"]
application = Application(project, 0.0, _keep, lambda: os.environ["TEST_NAME"])
app = Celery("day", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
app.conf.update(
    application.settings(project.jobs),
    broker_connection_retry_on_startup=True,
    task_default_queue=name,
    control_exchange=name,
    jobguard_namespace=name,
    jobguard_endpoints=[os.environ["TEST_STORE"]],
)
application.add_to(app)
if os.environ["TEST_GUARDED"]:
    jobguard.install(app)
    app.conf.beat_scheduler = "jobguard"
elif origin := os.environ.get("TEST_ORIGIN"):
    # So Celery's beat has its intervals at the same times as jobguard's.
    for entry in app.conf.beat_schedule.values():
        entry["last_run_at"] = datetime.fromtimestamp(float(origin), UTC)


@signals.after_setup_logger.connect
def read_the_log(logger: Any, **_: Any) -> None:
    logger.addHandler(LogReader(application))
