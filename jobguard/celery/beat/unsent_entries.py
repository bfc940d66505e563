"""Report entries that a project has scheduled and that no beat sends, so that `jobguard status` names them.

Applications write rows of django-celery-beat and keys of redbeat whether or not a beat reads them.

Invariant: a thread looks for such rows and keys, so a database that is down never delays the scheduler.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from importlib import import_module
from threading import Event, Thread

import msgspec
from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat.plan_and_publish import Leader
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CLEAN_UP, DJANGO_CELERY_BEAT, Unsent
from jobguard.runs.transaction_parts import put_as_leader
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

_LOOK_S = 10.0
_SHADOWED = "a schedule that was created at run time has the same name: rename or remove one of the two"
_WHY = {
    DJANGO_CELERY_BEAT: "it is a row of django-celery-beat, which the beats do not read: start them with "
    "JOBGUARD_ENABLED=1 and its DatabaseScheduler, or disable the row",
    "redbeat": "it is a key of redbeat, which the beats do not read: import it with "
    "celery -A proj jobguard schedules import redbeat",
}


class UnsentReport:
    """Keeps the record `Unsent` true during one term of leadership. The scheduler often calls `round`."""

    def __init__(self, leader: Leader, ask: Callable[[], tuple[Mapping[str, str], str]]) -> None:
        self._leader, self._ask = leader, ask
        self._written = Unsent()

    def round(self) -> None:
        leader, (reasons, unreadable) = self._leader, self._ask()
        unsent = Unsent.of({**reasons, **dict.fromkeys(leader.definitions.shadowed, _SHADOWED)})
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

    def __init__(self, app: Celery, settings: Settings, leads: Callable[[], bool]) -> None:
        self._app, self._settings, self._leads = app, settings, leads
        self._found: dict[str, str] = {}
        self._thread: Thread | None = None
        self._closed = Event()

    def found(self) -> Mapping[str, str]:
        """Return why each is not sent, by name, as of the last look. The first call starts the search."""
        if self._thread is None and any(_readers(self._app)):
            self._thread = Thread(target=self._run, name="jobguard-leftovers", daemon=True)
            self._thread.start()
        return self._found

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        failed = False
        with Client.from_settings(self._settings) as client:
            while not self._closed.is_set():
                try:
                    self._found = leftovers(self._app, client) if self._leads() else {}
                except Exception as error:  # noqa: BLE001 - each database has errors of its own
                    if not failed:
                        logger.warning("jobguard: cannot look for entries that no beat sends: %s", error)
                    failed = True
                if database := sys.modules.get("django.db"):
                    database.connections.close_all()  # of this thread
                self._closed.wait(_LOOK_S)


def leftovers(app: Celery, client: Client) -> dict[str, str]:
    """Return the enabled rows and keys that are neither jobs nor were imported, each with what to do."""
    keys = Keys(client.namespace)
    found: dict[str, str] = {}

    def names(*parts: str) -> set[str]:
        return {keys.parts(kv.key)[-1] for kv in client.prefix(keys.prefix(*parts), keys_only=True).kvs}

    for scheduler, read in _readers(app):
        known = {CLEAN_UP, *app.conf.beat_schedule, *names("schedules"), *names("imported", scheduler)}
        found |= dict.fromkeys(read(app, known), _WHY[scheduler])
    return found


def _readers(app: Celery) -> Iterator[tuple[str, Callable[[Celery, Collection[str]], Iterator[str]]]]:
    django = sys.modules.get("django.apps")
    if django and django.apps.ready and django.apps.is_installed("django_celery_beat"):
        yield DJANGO_CELERY_BEAT, _rows
    if "redbeat" in sys.modules:
        yield "redbeat", _redbeat_keys


def _rows(_: Celery, known: Collection[str]) -> Iterator[str]:
    model = sys.modules["django.apps"].apps.get_model("django_celery_beat", "PeriodicTask")
    yield from (name for name in model.objects.enabled().values_list("name", flat=True) if name not in known)


def _redbeat_keys(app: Celery, known: Collection[str]) -> Iterator[str]:
    redbeat = import_module("redbeat.schedulers")
    conf, redis = redbeat.ensure_conf(app), redbeat.get_redis(app)
    from_code = redis.smembers(conf.statics_key)  # redbeat itself drops those that the code no longer has
    for key in redis.zrange(conf.schedule_key, 0, -1):
        name = key.removeprefix(conf.key_prefix)
        if name not in known and name not in from_code:
            definition = redis.hget(key, "definition")
            if definition and msgspec.json.decode(definition).get("enabled", True):
                yield name
