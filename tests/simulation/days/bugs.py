"""Bugs that take fixes back, for the comparison with plain Celery to find."""

from dataclasses import dataclass

from tests.simulation.days.differences import Worse
from tests.simulation.fleet.bugs import Bug


@dataclass(frozen=True, slots=True)
class Regression:
    bug: Bug
    scene: str  # that shows it
    worse: Worse


_REGRESSIONS = [
    Regression(
        Bug(
            "loses_the_period_of_a_moved_crontab",
            "A deploy moves a nightly job to a time that has just passed. That night has no run.",
            "c3f580b2 Catch up when a moved crontab would lose its period",
            "jobguard.jobs.moved_times",
            "owed_run",
            r"""
-    passed = latest(new, now)
+    passed = None
""",
        ),
        "moved-crontab",
        Worse.NOT_DONE,
    ),
]
BUGS = {each.bug.name: each for each in _REGRESSIONS}
