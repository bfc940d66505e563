"""An application that starts APScheduler in each of gunicorn's workers. Its job notes its begin and end."""

import os
import time
from pathlib import Path

from apscheduler.schedulers.background import BackgroundScheduler
from flask import Flask

import jobguard

NOTES = Path(os.environ["NOTES"])


def note(what: str) -> None:
    with NOTES.open("a") as notes:
        notes.write(f"{what} {os.getpid()}\n")


def report() -> None:
    """Hang in the first run after the test has asked for that, until the test kills this worker."""
    run = jobguard.current()
    note(f"begins {run.nominal_time.timestamp():.0f}")
    if NOTES.with_name("hang").exists():
        NOTES.with_name("hang").unlink()
        note(f"hangs {run.nominal_time.timestamp():.0f}")
        time.sleep(120)
    note(f"ends {run.nominal_time.timestamp():.0f}")


app = Flask(__name__)
scheduler = BackgroundScheduler()
scheduler.add_executor("jobguard")
# However slow the host is, no run is skipped or missed.
scheduler.add_job(report, "interval", seconds=1, max_instances=99, coalesce=False, misfire_grace_time=None)
scheduler.start()
note("starts 0")
