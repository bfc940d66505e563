"""Make it noticeable if jobs are not sent, are sent twice, or end without a result.

    OverdueLog      a standby logs the jobs that are overdue, and the leader logs beats without jobguard
    Heartbeat       the leader calls a URL, so that silence is an alarm
    UnsentReport    the leader stores which entries no beat sends, so that `jobguard status` names them
    Leftovers       finds such entries in the tables of schedulers that jobguard has replaced
    CallerNotifier  the leader gives an error to the callers who wait for an attempt that was given up

Invariant: whatever may wait here runs in a thread beside the loop, and so delays no job.
"""

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

import msgspec
from celery import Celery
from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.alarms.call_url import NotTaken, call
from jobguard.celery.beat.allowed_tasks import AllowedTasks
from jobguard.celery.beat.definitions import Definitions
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.job_source import JobSource
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.scheduler_tables import RedbeatKeys, enabled_django_rows, has_django_table
from jobguard.celery.task.saved_results import store_revoked
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.jobs.times import DAY
from jobguard.observe.facts.beats import other_beats
from jobguard.observe.health.lateness import Lateness
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Receipt
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Unanswered
from jobguard.runs.records.schedule import CLEAN_UP, CODE, DJANGO_CELERY_BEAT, Unsent
from jobguard.runs.transaction_parts import put_as_leader
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

OVERDUE_S = 10.0
_NAMED_MAX = 10
HEARTBEAT_S = 60.0
HEARTBEAT_LOOK_S = 1.0
_LEFTOVERS_S = 10.0
CALLERS_S = 4.0  # between two rounds of `CallerNotifier`
_CALLERS_AFTER_FAILURE_S = 30.0
_ROW = (
    "it is a row of django-celery-beat, which the beats do not read: start them with JOBGUARD_ENABLED=1 and "
    "its DatabaseScheduler, or disable the row"
)
_KEY = (
    "it is a key of redbeat, which the beats do not read: import it with celery -A proj jobguard schedules "
    "import redbeat"
)


class OverdueLog:
    """Logs what goes wrong with the jobs. It has a client of its own, so that it never holds up the loop.

    `steps_down` leaves the election and returns True if another project owns the namespace.
    """

    def __init__(
        self,
        settings: Settings,
        leads: Callable[[], object],
        steps_down: Callable[[Client], bool] = lambda _: False,
    ) -> None:
        self._leads, self._steps_down = leads, steps_down
        self._client = Client.from_settings(settings)
        self._lateness = Lateness(self._client)
        self._reported: set[tuple[str, str]] = set()
        self._leader = ""
        self._here = beat_name()
        self._others: set[str] = set()

    def look(self) -> None:
        if self._leads():
            self._reported.clear()
            self._leader = ""
            self.look_for_other_beats()
        elif not self._steps_down(self._client):
            self.look_for_late_jobs()

    def look_for_other_beats(self) -> None:
        """Log each new beat that runs without jobguard, and log when the last of them has stopped."""
        found = {each.where: each for each in other_beats(self._client)}
        for where in sorted(found.keys() - self._others):
            logger.warning("jobguard: %s: stop that process", found[where].text)
        if self._others and not found:
            logger.info("jobguard: no beat without jobguard sends these jobs any more")
        self._others = set(found)

    def look_for_late_jobs(self) -> None:
        """Log the leader if it has changed. Log each overdue job once, and again when its state changes."""
        found = {(each.job, each.state): each for each in reversed(self._lateness.look().items)}
        leader = self._lateness.leader
        # This beat may itself be first in the queue, if its leadership has just ended or is about to begin.
        if leader not in ("", self._leader, self._here) and not self._leads():
            self._leader = leader
            logger.info("jobguard: %s leads; this beat stands by", leader)
        new = [each for key, each in found.items() if key not in self._reported]
        for each in new[:_NAMED_MAX]:
            run = f"{each.job} of {each.nominal_time:%Y-%m-%dT%H:%M:%SZ}"
            logger.warning("jobguard: %s is %s, %s s behind: %s", run, each.state, each.seconds, each.why)
        if len(new) > _NAMED_MAX:
            logger.warning(
                "jobguard: and %d more are overdue: jobguard schedules late", len(new) - _NAMED_MAX
            )
        if self._reported and not found:
            logger.info("jobguard: nothing is overdue any more")
        self._reported = set(found)


