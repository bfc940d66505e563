"""Say how long runs and jobs take, together with their subtasks.

The JSON fields, the metrics and the rule for hanging runs go by the time until a run's verdict instead.
"""

from statistics import median

from jobguard.observe import JobHealth, JobOverview, Run


def seconds_taken(run: Run) -> float | None:
    """Return the time from a run's start until its task and its latest subtask had ended."""
    last = run.subtasks.last_ended_at if run.subtasks else None
    if run.duration_seconds is None or run.started_at is None or last is None:
        return run.duration_seconds
    return max(run.duration_seconds, (last - run.started_at).total_seconds())


def usual_seconds(job: JobOverview, health: JobHealth | None) -> float | None:
    """Return how long a job usually takes. Its last runs know their subtasks, but its summary does not."""
    whole = [run for run in job.runs if run.verdict == "ran" and not has_more_to_do(run)]
    if any(run.subtasks for run in whole) and (took := list(filter(None, map(seconds_taken, whole)))):
        return median(took)
    return health.usual_seconds if health else job.usual_seconds


def has_more_to_do(run: Run) -> bool:
    return bool(run.subtasks and run.subtasks.outstanding)
