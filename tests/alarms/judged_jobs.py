"""Judge a job from its verdicts, without a store."""

from datetime import timedelta
from typing import Any

from jobguard.jobs.policy import About
from jobguard.jobs.times import Every
from jobguard.observe.facts.workers import route
from jobguard.observe.health.jobs.job_health import JobFacts, JobHealth
from jobguard.observe.health.jobs.judge import judge
from jobguard.runs.records.schedule import Control, StoredSchedule
from jobguard.runs.summary.job_summary import JobSummary
from tests.runs.summary.verdicts import at


def facts(
    job: str, every: int, summary: JobSummary, minute: float, about: About | None = None, **more: Any
) -> JobFacts:
    times = Every(timedelta(minutes=every))
    schedule = StoredSchedule(
        job=job, task="t", text="", fingerprint=times.fingerprint, since=at(0), about=about or About()
    )
    nothing: dict[str, Any] = dict.fromkeys(("left_by_hosts", "failing", "unreported", "closed"))
    known = {
        "by_hosts": False,
        "started_by": "",
        "control": Control(),
        "runs": [],
        "late": [],
        "accounts": [],
    }
    return JobFacts(job, summary, next(times.after(at(minute))), schedule, **nothing | known | more)


def judged(known: JobFacts, minute: float) -> JobHealth:
    return judge(known, lambda task, queue: route(task, queue, []), at(minute))
