"""Stop a beat that uses another scheduler than jobguard's, once a jobguard beat sends the same jobs.

A unit file may still say `celery beat -S django`, which overrides `beat_scheduler`. Such a beat sends every
job a second time, unguarded. Its app has called `jobguard.install`, so this code runs in it.

The beat runs on while no jobguard beat leads, or while it alone sends some entry. Otherwise a job would stop
without notice.

Invariant: a thread asks the store, so a store that is down never delays this beat's messages.
"""

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from celery.signals import before_task_publish
from celery.utils.log import get_logger

from jobguard.celery.beat.namespace import NamespaceOwner
from jobguard.celery.beat.schedule.entries import configured
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.scheduler_tables import SharedEntries, entries_of, shared_entries
from jobguard.celery.worker.other_beats import BEAT_HEADER
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.locks import election_leaders, leading_beat
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.runs.records.encoding import decode, readable
from jobguard.runs.records.schedule import Identity, StoredSchedule
from jobguard.settings import Settings
from jobguard.system.threads import BackgroundWork

logger = get_logger("jobguard.beat")

LEADER_CHECK_S = 5.0
_FIRST_LOOK_S = 2.0
"""The beat's first message waits this long for the first look at the store. Otherwise a beat that its
supervisor keeps restarting would send a message each time.
"""

# Each question goes to all workers, so ask seldom.
_ASK_AGAIN_S = 60.0


@dataclass(frozen=True, slots=True)
class LeadingSchedule:
    """The jobs that the leading jobguard beat sends, each with its task.

    `broker` is the address that the leader's app has for the broker.
    """

    leader: str
    tasks: Mapping[str, str]
    broker: str = ""


def end_when_replaced(service: Any) -> None:
    """Make a beat without jobguard's scheduler end once a jobguard beat sends the same jobs."""
    if isinstance(service.scheduler, Scheduler):
        return
    try:
        settings = Settings.from_app(service.app)
    except ConfigurationError as error:
        logger.error("jobguard: cannot find out whether another beat sends the same jobs: %s", error)
        return
    StockBeat(service.scheduler, settings).start()


def _mark(headers: dict[str, Any], **_: object) -> None:
    # Celery sets this header itself only from 5.7 on.
    headers.setdefault(BEAT_HEADER, True)


class StockBeat:
    """Wraps the `tick` of another scheduler than jobguard's, so its beat can end before it sends more."""

    def __init__(self, scheduler: Any, settings: Settings) -> None:
        self._scheduler = scheduler
        self._settings = settings
        self._tick = scheduler.tick
        self._leading: LeadingSchedule | None = None
        self._compared: LeadingSchedule | None = None
        self._reported: SharedEntries | None = None
        self._looked = threading.Event()
        self._owner = NamespaceOwner(scheduler.app, settings, lambda: configured(scheduler.app).jobs)
        # This names the leader, once its messages are known to reach our workers.
        self._replaced_by = ""
        self._ask_again_at = 0.0

    def start(self) -> None:
        self._scheduler.tick = self.tick
        BackgroundWork("stock-beat").every(LEADER_CHECK_S, self._look, first_s=0.0).start()
        self._looked.wait(_FIRST_LOOK_S)

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        """Do the scheduler's own tick. Raises SystemExit if a jobguard beat sends all the same jobs."""
        leading = self._leading
        if leading is not None and leading is not self._compared:
            self._compared = leading
            self._end_if_replaced(leading)
        before_task_publish.connect(_mark, weak=False)
        try:
            pause = self._tick(*args, **kwargs)
        finally:
            before_task_publish.disconnect(_mark)
        return min(pause, LEADER_CHECK_S) if pause else pause

    def _end_if_replaced(self, leading: LeadingSchedule) -> None:
        try:
            entries, known = entries_of(self._scheduler)
        except Exception:
            # The scheduler's database may be down. This beat must continue as if jobguard were not installed.
            logger.exception("jobguard: the entries of this beat cannot be read")
            return
        shared = twice, alone = shared_entries(entries, leading.tasks)
        kind = f"{type(self._scheduler).__module__}.{type(self._scheduler).__qualname__}"
        if known and twice and not alone:
            logger.warning(
                "jobguard: this beat exits, because %s leads and sends the same jobs, so each was sent "
                'twice. Its scheduler is %s: start it without -S, and with beat_scheduler = "jobguard"',
                *(leading.leader, kind),
            )
            raise SystemExit
        if twice and shared != self._reported:
            logger.warning(
                "jobguard: this beat and %s both send %s. This one keeps running, because %s: "
                "move its entries to beat_schedule, and stop it",
                *(leading.leader, named(twice)),
                f"it alone sends {named(alone)}" if known else f"its scheduler, {kind}, may have others",
            )
        self._reported = shared

    # --- the thread ---

    @cached_property
    def _client(self) -> Client:
        return Client.from_settings(self._settings, timeout=_FIRST_LOOK_S)

    def _look(self) -> None:
        schedule = None
        try:
            leading = leading_schedule(self._client)
            if leading is not None and self._reaches_our_workers(self._client, leading):
                schedule = leading
        finally:
            self._leading = schedule
            self._looked.set()

    def _reaches_our_workers(self, client: Client, leading: LeadingSchedule) -> bool:
        """Return whether the messages of the leading jobguard beat reach the workers of this beat.

        They do not if staging and production share a namespace by mistake, but no broker. Then staging's beat
        must not end because of production's, or staging's jobs would stop.
        """
        if leading.leader != self._replaced_by:
            if time.monotonic() < self._ask_again_at:
                return False
            elsewhere = leading.broker not in ("", self._owner.project.broker)
            objection = self._owner.objection(client, ask_workers=elsewhere)
            if objection:
                logger.debug("jobguard: the leading beat belongs to another project: %s", objection)
                self._ask_again_at = time.monotonic() + _ASK_AGAIN_S
                return False
            self._replaced_by = leading.leader
        return True


def leading_schedule(client: Client) -> LeadingSchedule | None:
    """Read from the store which jobs the leading jobguard beat sends; None while no beat leads."""
    reader = Reader(client)
    asked = reader.part("elections", "beat"), reader.part("schedules"), reader.keys.identity()
    elections, schedules, identity = reader.read(*asked).ranges
    leader = leading_beat(election_leaders(reader.keys, elections))
    if leader is None:
        return None
    tasks = {schedule.job: schedule.task for schedule in readable(schedules, StoredSchedule)}
    broker = decode(identity[0].value, Identity).broker if identity else ""
    return LeadingSchedule(leader.where, tasks, broker)
