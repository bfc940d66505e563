"""Bugs that take fixes back, for the comparison with plain Celery to find."""

from tests.simulation.days.differences import Worse
from tests.simulation.days.regression import Regression
from tests.simulation.fleet.bugs import Bug

_REGRESSIONS = [
    Regression(
        Bug(
            "loses_the_period_of_a_moved_crontab",
            "A deploy moves a nightly job to a time that has just passed. That night has no run.",
            "c3f580b2 Catch up when a moved crontab would lose its period",
            "jobguard.jobs.times",
            "owed_run",
            r"""
-    passed = latest(new, now)
+    passed = None
""",
        ),
        "moved-crontab",
        Worse.NOT_DONE,
    ),
    Regression(
        Bug(
            "stops_a_body_that_no_rerun_replaces",
            "The store restarts. A healthy task is stopped, although nothing else would start in its place.",
            "e0db18ca Stop a body only to make room for another start",
            "jobguard.celery.task.claiming",
            "_may_spare",
            r"""
-    return delivery.header.asks and not must_stop and (lease.lock_lease != 0 or not _has_option(delivery))
+    return False
""",
        ),
        "store-restart",
        Worse.STOPPED,
    ),
    Regression(
        Bug(
            "stops_a_body_that_no_beat_would_replace",
            "The store restarts. A task with acks_late is stopped, although no beat could start a rerun.",
            "",
            "jobguard.celery.beat.recover.promises",
            "Promises.renew",
            r"""
-            self._pings.ask(self._keep_promising)
+            pass
""",
        ),
        "store-restart-acks-late",
        Worse.STOPPED,
    ),
    Regression(
        Bug(
            "sends_prerun_for_what_it_drops",
            "A message that is dropped reaches task_prerun, so the application shows its task as started.",
            "868d62f6 Drop messages cheaply and unseen, and refuse eventlet",
            "jobguard.celery.task.held_hooks",
            "_held_prerun",
            r"""
-    if _is_unclaimed(task.request):
+    if False:
""",
        ),
        "database-restart",
        Worse.PRERUN,
    ),
    Regression(
        Bug(
            "resends_what_only_waits",
            "A message waits behind other work, and the beat sends copies of it.",
            "9baaea4c Send a message again only if it is lost, on any broker",
            "jobguard.runs.whereabouts",
            "whereabouts",
            r"""
-        return Workers.QUEUED if look.length or look.sees_all else Workers.NONE
+        return Workers.GUARDED
""",
        ),
        "busy-queue",
        Worse.MESSAGES,
    ),
    Regression(
        Bug(
            "leaves_runs_with_a_stopping_worker",
            "A worker that shuts down holds prefetched runs until they are late, while another one is idle.",
            "9baaea4c Send a message again only if it is lost, on any broker",
            "jobguard.celery.worker.boot",
            "KeepLease.stop",
            r"""
-        if not (room and room.has_messages) and not (unstarted and worker_state.active_requests):
+        if True:
""",
        ),
        "deploy-threads",
        Worse.NOT_DONE,
    ),
    Regression(
        Bug(
            "lets_a_stranded_retry_stop_its_job",
            "Without remote control, a retry that the broker has lost keeps all later runs from starting.",
            "9baaea4c Send a message again only if it is lost, on any broker",
            "jobguard.runs.recovery",
            "_after_search",
            r"""
-        return GiveWay()
+        return DoNothing(facts.now + _LOOK_AGAIN)
""",
        ),
        "broker-restart-no-control",
        Worse.NOT_DONE,
    ),
    Regression(
        Bug(
            "alarms_while_a_run_may_wait",
            "Workers start from zero, and an alarm comes long before the message expires.",
            "1fe29fa0 Let a run wait for as long as its job allows before an alarm",
            "jobguard.observe.health.jobs.open_run_problems",
            "is_overdue",
            r"""
-    if late.kind is not Kind.NOT_STARTED:
+    if True:
""",
        ),
        "cold-start",
        Worse.ALARM,
    ),
]
BUGS = {each.bug.name: each for each in _REGRESSIONS}
