"""The loop of a beat. Any number of beats may run, and one of them leads.

    each tick:   gather the `Condition` ─▶ `role.decide` ─▶ publish the `BeatStatus` ─▶ lead, or wait

Each election that a beat wins begins a `Term`, which does the leader's work.

Invariant: only the loop changes the beat's state. Probes hand it frozen answers, and services read its
`BeatStatus`.

Invariant: no message is published before its run is planned in the store, except by `OfflineSender`.
"""

import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat import role
from jobguard.celery.beat.election import BeatElection, beat_name
from jobguard.celery.beat.full_store import log_failure
from jobguard.celery.beat.handover import Handover
from jobguard.celery.beat.latest_plan import PlanMemory
from jobguard.celery.beat.leader_store import (
    AwaitsStandbys,
    LeadershipEnded,
    LeaderStore,
    NamespaceTaken,
    Stale,
)
from jobguard.celery.beat.namespace import NamespaceOwner, Registration, SharedNamespace
from jobguard.celery.beat.recover.cut_off_workers import CutOffWorkers
from jobguard.celery.beat.recover.lost_messages import LostMessages
from jobguard.celery.beat.report.role_log import RoleLog
from jobguard.celery.beat.role import BeatAction, Condition, Role
from jobguard.celery.beat.roll_call import RollCall
from jobguard.celery.beat.schedule.job_source import JobSource
from jobguard.celery.beat.send.publisher import Publisher, stored_error
from jobguard.celery.beat.send.sending import RunToSend, SendResult
from jobguard.celery.beat.services import BeatStatus, Services
from jobguard.celery.beat.store_contact import WORKERS_REPORT_S, StoreContact
from jobguard.celery.beat.term import Lasting, Term
from jobguard.client import Client
from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable, WrongCluster
from jobguard.etcd.probe import probe_store, try_to_write
from jobguard.observe.health.jobs.lateness import GRACE
from jobguard.operate.audited import store_time
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CODE, Deploy
from jobguard.runs.recovery import PACE
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from jobguard.system.clock import boottime

logger = get_logger("jobguard.beat")

_FOLLOW_S = 0.5
_STALE_S = 0.2
_AFTER_ERROR_S = 0.5
_ANSWER_S = 1.0


