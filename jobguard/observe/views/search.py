"""Find jobs by the name of their task, and runs by their Celery task id."""

import re

from jobguard.client import Client
from jobguard.observe.consistent_reads import last_written, read, read_parts, run_id, under
from jobguard.runs.keys import Keys, task_id
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule

ATTEMPTS_SEARCHED = 5000
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def jobs_with_task(client: Client, text: str, *, stale: bool = False) -> dict[str, str]:
    """Return the task or command of each job that has `text` in it, by job."""
    planned, once = read_parts(client, "schedules", "once", stale=stale).ranges
    jobs = readable((*once, *planned), StoredSchedule)
    return {each.job: each.task for each in jobs if text.casefold() in each.task.casefold()}


def run_with_task_id(client: Client, text: str, *, stale: bool = False) -> str | None:
    """Return the id of the run with this task id, if it is open or among the latest attempts."""
    keys, wanted = Keys(client.namespace), text.lower()
    if not _UUID.fullmatch(wanted):
        return None
    latest = last_written(keys.prefix("attempts"), ATTEMPTS_SEARCHED)
    opened, attempts = read(client, [under(keys.prefix("open")), latest], stale=stale).ranges
    for each in readable(opened, Open):
        if wanted == (each.task_id or task_id(client.namespace, each.occurrence, each.n)):
            return run_id(each.occurrence)
    field = f'"task_id":"{wanted}"'.encode()
    return next((run_id(keys.occurrence(kv.key)) for kv in attempts if field in kv.value), None)
