"""Bugs that take fixes back, for the comparison with the ledger to find."""

from tests.simulation.days.regression import Regression
from tests.simulation.fleet.bugs import Bug
from tests.simulation.truth.judge import Untruth

_ACCOUNTS = "52692318 Keep one account for each run's subtasks, and never take silence for success"

_REGRESSIONS = [
    Regression(
        Bug(
            "gives_up_before_a_death_is_certain",
            "Patience ends just after a worker was killed. Subtasks that the broker delivers again are lost.",
            "",
            "jobguard.runs.subtasks.patience",
            "give_up_overdue",
            r"""
-    if not sight.missing.isdisjoint(tally.holders):
+    if False:
""",
        ),
        "killed-and-redelivered",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "alarms_again_for_what_has_expired",
            "A dead queue gets a worker, which discards the expired subtasks. That raises a second alarm.",
            "",
            "jobguard.runs.subtasks.problems",
            "with_kind_of_problem",
            r"""
-    return replace(run, is_loss=foremost(runs_of(was)).is_loss)
+    return run
""",
        ),
        "expiry-in-a-dead-queue",
        Untruth.SECOND_ALARM,
    ),
    Regression(
        Bug(
            "ignores_a_countdown",
            "A subtask that is not due yet is lost.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.patience",
            "deadlines",
            r"""
-            since = latest(tally.reported_at, series.due, tally.redelivered_by)
+            since = latest(tally.reported_at, tally.redelivered_by)
""",
        ),
        "countdown",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "ignores_the_delay_of_a_retry",
            "A subtask that waits for its retry is lost.",
            _ACCOUNTS,
            "jobguard.celery.worker.subtasks",
            "SubtaskReports.note_retry",
            r"""
-        self._retries.append(retry)
+        pass
""",
        ),
        "retry-with-countdown",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "ignores_progress",
            "A fan-out that takes longer than the timeout is lost, although its subtasks keep ending.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.transactions",
            "with_report",
            r"""
-    if has_sent or has_started or report.ended or report.retries or before.reported_at is None:
+    if before.reported_at is None:
""",
        ),
        "busy-for-longer-than-the-timeout",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "judges_a_share_while_sending",
            "The first subtask fails, and that is more than the tolerated share of one.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.counting",
            "_is_too_many",
            r"""
-        return not tally.sending and count > number * tally.sent / 100
+        return count > number * tally.sent / 100
""",
        ),
        "tolerated-share",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "takes_silence_for_success",
            "Subtasks in a queue without a worker are no problem.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.counting",
            "has_too_many_failed",
            r"""
-    return lacks_callback or _is_too_many(tally, tally.failed + tally.lost)
+    return lacks_callback or _is_too_many(tally, tally.failed)
""",
        ),
        "dead-queue",
        Untruth.NO_ALARM,
    ),
    Regression(
        Bug(
            "owes_no_callback",
            "The result backend loses a chord's counter. The callback is never sent, and all is well.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.counting",
            "concluded",
            r"""
-        unsent=sorted(filter(None, tally.chords.values())) if is_over and knows_all else [],
+        unsent=[],
""",
        ),
        "lost-chord-counter",
        Untruth.ALL_WELL,
    ),
    Regression(
        Bug(
            "tolerates_an_unpublished_callback",
            "Celery cannot publish a chord's callback, and that counts as one tolerated subtask.",
            "",
            "jobguard.celery.task.subtasks",
            "_expect_publication",
            r"""
-    _unpublished[request.id] = failure
+    pass
""",
        ),
        "unsendable-callback",
        Untruth.ALL_WELL,
    ),
    Regression(
        Bug(
            "owes_no_later_steps",
            "A step of a chain fails. The steps that it cancels do not count.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.counting",
            "added",
            r"""
-    cancelled = [task for failure in failures for task in failure.cancels]
+    cancelled = []
""",
        ),
        "failing-step",
        Untruth.NO_ALARM,
    ),
    Regression(
        Bug(
            "stops_counting_after_100_generations",
            "A job goes page by page, and a late page fails unnoticed.",
            _ACCOUNTS,
            "jobguard.celery.worker.subtasks",
            "SubtaskReports.note",
            r"""
         error = cut(ended.error, ERROR_TEXT_MAX)
+        if subtask.depth > 100:
+            ended, error = replace(ended, error=""), ""
""",
        ),
        "failure-on-a-late-page",
        Untruth.ALL_WELL,
    ),
    Regression(
        Bug(
            "lets_a_repeat_cure_what_it_skipped",
            "A repeat skips the task that would send the failed follow-up, and the job recovers.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.problems",
            "left_undone",
            r"""
-    return {task: count for task, count in run.tasks.items() if not is_done(task, count)}
+    return {}
""",
        ),
        "repeat-skips-the-follow-up",
        Untruth.FALSE_RECOVERY,
    ),
    Regression(
        Bug(
            "counts_a_run_twice",
            "Two overlapping runs fail in turn, and reach an alert_after of 3.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.problems",
            "with_worse_run",
            r"""
-    is_another = is_first and len(others) == len(runs_of(was))
+    is_another = run.nominal != was.nominal
""",
        ),
        "failures-of-overlapping-runs",
        Untruth.EARLY_ALARM,
    ),
    Regression(
        Bug(
            "lets_the_next_run_hide_a_failure",
            "The next run succeeds soon after a failure, and ends the problem at once.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.problems",
            "cured",
            r"""
-        can_cure = is_later and (is_repeat or tally.last_ended >= bad_run.stays_until)
+        can_cure = is_later
""",
        ),
        "failure-and-later-runs",
        Untruth.FALSE_RECOVERY,
    ),
    Regression(
        Bug(
            "blames_a_worker_without_jobguard",
            "A worker without jobguard does the subtasks, and a person is woken.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.patience",
            "_after_patience",
            r"""
-    if _has_other_workers(series, sight.lookout.present):
-        return _unreported(series, bits, f"a worker that cannot report may be consuming {queue}")
+    if _has_other_workers(series, sight.lookout.present):
+        return _lost(series, bits, "it has not reported")
""",
        ),
        "worker-without-jobguard",
        Untruth.FALSE_ALARM,
    ),
    Regression(
        Bug(
            "waits_for_what_died_with_its_worker",
            "A worker is killed. Its running subtasks are not lost until the timeout has passed, too.",
            _ACCOUNTS,
            "jobguard.runs.subtasks.patience",
            "_without_worker",
            r"""
-    return _lost_on(holding, name, series, why, Cause.VANISHED)
+    return series
""",
        ),
        "killed-worker",
        Untruth.NO_ALARM,
    ),
    Regression(
        Bug(
            "lets_an_empty_run_cure",
            "The next run sends nothing, and the job recovers.",
            _ACCOUNTS,
            "jobguard.observe.health.jobs.ended_run_problems",
            "problems_of_ended_runs",
            r"""
-    if facts.failing:
+    if facts.failing and not (last and last.nominal > facts.failing.nominal):
""",
        ),
        "failure-and-empty-runs",
        Untruth.FALSE_RECOVERY,
    ),
    Regression(
        Bug(
            "loses_a_workflow_that_was_stopped",
            "A step ends the workflow on purpose, and the run is lost.",
            _ACCOUNTS,
            "jobguard.runs.recovery",
            "_by_subtasks",
            r"""
+    if is_cut_short:
+        return End(Verdict.LOST, "its workflow has not ended")
     if tally.unreported or tally.cut:
""",
        ),
        "workflow-stopped-on-purpose",
        Untruth.FALSE_ALARM,
    ),
]
BUGS = {each.bug.name: each for each in _REGRESSIONS}