class Loop:
    """Leads or follows, one tick at a time. Raises ConfigurationError if a setting is wrong."""

    pace = PACE

    def __init__(
        self,
        app: Celery,
        settings: Settings,
        source: JobSource,
        publisher: Publisher,
        schedule_filename: str | None = None,
    ) -> None:
        self.source = source
        self.publisher = publisher
        self.status = BeatStatus()
        self.term: Term | None = None
        self._app = app
        self._settings = settings
        self._keys = Keys(settings.namespace)
        self._client = client = Client.from_settings(settings)
        self._owner = NamespaceOwner(app, settings, lambda: source.reading.jobs)
        scheduler = "" if source.name == CODE else source.name
        self._election = BeatElection(settings, self._owner, scheduler, self._code)
        self._handover = Handover(client, publisher.broker_error, source.can_read)
        self._roll_call = RollCall(client)
        lost_messages = LostMessages(app, client, self._keys, all_guarded=settings.all_workers_guarded)
        publish = partial(publisher.publish, self._send)
        memory = PlanMemory(client, schedule_filename)
        self._lasting = Lasting(
            source,
            publish,
            lost_messages,
            settings.allowed_tasks,
            self.pace,
            self.show_progress,
            self._election.has_resigned,
            memory,
        )
        # This maps the source's `loaded_at`, by this host's clock, to that moment by the store's clock.
        self._registered: dict[float, datetime] = {}
        self._made_way: dict[tuple[str, int], datetime] = {}
        # These say how the last ticks went.
        self._contact = StoreContact(self._lasting.outage)
        self._tick_error = ""
        self._worked_at = 0.0
        self._ticks_led = 0
        self._log = RoleLog()
        self._services = Services(
            app,
            settings,
            client,
            status=lambda: self.status,
            election=self._election,
            store_answers=self._store_answers,
            further_messages=publisher.further_messages,
            memory=memory,
            source=source,
        )

    def close(self) -> None:
        """Resign, and stop the services. A signal handler may call this."""
        self._election.close()
        self._services.close()

    def tick(self) -> float:
        """Do what is due, and return the seconds until the next tick. Never raises."""
        beat = self._condition()
        decided = role.decide(beat)
        self._publish(decided, beat.objection)
        self._contact.note(is_down=bool(beat.store_error))
        began = datetime.now(UTC)
        try:
            pause = self._carry_out(decided)
            self._tick_error = ""
        except Exception as error:  # noqa: BLE001 - it would end beat, and with it every job
            self._survive(error, began)
            return _AFTER_ERROR_S
        return pause

    def wait(self, seconds: float) -> None:
        """Sleep until the next tick, which a change in the store may bring forward for a leader."""
        leads = self.status.role.action is BeatAction.LEAD
        if leads and self.term is not None and self.term.begun:
            self.term.wait(seconds)
        else:
            time.sleep(seconds)

    def _survive(self, error: Exception, began: datetime) -> None:
        if self.term is not None:
            self.term.start_over()
        if isinstance(error, WrongCluster):
            self._contact.cut_off(f"nothing is planned: {error}", began, None)
        elif isinstance(error, Unavailable | OutcomeUnknown):
            text = f"nothing is planned while the store does not answer: {error}"
            self._contact.cut_off(text, began, self.term.offline if self.term else None)
            self._contact.send_due()
        else:
            if stored_error(error) != self._tick_error:
                log_failure("this tick of the scheduler failed; the next one starts over", error)
            self._tick_error = stored_error(error)
            self._contact.in_touch()

    # --- what this beat knows and says about itself ---

    def _condition(self) -> Condition:
        beat = self._election.condition()
        if self.status.role.action not in (BeatAction.LEAD, BeatAction.HOLD):
            self._worked_at = time.monotonic()
        beat = replace(
            beat,
            store_error=beat.store_error or self._contact.error,
            sending=self.term.dispatcher.setback() if self.term else beat.sending,
            tick_error=self._tick_error,
            idle_s=time.monotonic() - self._worked_at,
        )
        return self._handover.added_to(self.source.added_to(beat), self._election.fence())

    def _publish(self, decided: Role, objection: str) -> None:
        term = self.term if decided.action in (BeatAction.LEAD, BeatAction.HOLD) else None
        job_count = len(term.definitions.planned) if term else 0
        clash = objection if isinstance(objection, SharedNamespace) else ""
        entries = self.source.reading.jobs if self.source.name == CODE else {}
        other_code = term.definitions.other_code if term and term.begun else None
        self.status = BeatStatus(
            decided, term.store if term else None, job_count, self._ticks_led, clash, entries, other_code
        )
        self._services.start_once()
        self.show_progress()
        self._log.note(decided)

    def show_progress(self) -> None:
        """Tell the watchdog and `jobguard health` that the loop does not hang."""
        self.status = status = replace(self.status, at=time.monotonic())
        self._services.pulse.tick(status.role.state, status.role.why, self._election.known_cluster_id)

    # --- carrying out its role ---

    def _carry_out(self, decided: Role) -> float:
        self.source.refresh()
        self._election.carry_out(decided.action)
        fence = self._election.fence() if decided.action is BeatAction.LEAD else None
        if decided.state != "no store":
            # The tick or the election reports the store's errors.
            with suppress(JobguardError):
                self._handover.carry_out(decided, fence, suspects_broker=self._suspects_broker())
        if fence is not None:
            return self._lead(fence, is_healthy=decided.is_healthy)
        if decided.action is not BeatAction.HOLD and decided.action is not BeatAction.LEAD:
            self._stop_leading()
        return self._wait()

    def _suspects_broker(self) -> bool:
        if self.term is None:
            return False
        # A deploy may stop the broker in its hold.
        is_down = self._services.broker.is_down and not self.term.definitions.hold.excuses(datetime.now(UTC))
        return is_down or self.term.dispatcher.waits_for_broker()

    def _lead(self, fence: Fence, *, is_healthy: bool) -> float:
        if (term := self._term_of(fence)) is None:
            self._contact.in_touch()
            self._worked_at = time.monotonic()
            return _FOLLOW_S
        try:
            pause = term.step(
                self._services.leftovers.found,
                after_outage=self._contact.was_just_down(),
                just_joined=time.monotonic() < self._election.campaigning_since + WORKERS_REPORT_S,
            )
        except LeadershipEnded, NamespaceTaken:
            self._election.resign()
            self._stop_leading()
            return _FOLLOW_S
        except AwaitsStandbys:
            pause = _FOLLOW_S
        except Stale as error:
            logger.warning("jobguard: %s was changed meanwhile; reading the store again", error)
            term.start_over()
            return _STALE_S
        self._contact.in_touch()
        self._worked_at = time.monotonic()
        self._ticks_led += is_healthy
        return pause

    def _send(self, publisher: Publisher, message: RunToSend) -> SendResult:
        result = self.source.send(publisher, message)
        if self._services.redbeat and result.has_left:
            self._services.redbeat.note_sent(message.record)
        return result

    def _wait(self) -> float:
        """Wait for the leadership. After an error, find out first whether the store is back."""
        if not self._contact.error:
            self._election.wait(_FOLLOW_S)
            return 0.0
        if self._store_answers():
            try_to_write(self._client)
            self._contact.in_touch()
        else:
            self._contact.send_due()
        return _FOLLOW_S

    def _store_answers(self, timeout: float = _ANSWER_S) -> bool:
        try:
            probe_store(self._client, timeout)
        except Unavailable:
            return False
        return True

    # --- terms ---

    def _term_of(self, fence: Fence) -> Term | None:
        """Return this beat's term. A new one begins after each election, and when the code's jobs change.

        Returns None while the workers replay their claims after a failover.
        """
        if any(at - datetime.now(UTC) > GRACE for at in self._registered.values()):
            # The clocks were ahead. With that time, this beat would outrank the next deploy.
            self._registered = {}
            self.end_term()
        if self.term and (self.term.store.fence, self.term.loaded_at) == (fence, self.source.loaded_at):
            return self.term
        self.end_term()
        if (past := self._roll_call.past()) is None:
            return None
        store = LeaderStore(self._client, self._keys, fence, self._election.clock, past)
        registration = Registration(
            store,
            version=self._settings.schedule_version,
            registered=self._registered_at(),
            host=beat_name(),
            project=self._owner.project,
            source=self.source.name,
            elected=datetime.now(UTC),
            made_way=self._made_way,
        )
        cut_off_workers = CutOffWorkers(self._app, store, self._services.promises.quiet_s)
        self.term = Term(self._lasting, registration, cut_off_workers)
        return self.term

    def _stop_leading(self) -> None:
        if self.term is not None:
            logger.warning("jobguard: this beat is no longer the leader")
        self.end_term()

    def end_term(self) -> None:
        if self.term is not None:
            self.term.end()
        self.term = None

    def _code(self) -> Deploy:
        return Deploy(version=self._settings.schedule_version, registered=self._registered_at())

    def _registered_at(self) -> datetime:
        """Return when this beat loaded its jobs, by the store's clock."""
        loaded_at = self.source.loaded_at
        if loaded_at not in self._registered:
            # This host's own clock may be hours off just after the host has booted.
            now = store_time(self._client)
            self._registered = {loaded_at: now - timedelta(seconds=boottime() - loaded_at)}
        return self._registered[loaded_at]
