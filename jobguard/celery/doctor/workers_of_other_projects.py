"""Examine which workers consume our queues, including workers of other projects on the same broker.

Celery's remote control reaches them, too. They need no guard, but must not take messages from our queues.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from celery import Celery
from celery.backends.base import DisabledBackend

from jobguard.celery.ask_workers import WorkerNode, route_of, task_names
from jobguard.celery.beat.entries import Job
from jobguard.doctor import Finding, failed, named, warned
from jobguard.runs.records.schedule import CLEAN_UP


def strangers(app: Celery, tasks_by_worker: Mapping[str, Iterable[str]], planned: Iterable[Job]) -> set[str]:
    """Return the names of the workers that know no task of this app or its schedule."""
    ours = {job.task for job in planned} | set(app.tasks)
    ours = {name for name in ours if not name.startswith("celery.")}
    return {node for node, told in tasks_by_worker.items() if ours and not task_names(told) & ours}


def unconsumed_queues(app: Celery, queues: Mapping[str, str | None], consumed: set[str]) -> Iterator[Finding]:
    """`queues` has the queue of each job. Celery adds its clean-up job even where it has nothing to do."""
    for queue in sorted({each for each in queues.values() if each} - consumed):
        jobs = [name for name, each in queues.items() if each == queue]
        text = f"no worker that answers consumes queue {queue}, which gets the runs of {named(jobs)}"
        if jobs != [CLEAN_UP]:
            yield failed("queues", text, f"start a worker with -Q {queue}")
        elif not app.backend.supports_autoexpire and not isinstance(app.backend, DisabledBackend):
            yield warned("queues", f"{text}, so old results stay", f"start a worker with -Q {queue}")


def unserved_queues(
    app: Celery, nodes: Collection[WorkerNode], planned: Collection[Job]
) -> Iterator[Finding]:
    """Report queues that Celery refuses or no worker consumes, and workers that drop our messages."""
    routes = {job.name: route_of(app, job.task, job.options) for job in planned}
    for why in sorted({route.refused for route in routes.values() if route.refused}):
        jobs = named(name for name, route in routes.items() if route.refused == why)
        fix = "add the queue to task_queues, or correct its name"
        yield failed("queues", f"no beat can send {jobs}: {why}", fix)
    if not nodes:
        return
    consumed = {queue for node in nodes for queue in node.queues}
    yield from unconsumed_queues(app, {name: route.queue for name, route in routes.items()}, consumed)
    for route in sorted(set(routes.values()), key=str):
        throwing = {node.name for node in nodes if node.throws_away(route)}
        if throwing and not route.task.startswith("celery."):
            yield failed(
                "queues",
                f"task {route.task} is unknown to {named(throwing)}, which takes messages from queue "
                f"{route.queue} and discards them",
                "deploy the task there, or give each project queues of its own",
            )
