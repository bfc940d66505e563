"""A one-off job in a job store that outlives the servers. It has a namespace of its own."""

from datetime import datetime
from typing import Any

from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore

from jobguard.apscheduler import OnceExecutor
from jobguard.client import Client
from tests.simulation.fleet import store
from tests.simulation.owed.ledger import now, utc

REMINDER = "reminder"
# A stored job names its function, so the ledger cannot be an argument. Each history has its own process.
SENT_AT: list[float] = []
_ROWS: dict[str, dict[str, Any]] = {}


def remind() -> None:
    SENT_AT.append(now())


def reminders_client() -> Client:
    return Client([store.URL], namespace=REMINDER)


def serve_reminders(scheduler: Any) -> None:
    scheduler.add_jobstore(Table(), REMINDER)
    scheduler.add_executor(OnceExecutor(reminders_client(), ttl=15), REMINDER)


def add_reminder(scheduler: Any, at: int) -> None:
    scheduler.add_job(remind, "date", run_date=utc(at), id=REMINDER, jobstore=REMINDER, executor=REMINDER)


class Table(BaseJobStore):  # type: ignore[misc]
    """Keeps jobs' states for all servers, as a database does."""

    def lookup_job(self, job_id: str) -> Any:
        if job_id not in _ROWS:
            return None
        job = Job.__new__(Job)
        job.__setstate__(_ROWS[job_id])
        job._scheduler = self._scheduler
        job._jobstore_alias = self._alias
        return job

    def get_all_jobs(self) -> list[Any]:
        return [self.lookup_job(job_id) for job_id in _ROWS]

    def get_due_jobs(self, now: datetime) -> list[Any]:
        return [job for job in self.get_all_jobs() if job.next_run_time <= now]

    def get_next_run_time(self) -> datetime | None:
        return min((job.next_run_time for job in self.get_all_jobs()), default=None)

    def add_job(self, job: Any) -> None:
        _ROWS[job.id] = job.__getstate__()

    update_job = add_job

    def remove_job(self, job_id: str) -> None:
        _ROWS.pop(job_id, None)

    def remove_all_jobs(self) -> None:
        _ROWS.clear()
