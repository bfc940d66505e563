"""The drills' app with more jobs, in two versions.

Compared with blue, green adds a job, removes one, changes the times of a third and the argument of a fourth.
"""

import os
import time

from tests.drills.app import app
from tests.drills.day.judge import PATIENT_JOB
from tests.drills.record import LONG

_CODE = os.environ.get("DRILL_CODE", "blue")

app.conf.beat_schedule |= {
    f"only-{_CODE}": {"task": "work", "schedule": 30, "args": ["only"]},
    "sync": {"task": "work", "schedule": 60 if _CODE == "blue" else 45, "args": ["sync"]},
    # Beats report a difference after ten runs, and those must fit into the rest after an act.
    "feed": {"task": "work", "schedule": 10, "args": [_CODE]},
    # A worker that shuts down waits for this job, so it must end.
    LONG: {"task": "export", "schedule": 120, "args": [30]},
}
app.conf.jobguard_jobs |= {PATIENT_JOB: {"start_deadline": "1h", "overlap": "allow", "catch_up": {"all": 50}}}


@app.task(name="busy")
def busy(until: float) -> None:
    time.sleep(max(until - time.time(), 0))
