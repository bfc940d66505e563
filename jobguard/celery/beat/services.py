"""The work beside a beat's loop, such as alarms and trimming, and the `BeatStatus` that it goes by.

Invariant: a service reads the `BeatStatus`, and changes nothing that the loop owns. So it delays no job,
however long it waits.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Protocol

from celery import Celery
from celery.utils.log import get_logger

from jobguard.alarms.sender import BEAT, Sender, senders
from jobguard.celery.beat.broker_watch import BROKER_TEST_S, BrokerWatch
from jobguard.celery.beat.election import BeatElection
from jobguard.celery.beat.latest_plan import PlanMemory
from jobguard.celery.beat.leader_store import LeadershipEnded, LeaderStore
from jobguard.celery.beat.recover.callers import CALLERS_S, CallerNotifier
from jobguard.celery.beat.recover.promises import Promises
from jobguard.celery.beat.recover.subtask_watch import SubtaskWatch
from jobguard.celery.beat.report import heartbeat, overdue_log
from jobguard.celery.beat.report.acknowledgements import EndedAcknowledgements
from jobguard.celery.beat.report.clash import ClashReport, LeasedRecord
from jobguard.celery.beat.report.further_messages import MARKS_LOOK_S, FurtherMessages
from jobguard.celery.beat.report.leftovers import Leftovers
from jobguard.celery.beat.report.own_entries import OwnEntriesReport
from jobguard.celery.beat.role import BeatAction, Role
from jobguard.celery.beat.schedule.definitions import OtherCode
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.schedule.job_source import JobSource
from jobguard.celery.beat.schedule.redbeat_runs import RedbeatRuns
from jobguard.celery.beat.send.scout import SCOUT_S, Scout
from jobguard.celery.scheduler_tables import has_redbeat
from jobguard.client import Client
from jobguard.history.budget import Budget
from jobguard.history.trim import HistoryLimits, Trimmer
from jobguard.runs.records.schedule import CODE
from jobguard.settings import Settings
from jobguard.system.beat_pulse import STALLED_S, Pulse
from jobguard.system.threads import BackgroundWork, Work

logger = get_logger("jobguard.beat")


@dataclass(frozen=True, slots=True)
class BeatStatus:
    """The beat's role and term, as its services see them. The loop publishes a new status in each tick.

    `store` is that of its term, while it leads. `ticks_led` counts the ticks that it has finished as a
    healthy leader. `clash` says why it refuses to lead, if another project or environment has its namespace.
    `entries` are the jobs of its own `beat_schedule`. `other_code` is set if it leads, but plans others.
    """

    role: Role = field(default_factory=Role)
    store: LeaderStore | None = None
    job_count: int = 0
    ticks_led: int = 0
    clash: str = ""
    entries: Mapping[str, ScheduledJob] = field(default_factory=dict)
    other_code: OtherCode | None = None
    at: float = field(default_factory=lambda: time.monotonic())


class BeatService(Protocol):
    """Work alongside the loop. A signal handler may call `close`, even twice, and even before `start`."""

    def start(self) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class _AtClose:
    """A service that has no thread to start, and only something to do when the beat stops."""

    close: Callable[[], None]

    def start(self) -> None:
        """Start nothing."""


class Services:
    """All services of a beat. They start in the order of one list, and stop in that same order.

    Work has a thread of its own if it waits for more than the store. The loop uses the public attributes.
    `redbeat` is None unless redbeat's entries have to be kept current.
    """

    def __init__(
        self,
        app: Celery,
        settings: Settings,
        loop_client: Client,
        *,
        status: Callable[[], BeatStatus],
        election: BeatElection,
        store_answers: Callable[[float], bool],
        further_messages: FurtherMessages,
        memory: PlanMemory,
        source: JobSource,
    ) -> None:
        self._status = status
        self._source = source
        self._has_started = False
        self.pulse = Pulse(settings.namespace, loop_client.urls)
        self.promises = Promises(app, settings.session_ttl, store_answers, lambda: election.campaigning_since)
        self.broker = BrokerWatch(app, lambda: status().store is not None)
        self.leftovers = Leftovers(app, loop_client, lambda: status().store)
        has_leftovers = source.name == CODE and self.leftovers.are_possible()
        self.redbeat = RedbeatRuns(app, lambda: status().store) if has_leftovers and has_redbeat() else None

        # This client is not the loop's, because a service may read thousands of keys and would hold it up.
        client = Client.from_settings(settings)
        further_messages.client = of_messages = Client.from_settings(settings)
        messages = BackgroundWork("messages").every(1.0, partial(further_messages.store, of_messages))
        messages.every(
            MARKS_LOOK_S, self._as_leader(lambda _: further_messages.report_interrupted(of_messages))
        )
        callers = CallerNotifier(app)
        subtasks = SubtaskWatch(app, all_guarded=settings.all_workers_guarded)
        alarms = senders(settings, BEAT, may_send=lambda: status().role.state != "stands back")
        services: list[BeatService | None] = [
            watchdog(election, status),
            BackgroundWork("promises").every(1.0, self.promises.renew, first_s=0.0),
            BackgroundWork("keep-alive").every(10.0, self.promises.stay_ready, first_s=0.0),
            messages,
            BackgroundWork("broker").every(BROKER_TEST_S, self.broker.test),
            self._store_work(settings, client, alarms, memory),
            BackgroundWork("disk").every(1.0, memory.save),
            BackgroundWork("callers").every(CALLERS_S, self._as_leader(callers.round)),
            BackgroundWork("subtasks").every(1.0, self._as_leader(subtasks.round)),
            *alarms,
            self._heartbeat(settings, client),
            _scout(app),
            self._leftover_work() if has_leftovers else None,
            _AtClose(self.pulse.close),
            _AtClose(memory.save),
            _AtClose(self.redbeat.close) if self.redbeat else None,
        ]
        self._all = [service for service in services if service is not None]

    def start_once(self) -> None:
        if self._has_started:
            return
        self._has_started = True
        for service in self._all:
            service.start()

    def close(self) -> None:
        """Stop the services. A signal handler may call this, even twice."""
        for service in self._all:
            service.close()

    def _as_leader(self, work: Callable[[LeaderStore], float | None]) -> Work:
        def if_leading() -> float | None:
            with suppress(LeadershipEnded):
                return work(store) if (store := self._status().store) else None
            return None

        return if_leading

    def _store_work(
        self, settings: Settings, client: Client, alarms: Sequence[Sender], memory: PlanMemory
    ) -> BackgroundWork:
        """Return the thread that all work shares which waits only for the store."""
        status = self._status
        budget = Budget()
        trimmer = Trimmer(client, HistoryLimits.of(settings))
        log = overdue_log.OverdueLog(client)
        ttl = 3 * overdue_log.OVERDUE_CHECK_S
        own_entries = OwnEntriesReport(LeasedRecord(client, "own-entries", ttl), settings.schedule_version)
        clash = ClashReport(
            LeasedRecord(client, "clashes", settings.session_ttl), [sender.channel for sender in alarms]
        )

        def look_around() -> None:
            seen = status()
            if seen.store:
                log.look_for_other_beats()
            elif seen.role.action is BeatAction.FOLLOW:
                log.look_for_late_jobs()
                cursors = log.lateness.jobs.cursors
                memory.note_as_standby(cursors.records, cursors.revisions)
            if seen.other_code:
                own_entries.look_as_leader(seen.entries, seen.other_code, datetime.now(UTC))
            else:
                entries = seen.entries if seen.role.action is BeatAction.FOLLOW else {}
                stored = log.lateness.jobs.schedules
                planned = {name: stored.records.get(name) for name in entries if name in stored.revisions}
                if planned:
                    self._source.note_planned()
                own_entries.look(entries, planned, datetime.now(UTC))

        work = BackgroundWork("store").every(overdue_log.OVERDUE_CHECK_S, look_around)
        work.every(1.0, lambda: budget.keep(client))
        work.every(1.0, self._as_leader(lambda store: trimmer.round(store.fence, status().job_count)))
        work.every(1.0, self._as_leader(EndedAcknowledgements(client).round))
        work.every(1.0, lambda: clash.look(status().clash))
        return work

    def _heartbeat(self, settings: Settings, client: Client) -> BackgroundWork | None:
        if not settings.heartbeat:
            return None
        calls = heartbeat.Heartbeat(settings.heartbeat, lambda: self._status().ticks_led, client)
        return BackgroundWork("heartbeat").every(heartbeat.HEARTBEAT_CHECK_S, calls.look)

    def _leftover_work(self) -> BackgroundWork:
        # One thread does both, so that they need only one connection to redbeat's Redis.
        work = BackgroundWork("leftovers").every(1.0, self.leftovers.look)
        if self.redbeat:
            work.every(1.0, self.redbeat.write)
        return work


def _scout(app: Celery) -> BackgroundWork | None:
    scout = Scout(app)
    return BackgroundWork("scout").every(SCOUT_S, scout.look, first_s=0.0) if scout.is_needed() else None


def watchdog(election: BeatElection, status: Callable[[], BeatStatus]) -> BackgroundWork:
    """Return the one service that acts for the loop: it leaves the election while the loop hangs."""

    def look() -> float:
        seen = status()
        if (left_s := seen.at + STALLED_S - time.monotonic()) > 0:
            return max(left_s, 1.0)
        was_leader = election.fence() is not None
        # Resign before the log line, because a blocked log may be why the loop hangs.
        election.resign()
        if was_leader:
            text = "jobguard: this beat has not finished a tick for %d s: it resigns, so another can lead"
            logger.error(text, STALLED_S)
        return 1.0

    return BackgroundWork("watchdog").every(1.0, look)
