"""Answer monitoring systems: the probes `/livez` and `/readyz`, and `/metrics` for Prometheus.

Everyone may ask the probes, so their answers say nothing else. Liveness does not depend on the store, because
restarting this process would not fix the store.

Invariant: `/metrics` gives no stale numbers. If the store confirms no read, the answer is an error. Then the
series end, and an alert on their absence fires.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from importlib.metadata import version

from flask import Blueprint, Response
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.errors import JobguardError
from jobguard.observe.problems import Kind
from jobguard.runs.records.waiting_calls import CallBacklog
from jobguard_webui.reading import first_page, store

bp = Blueprint("monitoring", __name__)

PLAIN = {"Content-Type": "text/plain; charset=utf-8"}
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Sample = tuple[Mapping[str, str], float]

_ESCAPED = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


@bp.get("/livez")
def livez() -> ResponseReturnValue:
    """Check that this process is alive."""
    return "ok\n", PLAIN


@bp.get("/readyz")
def readyz() -> ResponseReturnValue:
    """Check that the store confirms a read."""
    try:
        with store().with_leader() as client:
            observe.confirm(client)
    except JobguardError:
        return "the store does not answer, or cannot confirm a read\n", 503, PLAIN
    return "ok\n", PLAIN


@bp.get("/metrics")
def metrics() -> Response:
    """Return the state of all jobs, in Prometheus's text format."""
    with store().with_leader() as client:
        backlogs = observe.waiting_calls(client, arguments=False)
        lines = (*_lines(first_page(client)), *_waiting_calls(backlogs, datetime.now(UTC)))
        return Response("".join(lines), content_type=CONTENT_TYPE)


def _lines(view: observe.Overview) -> Iterator[str]:
    yield from _problems(view)
    yield from _states(view.health)
    yield from _times(view.health, datetime.now(UTC))
    yield from _past_runs(view.health)
    built = {"version": version("jobguard")}
    yield from _family("jobguard_build_info", "gauge", "The version of this server.", [(built, 1)])


def _problems(view: observe.Overview) -> Iterator[str]:
    beat_leads = all(concern.kind is not Kind.NO_LEADER for concern in view.attention)
    yield from _family(
        "jobguard_beat_has_leader", "gauge", "1 if a beat leads, or if none is needed.", [({}, beat_leads)]
    )
    counts = Counter((concern.kind, concern.is_trouble) for concern in view.attention)
    yield from _family(
        "jobguard_problems",
        "gauge",
        "How many problems of each kind jobguard status lists. Trouble makes it fail.",
        [({"kind": kind, "trouble": str(bad).lower()}, count) for (kind, bad), count in counts.items()],
    )


def _states(jobs: Sequence[observe.JobHealth]) -> Iterator[str]:
    yield from _family(
        "jobguard_jobs",
        "gauge",
        "How many jobs are in each state. A job is new, and not well, until a run has succeeded.",
        [({"state": state}, count) for state, count in Counter(job.state for job in jobs).items()],
    )
    # Retrying is routine, so it does not count as trouble.
    troubled = [job for job in jobs if job.troubled and job.kind is not Kind.RETRYING]
    yield from _family(
        "jobguard_schedule_trouble",
        "gauge",
        "1 for each job that needs attention. The state says why, as on the first page.",
        [({"schedule": job.job, "state": job.state}, 1) for job in troubled],
    )


def _times(jobs: Sequence[observe.JobHealth], now: datetime) -> Iterator[str]:
    yield from _by_job(
        "jobguard_schedule_last_success_timestamp_seconds",
        "When a run of the job last succeeded.",
        {job.job: job.succeeded_at.timestamp() for job in jobs if job.succeeded_at},
    )
    yield from _by_job(
        "jobguard_schedule_next_fire_timestamp_seconds",
        "When the job is due next. Missing while it is paused, and if only the beat knows its times.",
        {job.job: job.starts_next.timestamp() for job in jobs if job.starts_next},
    )
    yield from _by_job(
        "jobguard_schedule_paused", "1 if the job is paused.", {job.job: job.paused for job in jobs}
    )
    yield from _by_job(
        "jobguard_schedule_running_seconds",
        "How long the job's oldest running run has been running; 0 if none is.",
        {job.job: _seconds_since(job.running_since, now) for job in jobs},
    )
    yield from _by_job(
        "jobguard_fire_lag_seconds",
        "How late a run is that should have been planned, published or started by now; 0 if none is.",
        {job.job: job.late_seconds for job in jobs},
    )


def _past_runs(jobs: Sequence[observe.JobHealth]) -> Iterator[str]:
    took = [(job.job, job.usual_seconds) for job in jobs if job.usual_seconds is not None]
    yield from _family(
        "jobguard_run_duration_seconds",
        "summary",
        "How long the latest successful runs of the job took.",
        [({"schedule": job, "quantile": "0.5"}, seconds) for job, seconds in took],
    )
    yield from _by_job(
        "jobguard_run_last_duration_seconds",
        "How long the job's latest run took, whether or not it succeeded.",
        {job.job: job.last_seconds for job in jobs if job.last_seconds is not None},
    )
    yield from _by_job(
        "jobguard_run_total_duration_seconds",
        "How long the job's runs usually take, until their last subtask has ended.",
        {job.job: job.usual_total_seconds for job in jobs if job.usual_total_seconds is not None},
    )
    yield from _family(
        "jobguard_runs_total",
        "counter",
        "How many runs of the job have ended with each verdict.",
        [
            ({"schedule": job.job, "outcome": verdict}, count)
            for job in jobs
            for verdict, count in job.ended.items()
        ],
    )


def _waiting_calls(backlogs: Sequence[CallBacklog], now: datetime) -> Iterator[str]:
    calls = Counter[str]()
    seconds: dict[str, float] = {}
    for backlog in backlogs:
        calls[backlog.task] += backlog.calls
        seconds[backlog.task] = max(seconds.get(backlog.task, 0.0), _seconds_since(backlog.since, now))
    yield from _family(
        "jobguard_waiting_calls",
        "gauge",
        "How many calls wait in the workers for the task's limit.",
        [({"task": task}, count) for task, count in calls.items()],
    )
    yield from _family(
        "jobguard_waiting_calls_seconds",
        "gauge",
        "How long the next call of the task's slowest key has waited for its limit.",
        [({"task": task}, waited) for task, waited in seconds.items()],
    )


def _by_job(name: str, help: str, values: Mapping[str, float]) -> Iterator[str]:
    return _family(name, "gauge", help, (({"schedule": job}, value) for job, value in values.items()))


def _family(name: str, kind: str, help: str, samples: Iterable[Sample]) -> Iterator[str]:
    yield f"# HELP {name} {help}\n# TYPE {name} {kind}\n"
    for labels, value in samples:
        named = ",".join(f'{label}="{text.translate(_ESCAPED)}"' for label, text in labels.items())
        yield f"{name}{{{named}}} {float(value)!r}\n"


def _seconds_since(moment: datetime | None, now: datetime) -> float:
    return max((now - moment).total_seconds(), 0.0) if moment else 0.0
