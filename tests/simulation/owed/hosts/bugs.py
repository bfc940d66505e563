"""Faults, and the scenes that show them. The judge must find all, so its excuses cannot grow unnoticed."""

from typing import Any

from tests.simulation.days.regression import Regression
from tests.simulation.fleet.bugs import Bug
from tests.simulation.owed.hosts.script import Script


def _scene(*steps: tuple[int, str, int], **options: Any) -> Script:
    return Script(steps, **options)


SCENES = {
    "interval_gets_a_start": _scene((619, "edit", 3), trigger="interval"),
    "dropped_reminder": _scene((850, "deploy", 40), reminder=865, trigger="interval"),
    "reminder_added_again": _scene((850, "deploy", 40), (1450, "deploy", 2), reminder=865, adds_again=True),
    "deploy": _scene((611, "deploy", 40), resumable=True),
    "repeat_during_a_deploy": _scene((611, "deploy", 40), (630, "repeat", 0), resumable=True),
    "due_just_after_a_restore": _scene((611, "restore", 580)),
    "missed_before_a_pause": _scene((580, "deploy", 40), (627, "pause", 60)),
    "kill": _scene((611, "kill", 30), resumable=True, hosts=1),
    "edit": _scene((850, "edit", 3)),
    "old_times_fire_last": _scene((580, "edit", 200)),
    "hang": _scene((601, "hang", 16)),
    "kill_in_a_hang": _scene((603, "hang", 20), (619, "kill", 2), hosts=2),
    "no_standby": _scene((611, "kill", 2), stand_by=False),
    "pasted_advice": _scene((611, "kill", 2), (700, "paste", 0), hosts=1),
    "long_repeat": _scene((611, "kill", 2), (850, "paste", 0), hosts=1, is_rare=True),
    "restored_open_run": _scene((611, "restore", 150), resumable=True),
    "call_after_a_restore": _scene((580, "restore", 200), (850, "late_call", 0), starter="cron"),
    "stopped_repeat": _scene((580, "fail", 1), (660, "stopped_repeat", 0), resumable=True),
    "stopped_again": _scene((580, "fail", 1), (660, "stopped_repeat", 0), starter="cron", resumable=True),
    "repeat_of_an_earlier_run": _scene((580, "fail", 1), (660, "repeat", 1)),
    "failure": _scene((580, "fail", 1)),
    "missed_in_a_restart": _scene((580, "restart", 40), (850, "paste", 0), is_rare=True),
    "late_within_its_grace": _scene((580, "restart", 40), (850, "paste", 0), is_rare=True, grace=None),
    "passed_over": _scene((580, "restart", 40), (1180, "restart", 40), grace=None),
    "restart_in_a_pause": _scene((611, "pause", 400), (619, "restart", 2), resumable=True),
    "restarts": _scene((611, "restart", 2), (1211, "restart", 2)),
    "restart_of_a_rare_job": _scene((611, "restart", 2), is_rare=True),
    "restart_during_two_runs": _scene(
        (603, "hang", 12),
        (1180, "stopped_repeat", 0),
        (1219, "restart", 2),
        stand_by=False,
        hosts=3,
        trigger="interval",
        reminder=604,
    ),
    "new_time_in_its_deploy": _scene((1180, "roll", 200), (1203, "edit", 200)),
    "stop_after_a_hang": _scene((603, "hang", 20), (619, "kill", 2), (627, "stopped_repeat", 0)),
}

_RUNS = "runs.host_runs"
_SPEAKS = "runs.periods speaks_for_job"
# Each row has a scene, the rule that breaks, a function, its right text, and the wrong one.
_ROWS = [
    ("dropped_reminder", "one_off", "apscheduler.executor OnceExecutor._run", "or due.outlives_process", ""),
    (
        "deploy",
        "work_is_done",
        f"{_RUNS}.situation Situation.is_wanted",
        "if run is None or run.work",
        "if True or run.work",
    ),
    ("kill", "quiet", "observe.health.jobs.open_run_problems _is_left", "(has_just_stopped or", "(False or"),
    ("edit", "quiet", "apscheduler.attendance Attendance.look", "if stored is None or", "if True or"),
    ("hang", "alone", "hosts.start Turn._keep_claim", "if situation.lapsed == me.nonce:", "if False:"),
    ("no_standby", "once", "apscheduler.executor OnceExecutor.__init__", "asbool(stand_by)", "True"),
    (
        "pasted_advice",
        "advice",
        f"{_RUNS}.by_operator offer_repeat",
        "run or situation.done",
        "situation.done",
    ),
    (
        "restored_open_run",
        "once",
        f"{_RUNS}.situation Situation.is_from_backup",
        'record.cluster not in ("", self.cluster)',
        "False",
    ),
    (
        "call_after_a_restore",
        "once",
        f"{_RUNS}.steps _if_too_late_or_paused",
        "situation.may_have_run(me.nominal)",
        "False",
    ),
    ("stopped_repeat", "reported", _SPEAKS, "before is not Work.OWED", "True"),
    (
        "stopped_again",
        "reported",
        f"{_RUNS}.by_operator release",
        "not _keeps_verdict(situation, run)",
        "True",
    ),
    ("repeat_of_an_earlier_run", "reported", _SPEAKS, "work > before", "True"),
    (
        "failure",
        "true_ran",
        f"{_RUNS}.endings end",
        "Verdict.FAILED if error else",
        "Verdict.RAN if error else",
    ),
    ("passed_over", "has_verdict", "apscheduler.missed_runs _between", "times.append(following)", "pass"),
    (
        "late_within_its_grace",
        "advice",
        f"{_RUNS}.by_operator offer_repeat",
        "if situation.is_overdue(nominal, at):",
        "if False:",
    ),
    (
        "restarts",
        "calm_deploys",
        "apscheduler.executor OnceExecutor._note_shutdown",
        "due.note_shutdown(deadline)",
        "pass",
    ),
    (
        "restart_of_a_rare_job",
        "alarm_comes",
        "observe.health.jobs.open_run_problems _left_run",
        "and newer_run_follows(job, facts, undone_since, now)",
        "or True",
    ),
    ("long_repeat", "one_alarm", "alarms.rules _stands_for", "alarm.kind == Kind.ABANDONED and", "False and"),
]
BUGS = {
    scene: Regression(Bug(scene, "", "", *f"jobguard.{place}".split(), f"-{right}\n+{wrong}"), scene, rule)
    for scene, rule, place, right, wrong in _ROWS
}
