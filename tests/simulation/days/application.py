"""The project's own code. It is the same with jobguard and without, and notes all that it sees of Celery."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Celery, signals
from celery.exceptions import Retry
from celery.schedules import crontab

from jobguard.runs.records.header import HEADER, read_header
from tests.simulation.days.day import ADDED, DAILY, Job, Project
from tests.simulation.days.seen import ORDINARY, RETRY_S, How, Note, What


class DatabaseDown(Exception):
    pass


@dataclass(frozen=True)
class Application:
    project: Project
    origin: float  # when the day began, by the calendar
    keep: Callable[[Note], None]
    process: Callable[[], str]  # the name of the beat or worker that runs now
    has_database: Callable[[], bool] = lambda: True

    def note(self, what: What, **facts: Any) -> None:
        self.keep(Note(time.time() - self.origin, what, **{"process": self.process(), **facts}))

    def settings(self, jobs: tuple[Job, ...]) -> dict[str, Any]:
        project = self.project
        return {
            "beat_schedule": {job.name: self._entry(job) for job in jobs},
            "worker_prefetch_multiplier": project.prefetch,
            "worker_enable_remote_control": project.remote_control,
            "jobguard_all_workers_guarded": project.all_workers_guarded,
            "jobguard_jobs": {"*": dict(project.policy)},
            "jobguard_session_ttl": project.session_ttl,
        }

    def _entry(self, job: Job) -> dict[str, Any]:
        schedule: Any = crontab() if job.crontab else timedelta(seconds=job.every_s)
        if job.every_s == DAILY:
            due = datetime.fromtimestamp(self.origin + job.at, UTC)
            schedule = crontab(minute=due.minute, hour=due.hour)
        options = {"expires": job.expires} if job.expires else {}
        return {"task": job.name, "schedule": schedule, "args": [job.every_s], "options": options}

    def add_to(self, app: Celery) -> None:
        for job in (*self.project.jobs, ADDED):
            self._add_task(app, job)

        @app.task(name=ORDINARY, bind=True, shared=False)
        def ordinary(task: Any, number: int, work_s: float) -> None:
            self._body(task, lambda: time.sleep(work_s))

        for signal, receiver in (
            (signals.before_task_publish, self._on_publish),
            (signals.task_received, self._on_received),
            (signals.task_prerun, self._on_prerun),
        ):
            signal.connect(receiver, weak=False, dispatch_uid=__name__)

    def _add_task(self, app: Celery, job: Job) -> None:
        @app.task(name=job.name, bind=True, shared=False, acks_late=job.acks_late, max_retries=None)
        def run(task: Any, every_s: int) -> str:
            self._body(task, lambda: self._work(task, job))
            return "done"

    def _work(self, task: Any, job: Job) -> None:
        if job.tries_twice and not task.request.retries:
            raise task.retry(countdown=RETRY_S)
        if self.has_database():
            time.sleep(job.work_s)
            if self.has_database():
                return
        raise task.retry(countdown=RETRY_S) if job.retries else DatabaseDown

    def _body(self, task: Any, work: Callable[[], None]) -> None:
        self.note(What.STARTED, task_id=task.request.id)
        how = How.STOPPED
        try:
            work()
            how = How.RETURNED
        except Exception as error:
            how = How.RETRIED if isinstance(error, Retry) else How.FAILED
            raise
        finally:
            self.note(What.ENDED, task_id=task.request.id, text=how)

    # --- signals ---

    def _on_publish(self, body: Any, headers: dict[str, Any], **_: Any) -> None:
        """Note a message. jobguard's header only tells which of plain Celery's runs it is compared with."""
        header, expires = read_header(headers.get(HEADER)), headers["expires"]
        due = header.occurrence.nominal.timestamp() if header else time.time()
        self.note(
            What.PUBLISHED,
            task_id=headers["id"],
            job=headers["task"],
            number=body[0][0],
            due=due - self.origin,
            expires=expires and datetime.fromisoformat(expires).timestamp() - self.origin,
        )

    def _on_received(self, request: Any, **_: Any) -> None:
        self.note(What.RECEIVED, task_id=request.id)

    def _on_prerun(self, task_id: str, **_: Any) -> None:
        self.note(What.PRERUN, task_id=task_id)


class LogReader(logging.Handler):
    """Notes each ERROR line, and when a worker has connected to the broker."""

    def __init__(self, application: Application) -> None:
        super().__init__(logging.INFO)
        self._application = application

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            self._application.note(What.ERROR, text=f"{record.name}: {record.getMessage()}"[:300])
        elif str(record.msg).startswith("Connected to"):
            self._application.note(What.CONNECTED)
