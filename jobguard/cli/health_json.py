"""List the fields of a job's health that `jobguard jobs NAME -o json` prints.

Scripts may rely on each of them, so a field is a promise once it is here. A new field of `JobHealth`, or of
its parts, stays internal until someone adds it.
"""

from typing import Any

import msgspec

from jobguard.observe.health.jobs.job_health import JobHealth

_JOB = (
    *("job", "state", "kind", "urgent", "why", "since", "run_id", "nominal_time", "lock_id", "host"),
    *("error", "detail", "by_hosts", "started_by", "printed", "subtasks", "repeat_warning", "dead_queue"),
    *("closed_at", "route", "disabled", "paused", "paused_by", "paused_why", "paused_until", "paused_since"),
    *("silenced_until", "silenced_by", "silenced_why", "last_run", "last_verdict", "last_succeeded"),
    *("running", "running_since", "behind", "late_seconds", "skipped", "failed_in_a_row", "ended"),
    *("succeeded_at", "usual_seconds", "usual_total_seconds", "due_next", "delay_seconds", "zone", "about"),
    *("episode", "setbacks", "must_alarm", "last_success_at"),
)
_EPISODE = (
    *("since", "failed", "runs", "is_routine", "fails_often", "error", "cause", "new_since", "of_subtasks"),
)
_SETBACK = ("what", "due", "at", "until", "runs", "is_more", "subtasks", "error", "repeated", "interrupted")


def health_json(job: JobHealth) -> dict[str, Any]:
    fields = _only(_JOB, job)
    fields["episode"] = job.episode and _only(_EPISODE, job.episode)
    fields["setbacks"] = [_only(_SETBACK, setback) for setback in job.setbacks]
    return fields


def _only(fields: tuple[str, ...], value: msgspec.Struct) -> dict[str, Any]:
    return {name: item for name, item in msgspec.to_builtins(value).items() if name in fields}
