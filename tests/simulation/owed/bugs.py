"""Faults that jobguard has had, or could have. The judge must find each, so its excuses cannot grow."""

from tests.simulation.days.regression import Regression
from tests.simulation.fleet.bugs import Bug


def _bug(scene: str, rule: str, place: str, right: str, wrong: str) -> tuple[str, Regression]:
    module, function = place.split()
    return scene, Regression(
        Bug(scene, "", "", f"jobguard.{module}", function, f"-{right}\n+{wrong}"), scene, rule
    )


_SPEAKS, _ADMIT = "runs.periods speaks_for_job", "runs.backlog Backlog.admit"
_BEHIND = "runs.backlog Backlog._behind"
BUGS = dict(
    [
        _bug("stopped_repeat", "status_fails", _SPEAKS, "before is not Work.OWED", "True"),
        _bug("repeat_of_an_earlier_day", "true_recovery", _SPEAKS, "work > before", "True"),
        _bug("repeat_after_a_failed_trigger", "quiet_if_done", _SPEAKS, "present or last.", "last."),
        _bug(
            "backfill_with_queue_one",
            "due_work_starts",
            _ADMIT,
            "run if ahead.has_place_for_queue_one()",
            "run if False",
        ),
        _bug("backlog_on_a_busy_queue", "in_order", _BEHIND, "if not ahead.is_backlog or", "if True or"),
        _bug(
            "backfill_with_locks",
            "asked_work_starts",
            "runs.periods is_other_work",
            "has_repeat and",
            "False and",
        ),
        _bug("moved_without_a_beat", "not_all_well", "operate.moved_times missed", "if not due:", "if True:"),
        _bug(
            "retry_of_a_renamed_task",
            "due_work_starts",
            "runs.recovery _for_message",
            "facts.is_task_gone",
            "False",
        ),
        _bug(
            "repeat_after_a_failed_catch_up",
            "status_fails",
            "runs.periods present_after",
            "(RunKind.TRIGGERED, RunKind.REPEAT)",
            "(RunKind.TRIGGERED, RunKind.REPEAT, RunKind.CATCH_UP)",
        ),
        _bug(
            "repeat_that_waits_with_queue_one",
            "due_work_starts",
            "runs.backlog _Ahead.__init__",
            "is not RunKind.REPEAT",
            "is not None",
        ),
        _bug(
            "killed_subtask",
            "status_fails",
            "runs.subtasks.patience give_up_overdue",
            "sorted(sight.dead & tally.holders.keys())",
            "()",
        ),
    ]
)
