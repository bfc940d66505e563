"""Build the record of a run that an operator starts."""

from datetime import datetime, timedelta

from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import DAY
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule


def started_by_hand(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    """Return the record of a run that an operator starts by hand, with the policies of its job."""
    # The field `planner` stays empty, which tells the leading beat that no beat has published the run yet.
    policy = schedule.policy
    overlap, on_lost, seconds = policy.get("overlap"), policy.get("on_lost"), policy.get("start_deadline")
    timing = timing_of(schedule.options)
    return Open(
        n=1,
        r=0,
        job=schedule.job,
        nominal=nominal,
        task=schedule.task,
        trigger="manual",
        overlap={"queue-one": "wait", "allow": "allow"}.get(str(overlap), "skip"),
        reruns=on_lost["rerun"] if isinstance(on_lost, dict) else 0,
        deadline=now + (timedelta(seconds=seconds) if seconds else DAY) + timing.delay(nominal),
        cluster=cluster_name(cluster_id),
        eta=timing.start(nominal),
        requested_at=now,
    )
