"""Short scripts, and planted bugs that the judge must find in them."""

from tests.simulation.days.regression import Regression
from tests.simulation.fleet.bugs import Bug
from tests.simulation.owed.nights.script import Script, Step

_FAILS = Step(0, -2, "fail", "billing", 1)

SCENES = {
    "repaired_night": Script((_FAILS, Step(0, 90, "paste")), shape="diamond", nights=1),
    "failed_night": Script((_FAILS,)),
    "paused_leader": Script((Step(1, -10, "pause", "billing", 20),)),
    "slow_subtask": Script(with_subtasks="billing", nights=1),
    "behind_a_triggered_run": Script(
        (Step(0, 1, "slow", "report", 150), Step(0, 2, "trigger", "report")), nights=1
    ),
    "lost_week": Script((_FAILS,), nights=9),
}


def _bug(name: str, scene: str, rule: str, place: str, right: str, wrong: str) -> tuple[str, Regression]:
    module, function = place.split()
    return name, Regression(
        Bug(name, "", "", f"jobguard.{module}", function, f"-{right}\n+{wrong}"), scene, rule
    )


BUGS = dict(
    [
        _bug(
            "any_verdict",
            "failed_night",
            "in_order",
            "runs.after _has_worked",
            "is Verdict.RAN",
            "is not None",
        ),
        _bug(
            "no_wait_for_subtasks",
            "slow_subtask",
            "in_order",
            "celery.task.subtasks as_parent",
            '("wait", FOR_FOLLOWERS)',
            '("wait",)',
        ),
        _bug(
            "silent_wait",
            "paused_leader",
            "not_forgotten",
            "observe.health.jobs.waits _problem",
            "Kind.HELD_BACK if has_lasted",
            "Kind.HELD_BACK if False",
        ),
        _bug(
            "second_alarm",
            "failed_night",
            "one_alarm",
            "alarms.rules _excuse_among",
            "if is_told",
            "if False",
        ),
    ]
)
