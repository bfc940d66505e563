"""Say how long runs and jobs take, together with their subtasks."""

from jobguard.observe import JobHealth, JobOverview, Run


def seconds_taken(run: Run) -> float | None:
    return run.total_seconds


def usual_seconds(job: JobOverview, health: JobHealth | None) -> float | None:
    return health.usual_total_seconds if health else job.usual_seconds


def has_more_to_do(run: Run) -> bool:
    return bool(run.subtasks and run.subtasks.outstanding)
