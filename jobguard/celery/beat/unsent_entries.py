"""Report entries that a project has scheduled and that no beat sends, so that `jobguard status` names them.

Applications write rows of django-celery-beat and keys of redbeat whether or not a beat reads them.

Invariant: a thread looks for such rows and keys, so a database that is down never delays the scheduler.
"""

import sys
from collections.abc import Callable, Iterator, Mapping

import msgspec
from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat.allowed_tasks import AllowedTasks
from jobguard.celery.beat.job_source import JobSource
from jobguard.celery.beat.planner import Leader
from jobguard.celery.scheduler_tables import RedbeatKeys, enabled_django_rows, has_django_table
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CLEAN_UP, CODE, DJANGO_CELERY_BEAT, Unsent
from jobguard.runs.transaction_parts import put_as_leader

logger = get_logger("jobguard.beat")

_LOOK_S = 10.0
_ROW = (
    "it is a row of django-celery-beat, which the beats do not read: start them with JOBGUARD_ENABLED=1 and "
    "its DatabaseScheduler, or disable the row"
)
_KEY = (
    "it is a key of redbeat, which the beats do not read: import it with celery -A proj jobguard schedules "
    "import redbeat"
)


class UnsentReport:
    """Keeps the record `Unsent` true during one term of leadership. The scheduler often calls `round`."""

    def __init__(self, leader: Leader, source: JobSource, allowed: AllowedTasks, left: "Leftovers") -> None:
        self._leader, self._source, self._allowed, self._left = leader, source, allowed, left
        self._written = Unsent()

    def _refused(self) -> Iterator[tuple[str, str]]:
        jobs, source = self._leader.jobs, self._source
        for name, why in self._allowed.refused(jobs, source.jobs()).items():
            # A project's own scheduler sends its own entry instead of the stored message.
            if source.name == CODE or name not in jobs or jobs[name].source != source.name:
                yield name, why

    def round(self) -> None:
        leader, (reasons, unreadable) = self._leader, self._source.unsent()
        left_out = leader.definitions.left_out
        unsent = Unsent.of({**self._left.found, **reasons, **dict(self._refused()), **left_out})
        unsent = msgspec.structs.replace(unsent, unreadable=unreadable)
        if unsent == self._written:
            return
        signed = msgspec.structs.replace(unsent, leader=int(leader.fence.create_revision))
        leader.send(put_as_leader(leader.fence, leader.keys.unsent(), signed, ()))
        for name, why in unsent.reasons.items():
            if self._written.reasons.get(name) != why:
                logger.error("jobguard: %s is not sent: %s", name, why)
        self._written = unsent


class Leftovers:
    """Looks for rows and keys of schedulers that this beat has replaced, while it leads."""

    def __init__(self, app: Celery, leader: Callable[[], Leader | None]) -> None:
        self._app, self._leader = app, leader
        self.found: Mapping[str, str] = {}  # why each is not sent, by name, as of the last look
        self._has_failed = False

    def are_possible(self) -> bool:
        return has_django_table() or "redbeat" in sys.modules

    def look(self) -> float | None:
        if (leader := self._leader()) is None:
            self.found = {}
            return None
        try:
            self.found = leftovers(self._app, leader.client)
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            if not self._has_failed:
                logger.warning("jobguard: cannot look for entries that no beat sends: %s", error)
            self._has_failed = True
        if database := sys.modules.get("django.db"):
            database.connections.close_all()  # of this thread
        return _LOOK_S


def leftovers(app: Celery, client: Client) -> dict[str, str]:
    """Return the enabled rows and keys that are neither jobs nor were imported, each with what to do."""
    keys = Keys(client.namespace)
    found: dict[str, str] = {}

    def names(*parts: str) -> set[str]:
        return {keys.parts(kv.key)[-1] for kv in client.prefix(keys.prefix(*parts), keys_only=True).kvs}

    def known(scheduler: str) -> set[str]:
        return {CLEAN_UP, *app.conf.beat_schedule, *names("schedules"), *names("imported", scheduler)}

    if has_django_table():
        rows = {row.name for row in enabled_django_rows()}
        found |= dict.fromkeys(rows - known(DJANGO_CELERY_BEAT), _ROW)
    if "redbeat" in sys.modules:
        found |= dict.fromkeys(RedbeatKeys(app).enabled(but=known("redbeat")), _KEY)
    return found
