"""The loop of a beat: stand for election, and while this beat leads, plan and publish what is due.

Any number of beats may run, and one of them leads. Each election that a beat wins begins a `Term`. Work that
may take long, such as alarms, is done by services, which have threads of their own.

Invariant: no message is published before its run is planned in the store, except by `OfflineSender`.
"""

import math
import os
import socket
import time
from datetime import datetime, timedelta
from functools import partial
from typing import Protocol

from celery import Celery
from celery.utils.log import get_logger

from jobguard.alarms.sender import BEAT, senders
from jobguard.celery.beat import election, monitoring, recovery, unsent_entries
from jobguard.celery.beat.definitions import Definitions
from jobguard.celery.beat.election import Campaign
from jobguard.celery.beat.history import BudgetKeeper, HistoryLimits, HistoryTrimmer
from jobguard.celery.beat.job_source import JobSource
from jobguard.celery.beat.leader_store import LeadershipEnded, NamespaceTaken, Stale
from jobguard.celery.beat.lost_messages import Fleet
from jobguard.celery.beat.namespace import NamespaceOwner
from jobguard.celery.beat.planner import Leader
from jobguard.celery.beat.publisher import Publisher
from jobguard.celery.beat.recovery import Upkeep
from jobguard.celery.beat.term import Term
from jobguard.celery.beat.without_store import CutOffWorkers, OfflineSender, Promises
from jobguard.client import Client
from jobguard.errors import OutcomeUnknown, Unavailable, WrongCluster
from jobguard.etcd.txn import get_op
from jobguard.operate.audited import store_time
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CODE
from jobguard.runs.recovery import PACE
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from jobguard.system.beat_pulse import Pulse, Role
from jobguard.system.boot_clock import boottime
from jobguard.system.threads import BackgroundWork

logger = get_logger("jobguard.beat")

_FOLLOW_S = 0.5
_STALE_S = 0.2
_AFTER_ERROR_S = 0.5
_ANSWER_S = 1.0
_WORKERS_REPORT_S = 5.0
"""After an outage of the store, workers write down within this time how their runs ended."""


class Service(Protocol):
    """Work beside the loop. A signal handler may call `close`, even twice, and even before `start`."""

    def start(self) -> None: ...

    def close(self) -> None: ...


