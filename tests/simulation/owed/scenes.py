"""Short scripts, each of which shows a fault that jobguard had, or a planted one.

Add one before you fix a fault.
"""

from tests.simulation.owed.script import DAY, FIRST_DUE, script

# The second run of a daily job is due then. That of a frequent job is due at 240.
DUE = FIRST_DUE + DAY
FAILS = DUE - 2, "fail", 1

SCENES = {
    "stopped_repeat": script(FAILS, (DUE + 20, "repeat"), (DUE + 25, "stop"), every=DAY, work_s=13),
    "repeat_of_an_earlier_day": script(FAILS, (DUE + 20, "repeat", 1), every=DAY),
    "repeat_after_a_failed_trigger": script(
        (DUE - 2, "fail", 2), (DUE + 20, "trigger"), (DUE + 30, "repeat"), every=DAY
    ),
    "backfill_that_fails_at_first": script(
        (DUE - 2, "fail", 4), (DUE + 20, "backfill", 3), (DUE + 40, "backfill", 3), every=DAY
    ),
    "backfill_with_queue_one": script((235, "backfill", 3), work_s=43, policy={"overlap": "queue-one"}),
    "backfill_with_locks": script((135, "backfill", 3), work_s=13, shape="locked subtasks", workers=2),
    "backlog_on_a_busy_queue": script(
        (225, "slow", 150), (230, "repeat"), (370, "busy", 140), (470, "busy", 20)
    ),
    "backlog_under_a_new_beat": script((225, "backfill", 2), (265, "no_beat", 250), work_s=43),
    "repeat_whose_subtasks_fail_again": script((238, "fail", 2), (245, "paste"), shape="subtasks"),
    "advice_while_a_repeat_has_subtasks": script(
        (238, "fail", 1), (255, "paste"), (260, "paste"), shape="subtasks", work_s=13
    ),
    "run_time_schedule_moved_back": script((DUE - 30, "move", -60), every=DAY, source="run time"),
    "moved_without_a_beat": script((135, "no_beat", 380), (145, "move", 60)),
    "moved_at_run_time_without_a_beat": script((135, "no_beat", 380), (505, "move", 60), source="run time"),
    "schedule_with_a_database": script(
        (135, "no_work", 120), (375, "no_work", 300), (385, "no_beat", 350), source="class"
    ),
    "retry_of_a_renamed_task": script((238, "fail", 1), (245, "rename_task"), shape="retries"),
    "renamed_without_a_beat": script((DUE - 30, "no_beat", 150), (DUE - 20, "rename_job"), every=DAY),
    "renamed_during_a_run": script((238, "slow", 150), (250, "rename_job")),
    "report_before_the_last_subtask": script(
        (238, "fail", 1), (250, "no_beat", 3), shape="subtasks", work_s=100
    ),
    "repeat_in_a_hold": script(
        (DUE + 10, "hold", 140), (DUE + 15, "repeat"), every=DAY, policy={"start_deadline": 100}
    ),
    "expiry_behind_a_repeat": script((225, "slow", 100), (230, "repeat"), expires=50),
    "repeat_after_a_failed_catch_up": script(
        (DUE - 30, "no_beat", 150), FAILS, (DUE + 170, "repeat", 1), every=DAY
    ),
    "repeat_that_waits_with_queue_one": script(
        (238, "slow", 150), (250, "repeat", 1), policy={"overlap": "queue-one"}
    ),
    "killed_subtask": script((DUE + 10, "kill", 5), every=DAY, shape="subtasks", work_s=43),
}