class Heartbeat:
    """Calls `jobguard_heartbeat` each minute while the number of `ticks` that this beat has led grows.

    A service such as Healthchecks raises the alarm if no call comes. So it also notices that all beats, the
    store or the whole network are gone.

    Invariant: each call follows a tick that the leader has just finished. A beat that hangs, or that does not
    reach the store, is silent.
    """

    def __init__(self, url: str, ticks: Callable[[], int], client: Client) -> None:
        self._url, self._ticks, self._client = url, ticks, client
        self._seen, self._next_call = 0, 0.0
        self._failing = False

    def look(self) -> None:
        before, self._seen = self._seen, self._ticks()
        if self._seen != before and time.monotonic() >= self._next_call:
            self._next_call = time.monotonic() + HEARTBEAT_S
            self._call()

    def _call(self) -> None:
        try:
            call(self._url)
        except NotTaken as error:
            if not self._failing:
                logger.warning("jobguard: the URL in jobguard_heartbeat is unreachable: %s", error)
            self._failing = True
            self._record(str(error))
        else:
            if self._failing:
                logger.info("jobguard: the URL in jobguard_heartbeat is reachable again")
            self._failing = False
            self._record("")

    def _record(self, error: str) -> None:
        """Let `jobguard doctor` know on any host that there is a heartbeat."""
        with suppress(JobguardError):  # the next call records itself
            record = Receipt(at=self._client.store_time(), error=error)
            self._client.put(Keys(self._client.namespace).heartbeat(), encode(record))


class UnsentReport:
    """Keeps the record `Unsent` true during one term of leadership. The loop often calls `round`."""

    def __init__(
        self, definitions: Definitions, source: JobSource, allowed: AllowedTasks, left: "Leftovers"
    ) -> None:
        self._definitions, self._source, self._allowed, self._left = definitions, source, allowed, left
        self._written = Unsent()

    def _refused(self) -> Iterator[tuple[str, str]]:
        jobs, source = self._definitions.jobs, self._source
        for name, why in self._allowed.refused(jobs, source.jobs()).items():
            # A project's own scheduler sends its own entry instead of the stored message.
            if source.name == CODE or name not in jobs or jobs[name].source != source.name:
                yield name, why

    def round(self) -> None:
        store, (reasons, unreadable) = self._definitions.store, self._source.unsent()
        left_out = self._definitions.left_out
        unsent = Unsent.of({**self._left.found, **reasons, **dict(self._refused()), **left_out})
        unsent = msgspec.structs.replace(unsent, unreadable=unreadable)
        if unsent == self._written:
            return
        signed = msgspec.structs.replace(unsent, leader=int(store.fence.create_revision))
        store.send(put_as_leader(store.fence, store.keys.unsent(), signed, ()))
        for name, why in unsent.reasons.items():
            if self._written.reasons.get(name) != why:
                logger.error("jobguard: %s is not sent: %s", name, why)
        self._written = unsent


class Leftovers:
    """Looks for rows and keys of schedulers that this beat has replaced, while it leads.

    Applications write rows of django-celery-beat and keys of redbeat whether or not a beat reads them.
    """

    def __init__(self, app: Celery, store: Callable[[], LeaderStore | None]) -> None:
        self._app, self._store = app, store
        self.found: Mapping[str, str] = {}  # why each is not sent, by name, as of the last look
        self._has_failed = False

    def are_possible(self) -> bool:
        return has_django_table() or "redbeat" in sys.modules

    def look(self) -> float | None:
        if (store := self._store()) is None:
            self.found = {}
            return None
        try:
            self.found = leftovers(self._app, store.client)
        except Exception as error:  # noqa: BLE001 - each database has errors of its own
            if not self._has_failed:
                logger.warning("jobguard: cannot look for entries that no beat sends: %s", error)
            self._has_failed = True
        if database := sys.modules.get("django.db"):
            database.connections.close_all()  # of this thread
        return _LEFTOVERS_S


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


class CallerNotifier:
    """Notifies the callers of a task that it gives no result, because a beat has given up its attempt.

    A worker notifies them, too, if it gets the message after the run has ended. But the message may be gone,
    for example with its worker. So the transaction that gives up an attempt also writes a key for its
    callers. The key stays until a leading beat has notified them, even if that is another beat.
    """

    def __init__(self, app: Celery, store: Callable[[], LeaderStore | None]) -> None:
        self._app, self._store = app, store
        self._seen: set[bytes] = set()
        self._error = ""

    def round(self) -> float:
        """Notify the waiting callers, and return the seconds until the next round."""
        if (store := self._store()) is None:
            return CALLERS_S
        found = store.client.prefix(store.keys.prefix("unanswered")).kvs
        # The worker may be about to store an error that says more. So each key waits for one more round.
        due = [kv for kv in found if kv.key in self._seen]
        self._seen, error = {kv.key for kv in found}, ""
        for kv in due:
            try:
                given_up = decode(kv.value, Unanswered)
                if store.clock() - given_up.at <= DAY:  # after that, no caller waits any more
                    self._notify(store.keys.parts(kv.key)[1], given_up)
                store.client.delete(kv.key)
            except Exception as failure:  # noqa: BLE001 - each result backend has errors of its own
                error = str(failure)
        if error and not self._error:
            logger.warning("jobguard: callers of runs without a result cannot be notified yet: %s", error)
        self._error = error
        return _CALLERS_AFTER_FAILURE_S if error else CALLERS_S

    def _notify(self, task_id: str, given_up: Unanswered) -> None:
        # A beat can also send tasks that only the workers know.
        task = self._app.tasks.get(given_up.task) or self._app.Task()
        store_revoked(task, Context(id=task_id, task=given_up.task), given_up.reason)
