"""Find the entries that no beat sends, in the tables of schedulers that jobguard has replaced."""

from collections.abc import Callable, Mapping
from types import MappingProxyType

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.scheduler_tables import (
    RedbeatKeys,
    close_django_connections,
    enabled_django_rows,
    has_django_table,
    has_redbeat,
)
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CLEAN_UP, DJANGO_CELERY_BEAT

logger = get_logger("jobguard.beat")

_LEFTOVERS_S = 10.0
_NONE: Mapping[str, str] = MappingProxyType({})
_ROW = (
    "it is a row of django-celery-beat, which the beats do not read: start them with JOBGUARD_ENABLED=1 and "
    "its DatabaseScheduler, or disable the row"
)
_KEY = (
    "it is a key of redbeat, which the beats do not read: import it with celery -A proj jobguard schedules "
    "import redbeat"
)


class Leftovers:
    """Looks for rows and keys of schedulers that this beat has replaced, while it leads.

    Applications write rows of django-celery-beat and keys of redbeat whether or not a beat reads them.
    """

    def __init__(self, app: Celery, client: Client, leads: Callable[[], object]) -> None:
        self._app = app
        self._client = client
        self._leads = leads
        # This says why each entry is not sent. Each look replaces the mapping, so any thread may read it.
        self.found = _NONE
        self._has_failed = False

    def are_possible(self) -> bool:
        return has_django_table() or has_redbeat()

    def look(self) -> float | None:
        if not self._leads():
            self.found = _NONE
            return None
        try:
            self.found = MappingProxyType(leftovers(self._app, self._client))
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            if not self._has_failed:
                logger.warning("jobguard: cannot look for entries that no beat sends: %s", error)
            self._has_failed = True
        close_django_connections()
        return _LEFTOVERS_S


def leftovers(app: Celery, client: Client) -> dict[str, str]:
    """Return the enabled rows and keys that are neither jobs nor were imported, each with what to do."""
    keys = Keys(client.namespace)
    reasons: dict[str, str] = {}

    def names(*parts: str) -> set[str]:
        return {keys.parts(kv.key)[-1] for kv in client.prefix(keys.prefix(*parts), keys_only=True).kvs}

    def known(scheduler: str) -> set[str]:
        return {CLEAN_UP, *app.conf.beat_schedule, *names("schedules"), *names("imported", scheduler)}

    if has_django_table():
        rows = {row.name for row in enabled_django_rows()}
        reasons |= dict.fromkeys(rows - known(DJANGO_CELERY_BEAT), _ROW)
    if has_redbeat():
        reasons |= dict.fromkeys(RedbeatKeys(app).enabled(but=known("redbeat")), _KEY)
    return reasons
