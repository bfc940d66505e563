"""The work beside a beat's loop, such as alarms and trimming, and the `BeatStatus` that it goes by.

Invariant: a service reads the `BeatStatus`, and changes nothing that the loop owns. So it delays no job,
however long it waits.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Protocol

from celery import Celery
from celery.utils.log import get_logger

from jobguard.alarms.sender import BEAT, senders
from jobguard.celery.beat.election import BeatElection
from jobguard.celery.beat.leader_store import LeadershipEnded, LeaderStore
from jobguard.celery.beat.recover.callers import CALLERS_S, CallerNotifier
from jobguard.celery.beat.recover.subtask_watch import SubtaskWatch
from jobguard.celery.beat.report import heartbeat, overdue_log
from jobguard.celery.beat.report.clash import ClashReport, LeasedRecord
from jobguard.celery.beat.report.own_entries import OwnEntriesReport
from jobguard.celery.beat.role import BeatAction, Role
from jobguard.celery.beat.schedule.definitions import OtherCode
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.client import Client
from jobguard.history.budget import Budget
from jobguard.history.trim import HistoryLimits, Trimmer
from jobguard.settings import Settings
from jobguard.system.beat_pulse import STALLED_S
from jobguard.system.threads import BackgroundWork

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


def services(app: Celery, settings: Settings, status: Callable[[], BeatStatus]) -> list[BeatService]:
    """Return the services of a beat. Work has a thread of its own if it waits for more than the store."""
    # The services have their own client, because they may read thousands of keys and would hold up the loop.
    client = Client.from_settings(settings)
    budget = Budget()
    trimmer = Trimmer(client, HistoryLimits.of(settings))
    log = overdue_log.OverdueLog(client)
    callers = CallerNotifier(app)
    subtasks = SubtaskWatch(app, all_guarded=settings.all_workers_guarded)
    ttl = 3 * overdue_log.OVERDUE_CHECK_S
    own_entries = OwnEntriesReport(LeasedRecord(client, "own-entries", ttl), settings.schedule_version)

    def as_leader(work: Callable[[LeaderStore], float | None]) -> Callable[[], float | None]:
        def if_leading() -> float | None:
            with suppress(LeadershipEnded):
                return work(store) if (store := status().store) else None
            return None

        return if_leading

    def look_around() -> None:
        seen = status()
        if seen.store:
            log.look_for_other_beats()
        elif seen.role.action is BeatAction.FOLLOW:
            log.look_for_late_jobs()
        if seen.other_code:
            own_entries.look_as_leader(seen.entries, seen.other_code, datetime.now(UTC))
        else:
            entries = seen.entries if seen.role.action is BeatAction.FOLLOW else {}
            own_entries.look(entries, log.lateness.jobs.schedules.revisions, datetime.now(UTC))

    store_work = BackgroundWork("store").every(overdue_log.OVERDUE_CHECK_S, look_around)
    store_work.every(1.0, lambda: budget.keep(client))
    store_work.every(1.0, as_leader(lambda store: trimmer.round(store.fence, status().job_count)))
    alarms = senders(settings, BEAT, may_send=lambda: status().role.state != "stands back")
    clash = ClashReport(
        LeasedRecord(client, "clashes", settings.session_ttl), [sender.channel for sender in alarms]
    )
    store_work.every(1.0, lambda: clash.look(status().clash))
    running: list[BeatService] = [
        store_work,
        BackgroundWork("callers").every(CALLERS_S, as_leader(callers.round)),
        BackgroundWork("subtasks").every(1.0, as_leader(subtasks.round)),
        *alarms,
    ]
    if settings.heartbeat:
        calls = heartbeat.Heartbeat(settings.heartbeat, lambda: status().ticks_led, client)
        running.append(BackgroundWork("heartbeat").every(heartbeat.HEARTBEAT_CHECK_S, calls.look))
    return running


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
