"""Say to which queue a job's messages go."""

from dataclasses import replace

from celery import Celery

from jobguard.celery.ask_workers import TaskRoute, route_of
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.runs.records.run import Open


class Routes:
    """Caches the route of each job, for one thread."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._known: dict[str, tuple[ScheduledJob, TaskRoute]] = {}

    def of_job(self, job: ScheduledJob) -> TaskRoute:
        known = self._known.get(job.name)
        if known is None or known[0] is not job:
            known = self._known[job.name] = job, route_of(self._app, job.task, job.options)
        return known[1]

    def of_run(self, record: Open, job: ScheduledJob | None) -> TaskRoute:
        """Return where a run's message went. A router, a retry or a replacement may choose another queue."""
        route = self.of_job(job) if job else TaskRoute(record.task, None)
        is_elsewhere = record.queue not in ("", route.queue)
        return replace(route, queue=record.queue, key=record.queue) if is_elsewhere else route