class Loop:
    """Leads or follows, one tick at a time. Raises ConfigurationError if a setting is wrong."""

    pace = PACE

    def __init__(self, app: Celery, settings: Settings, source: JobSource, publisher: Publisher) -> None:
        self.source, self.publisher = source, publisher
        self.term: Term | None = None
        self._app, self._settings, self._keys = app, settings, Keys(settings.namespace)
        self._client = Client.from_settings(settings)
        self._owner = NamespaceOwner(app, settings, source.jobs)
        kept = "" if source.name == CODE else source.name
        self._campaign = Campaign(settings, self._owner.before_leading, self._owner.is_unsure, kept)
        # It is kept from term to term.
        self._fleet = Fleet(app, self._client, self._keys, all_guarded=settings.all_workers_guarded)
        self._offline: OfflineSender | None = None
        self._sent_offline: dict[str, set[datetime]] = {}
        self._leftovers = unsent_entries.Leftovers(app, self._leader)
        self._give_way = election.GiveWay(app, self._client, self._campaign, self._leader)
        self._promises = Promises(
            app, settings.session_ttl, self._store_answers, lambda: self._campaign.campaigning_since
        )
        self._cut_off_work = BackgroundWork("cut-off")
        self._cut_off_work.add(self._promises.renew)
        self._pulse = Pulse(settings.namespace)
        self._registered: dict[float, datetime] = {}  # by the source's `loaded_at`
        self._ticks_led = 0
        self._error, self._unreachable_at = "", -math.inf
        self._services, self._has_started = self._make_services(app), False

    def _make_services(self, app: Celery) -> list[Service]:
        """Work gets a thread of its own if it waits for something else than the store."""
        settings, leader = self._settings, self._leader
        overdue = monitoring.OverdueLog(settings, leader, self._steps_down)
        budget, callers = BudgetKeeper(settings, leader), recovery.Callers(app, leader)
        store = BackgroundWork("store").every(monitoring.LOOK_S, overdue.look)
        services: list[Service] = [
            self._campaign,
            store.every(1.0, budget.round).every(1.0, self._trim),
            BackgroundWork("callers").every(recovery.ROUND_S, callers.round),
            BackgroundWork("broker").every(election.LOOK_S, self._give_way.look),
            self._cut_off_work,
            *senders(settings, BEAT, may_send=lambda: not self._campaign.stands_back),
        ]
        if self.source.name == CODE and self._leftovers.are_possible():
            services.append(BackgroundWork("leftovers").every(1.0, self._leftovers.look))
        if settings.heartbeat:
            calls = monitoring.Heartbeat(settings.heartbeat, lambda: self._ticks_led, self._client)
            services.append(BackgroundWork("heartbeat").every(monitoring._HEARTBEAT_LOOK_S, calls.look))
        return services

    def close(self) -> None:
        """Resign, and stop the services. A signal handler may call this."""
        for service in self._services:
            service.close()
        self._pulse.close()

    def _leader(self) -> Leader | None:
        term = self.term
        return term.leader if term else None

    def _trim(self) -> float | None:
        term = self.term
        return term.trimmer.round() if term and term.begun else None

    def _steps_down(self, client: Client) -> bool:
        """Leave the election if another project owns the namespace. Return whether this beat has left it."""
        if not self._campaign.stands_back and self._owner.objection(client, ask_workers=False):
            self._campaign.resign()
            return True
        return self._campaign.stands_back

    # --- a tick ---

    def tick(self) -> float:
        """Do what is due, and return the seconds until the next tick. Never raises."""
        if not self._has_started:
            self._has_started = True
            for service in self._services:
                service.start()
        pause, campaign = self._survive_errors(), self._campaign
        campaign.tick_returned()
        if self._error or campaign.trouble:
            self._unreachable_at = time.monotonic()
        # With two stores behind the endpoints there is no pulse, so health checks fail.
        if not campaign.met_another_cluster:
            role: Role = "leader" if self.term else "follower"
            self._pulse.tick(
                role,
                self._error or campaign.trouble,
                stands_back=campaign.stands_back,
                no_broker=self._give_way.error,
            )
        return pause

    def _survive_errors(self) -> float:
        try:
            return self._lead_or_follow()
        except WrongCluster as error:
            self._report(f"jobguard: nothing is planned: {error}")
        except (Unavailable, OutcomeUnknown) as error:
            self._report(f"jobguard: nothing is planned while the store does not answer: {error}")
            self._send_offline()
        except Exception:
            # An exception would end beat, and with it every job. The next tick starts from the store.
            logger.exception("jobguard: this tick of the scheduler failed; the next one starts over")
        if self.term is not None:
            self.term.begun = False
        return _AFTER_ERROR_S

    def _lead_or_follow(self) -> float:
        term = self._current_term()
        if term is None:
            return self._follow()
        try:
            return self._lead(term)
        except (LeadershipEnded, NamespaceTaken):
            logger.warning("jobguard: this beat is no longer the leader")
            self._campaign.resign(term.leader.fence)
            self.end_term()
            return _FOLLOW_S
        except Stale as error:
            logger.warning("jobguard: %s was changed meanwhile; reading the store again", error)
            term.begun = False
            return _STALE_S

    def _follow(self) -> float:
        if self._offline is None and not self._error:
            self._campaign.wait_for_lead(_FOLLOW_S)
            return 0.0
        if self._store_answers():
            self._offline = None  # another beat may lead by now
            self._report("")
        else:
            self._send_offline()
        return _FOLLOW_S

    def _lead(self, term: Term) -> float:
        term.follow_store()
        self.source.follow(term)
        if not term.begun:
            term.begin()
            self._offline, self.publisher.identity = None, term.leader.definitions.identity
        lately = time.monotonic() - _WORKERS_REPORT_S
        pause = term.plan_and_recover(
            after_outage=self._unreachable_at > lately, just_joined=self._campaign.campaigning_since > lately
        )
        self._report("")
        self._campaign.tick_finished()
        self._ticks_led += 1
        return pause

    def _send_offline(self) -> None:
        """Send the due jobs with `no_quorum: run-unguarded`, if this beat led when the store went down."""
        if self._offline is None and self.term is not None and self.term.begun:
            self._offline = OfflineSender(self.term.leader, self._sent_offline)
        if self._offline is not None:
            self.publisher.without_store = True
            self._offline.send_due()
            self.publisher.without_store = False

    def _store_answers(self, timeout: float = _ANSWER_S) -> bool:
        try:
            self._client.txn(success=[get_op(self._keys.deploy())], timeout=timeout)
        except (Unavailable, OutcomeUnknown):
            return False
        return True

    def _report(self, error: str) -> None:
        if error and not self._error:
            logger.error("%s", error)
        elif self._error and not error:
            logger.info("jobguard: the store is reachable again")
        self._error = error

    # --- terms ---

    def _current_term(self) -> Term | None:
        """Return this beat's term of leadership, a new one after each election; None if it does not lead."""
        fence = self._campaign.fence()
        if self.source.reload():
            self.end_term()
        if fence is None:
            if self._campaign.may_recover():
                return None
            if self.term is not None:
                logger.warning("jobguard: this beat is no longer the leader")
            self.end_term()
        elif self.term is None or self.term.leader.fence != fence:
            self.end_term()
            self.term = self._new_term(fence)
        return self.term

    def end_term(self) -> None:
        if self.term is not None:
            self.source.end_term()
            self.term.end()
        self.term = None

    def _new_term(self, fence: Fence) -> Term:
        settings, source, publisher = self._settings, self.source, self.publisher
        definitions = Definitions(
            self._client,
            self._keys,
            fence,
            source.jobs(),
            version=settings.schedule_version,
            registered=self._registration(),
            host=f"{socket.gethostname()} pid {os.getpid()}",
            project=self._owner.project,
            source=source.name,
        )
        publish, clock = partial(publisher.publish, source.send), self._campaign.clock
        leader = Leader(definitions, publish, clock, self._sent_offline, publisher.queues, publisher.errors)
        self._fleet.begin_term(fence)
        trimmer = HistoryTrimmer(leader, HistoryLimits.of(settings))
        cut_off = CutOffWorkers(self._app, leader, self._promises.quiet_s, self._cut_off_work.add)
        term = Term(leader, Upkeep(leader, self._fleet, self.pace, cut_off), trimmer)
        unsent = unsent_entries.UnsentReport(leader, source, publisher.allowed, self._leftovers)
        term.duties["the report of entries that are not sent"] = unsent.round
        source.begin_term(term)
        return term

    def _registration(self) -> datetime:
        """Return when this beat loaded its jobs, by the store's clock."""
        loaded_at = self.source.loaded_at
        if loaded_at not in self._registered:
            # This host's own clock may be hours off just after the host has booted.
            now = store_time(self._client)
            self._registered = {loaded_at: now - timedelta(seconds=boottime() - loaded_at)}
        return self._registered[loaded_at]
