"""The scheduler that `celery beat` runs: plan each run in the store, then publish its message.

Any number of beats may run, and one of them leads. Other libraries hook into Celery's `apply_entry` and
`apply_async`, so each message still leaves through these. Our header and the task id are added last.

A subclass may send an entry several times, such as once for each tenant. The first message is the run. The
others are ordinary calls, so they are left out when the run is sent again.

Invariants:
- the constructor does not touch the store, because beat makes a second scheduler for its banner;
- no exception leaves `tick`, because it would end the process;
- no message is published before its run is planned in the store, except by `OfflineSender`.
"""

import copy
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import celery.beat
import msgspec
from celery.result import denied_join_result
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError

from jobguard.alarms.sender import BEAT, Sender, senders
from jobguard.celery import compat
from jobguard.celery.beat.allowed_tasks import AllowedTasks
from jobguard.celery.beat.answer_callers import Callers
from jobguard.celery.beat.broadcast import unguarded_if_broadcast
from jobguard.celery.beat.campaign import Campaign
from jobguard.celery.beat.changes import Changes
from jobguard.celery.beat.check_namespace import NamespaceOwner
from jobguard.celery.beat.entries import Job, jobs, stored_entry
from jobguard.celery.beat.heartbeat import Heartbeat
from jobguard.celery.beat.ignored_settings import check, without_effect
from jobguard.celery.beat.install_definitions import Definitions
from jobguard.celery.beat.keep_budget import BudgetKeeper
from jobguard.celery.beat.leader_transactions import LeadershipEnded, NamespaceTaken, Stale, isolated
from jobguard.celery.beat.overdue_log import Standby
from jobguard.celery.beat.plan_and_publish import Leader, OwnMessage, Sent
from jobguard.celery.beat.recover_runs import Upkeep
from jobguard.celery.beat.send_without_store import OfflineSender
from jobguard.celery.beat.sent_queues import SentQueues
from jobguard.celery.beat.summarise_jobs import Summaries
from jobguard.celery.beat.trim_history import HistoryLimits, HistoryTrimmer
from jobguard.celery.beat.unsent_entries import Leftovers, UnsentReport
from jobguard.celery.beat.workers_with_message import Fleet
from jobguard.celery.message_header import header_kept
from jobguard.celery.startup_errors import in_one_sentence
from jobguard.client import Client
from jobguard.errors import ConfigurationError, OutcomeUnknown, Unavailable, WrongCluster
from jobguard.etcd.txn import get_op
from jobguard.host.beat_pulse import Pulse
from jobguard.host.boot_clock import boottime
from jobguard.host.threads import green
from jobguard.operate.audited import store_time
from jobguard.runs.keys import Keys, Occurrence, task_id
from jobguard.runs.masking import error_text
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import CLEAN_UP, CODE, JOBS_MAX, SPLIT_THE_JOBS, TOO_MANY_JOBS
from jobguard.runs.recovery import PACE
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

_FOLLOW_S = 0.5
_STALE_S = 0.2
_UPKEEP_S, _UPKEEP_S_MAX = 0.5, 5.0
_OPEN_RUNS_PER_S = 250
_IDLE_S = 1.0
_TROUBLE_S = 0.5
_AWAY_S = 1.0
_WORKERS_REPORT_S = 5.0
"""After an outage of the store, workers write down within this time how their runs ended."""
_CONFIRM_S = 3.0
"""How long to wait for RabbitMQ's confirmation. A broker without memory never sends one, and the leader would
wait forever."""
_EXIT_S = 3.0
"""A beat that was closed has ended within this time, unless its SystemExit was swallowed."""
_REMEMBERED_MAX = 10_000
_ERROR_MAX = 300


@dataclass
class Term:
    """What this beat knows while it leads, from one election until it loses the lead.

    The beat keeps it through a short outage of the store, because the store may not know yet which messages
    were sent.
    """

    leader: Leader
    upkeep: Upkeep
    summaries: Summaries
    duties: dict[str, Callable[[], None]]  # each does its part every few seconds
    changes: Changes | None = None
    begun: bool = False  # False: read the store before the next step
    upkeep_at: float = 0.0

    def end(self) -> None:
        self.summaries.close()
        if self.changes is not None:
            self.changes.close()


@dataclass
class _Dispatch:
    """The run whose message is being published, and what became of the message."""

    record: Open
    is_repeat: bool  # a message of this run has left before
    sent: Sent = Sent.MAYBE
    calls: int = 0  # of `apply_async`
    broadcast: str = ""  # if the message was one, the reason for the run's verdict


class Scheduler(compat.ConnectsOnce, celery.beat.Scheduler):  # type: ignore[misc]
    """Celery's scheduler, but it plans runs in the store, and of all beats only the leader sends them."""

    max_interval = 1.0
    pace = PACE
    lock_key = None  # redbeat's receiver of beat_init asks every scheduler, and would wait for that lock
    _source = CODE

    @in_one_sentence()
    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        compat.check()
        self._settings = Settings.from_app(app)
        self._keys = Keys(self._settings.namespace)
        self._jobs: dict[str, Job] = {}
        self._entries: dict[str, Any] = {}  # the active entries, without a rejected change
        self._campaign: Campaign | None = None
        self._standby: Standby | None = None
        self._heartbeat: Heartbeat | None = None
        self._alarms: list[Sender] = senders(self._settings, BEAT)
        self._client: Client | None = None
        self._fleet: Fleet | None = None  # kept from term to term
        self._term: Term | None = None
        self._offline: OfflineSender | None = None
        self._sent_offline: dict[str, set[datetime]] = {}
        self._sent_queues = SentQueues()
        self._send_errors: dict[str, str] = {}
        self._dispatch: _Dispatch | None = None
        # Runs that had unguarded messages, with `_Dispatch.broadcast`. The store may not know of them.
        self._sent_unguarded: dict[Occurrence, str] = {}
        self._closing = False
        self._greenlet = _greenlet()
        self._closed_at = 0.0
        self._trouble = ""
        self._unanswered_at = 0.0
        self._identity = ""  # of the namespace, when this beat last led
        self._pulse = Pulse(self._settings.namespace)
        self._namespace_owner = NamespaceOwner(app, self._settings, self._own_jobs)
        self._leftovers = Leftovers(app, self._settings, lambda: self._term is not None)
        self._allowed = AllowedTasks(self._settings.allowed_tasks)
        self._budget = BudgetKeeper(self._settings, lambda: self._term is not None)
        self._loaded_at = boottime()
        self._registered: datetime | None = None
        self._schedule_filename = kwargs.get("schedule_filename")
        super().__init__(app, *args, **kwargs)

    def setup_schedule(self) -> None:
        """Load the beat entries and Celery's own.

        Raises ConfigurationError if one cannot be planned, or if the settings for the store are wrong.
        """
        self._store()
        check(self.app.conf.beat_schedule)
        for text in without_effect(self.app, self._schedule_filename):
            logger.info("jobguard: %s", text)
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        self._load_entries()

    def _load_entries(self) -> None:
        self.old_schedulers = copy.copy(self.schedule)
        self._jobs = jobs(self.app, self.schedule, self._settings)
        self._entries = copy.copy(self.schedule)
        self._loaded_at, self._registered = boottime(), None

    def _own_jobs(self) -> Mapping[str, Job]:
        return self._jobs

    def _registration(self) -> datetime:
        """Return when this beat loaded its entries, by the store's clock."""
        if self._registered is None:
            # This host's own clock may be hours off just after the host has booted.
            now = store_time(self._store())
            self._registered = now - timedelta(seconds=boottime() - self._loaded_at)
        return self._registered

    @property
    def info(self) -> str:
        where = ", ".join(self._settings.endpoints)
        return f"    . store -> {where} (namespace {self._settings.namespace})"

    # --- turns ---

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Do what is due. Return the seconds until the next tick. Raises only SystemExit, after `close`."""
        # Beat's signal handler raises SystemExit in whatever code runs at that moment. If that is a finalizer
        # (`__del__`), Python ignores the exception, and beat does not end. So raise it again.
        if self._closing and time.monotonic() - self._closed_at > _EXIT_S:
            raise SystemExit
        self._greenlet = _greenlet()  # gevent may have patched the process since its start
        pause = self._guarded_turn()
        if self._campaign is not None and self._campaign.met_another_cluster:
            return pause  # no pulse, so health checks fail: two stores are behind the endpoints
        trouble = self._trouble or (self._campaign.trouble if self._campaign else "")
        self._pulse.tick(
            "leader" if self._term is not None else "follower",
            trouble,
            stands_back=self._campaign is not None and self._campaign.stands_back,
        )
        return pause

    def _guarded_turn(self) -> float:
        try:
            return min(self._turn(), self.max_interval)
        except WrongCluster as error:
            self._report(f"jobguard: nothing is planned: {error}")
        except (Unavailable, OutcomeUnknown) as error:
            self._unanswered_at = time.monotonic()
            self._report(f"jobguard: nothing is planned while the store does not answer: {error}")
            self._send_offline()
        except Exception:
            # An exception out of tick would end beat, and with it every job. The next turn starts from what
            # the store holds.
            logger.exception("jobguard: this tick of the scheduler failed; the next one starts over")
        if self._term is not None:
            self._term.begun = False
        return _TROUBLE_S

    def _turn(self) -> float:
        if self._closing:
            return _FOLLOW_S
        term = self._current_term()
        if term is None:
            if self._offline is not None:
                self._stop_or_send_offline()
                return _FOLLOW_S
            self._ensure_campaign().wait_for_lead(_FOLLOW_S)
            return 0.0
        try:
            pause = self._lead(term)
            self._ensure_campaign().turn_finished()
            if self._heartbeat is not None:
                self._heartbeat.turn_finished()
            return pause
        except (LeadershipEnded, NamespaceTaken):
            logger.warning("jobguard: this beat is no longer the leader")
            self._ensure_campaign().resign(term.leader.fence)
            self._end_term()
        except Stale as error:
            logger.warning("jobguard: %s was changed meanwhile; reading the store again", error)
            term.begun = False
            return _STALE_S
        return _FOLLOW_S

    def _current_term(self) -> Term | None:
        """Return this beat's term of leadership, a new one after each election; None if it does not lead."""
        campaign = self._ensure_campaign()
        fence = campaign.fence()
        if self.schedule != self.old_schedulers:  # schedules_equal would compare entries with themselves
            self._reload_entries()
        if fence is None:
            if campaign.may_recover():
                return None
            if self._term is not None:
                logger.warning("jobguard: this beat is no longer the leader")
            self._end_term()
        elif self._term is None or self._term.leader.fence != fence:
            self._end_term()
            self._term = self._new_term(fence)
        return self._term

    def _new_term(self, fence: Fence) -> Term:
        settings, client = self._settings, self._store()
        definitions = Definitions(
            client,
            self._keys,
            fence,
            self._own_jobs(),
            version=settings.schedule_version,
            registered=self._registration(),
            host=f"{socket.gethostname()} pid {os.getpid()}",
            project=self._namespace_owner.project,
            source=self._source,
        )
        clock = self._ensure_campaign().clock
        leader = Leader(
            definitions, self._publish, clock, self._sent_offline, self._sent_queues.by_job, self._send_errors
        )
        self._fleet = self._fleet or Fleet(self.app, client, self._keys)
        self._fleet.begin_term(fence)
        age = timedelta(days=settings.history_days)
        limits = HistoryLimits(settings.history_count, age, settings.audit_count)
        summaries = Summaries(leader)
        duties = {
            "the history": HistoryTrimmer(leader, limits).round,
            "the summaries of the jobs": summaries.round,
            "the callers of runs without a result": Callers(self.app, leader).round,
            "the report of entries that are not sent": UnsentReport(
                leader, partial(self._unsent_or_refused, leader)
            ).round,
        }
        return Term(leader, Upkeep(leader, self._fleet, self.pace), summaries, duties)

    def _unsent_or_refused(self, leader: Leader) -> tuple[Mapping[str, str], str]:
        reasons, unreadable = self._unsent()
        refused = self._allowed.refused(leader.jobs, self._own_jobs())
        from_store = {
            name: why for name, why in refused.items() if not self._can_read_entry(leader.jobs.get(name))
        }
        return {**reasons, **from_store}, unreadable

    def _can_read_entry(self, job: Job | None) -> bool:
        """Whether this beat can get a job's message from the project's own scheduler, not the store."""
        return job is not None and job.source == self._source != CODE

    def _unsent(self) -> tuple[Mapping[str, str], str]:
        """Return why each entry is not sent, by name, and why the entries cannot be read, if that is so."""
        return self._leftovers.found(), ""

    def _stop_or_send_offline(self) -> None:
        if self._store_is_away():
            self._send_offline()
        else:
            self._offline = None  # another beat may lead by now

    def _send_offline(self) -> None:
        """Send the due jobs with `no_quorum: run-unguarded`, if this beat led when the store went down."""
        if self._offline is None and self._term is not None and self._term.begun:
            self._offline = OfflineSender(self._term.leader, self._sent_offline)
        if self._offline is not None:
            self._offline.send_due()

    def _store_is_away(self) -> bool:
        try:
            self._store().txn(success=[get_op(self._keys.deploy())], timeout=_AWAY_S)
        except (Unavailable, OutcomeUnknown):
            return True
        return False

    def _end_term(self) -> None:
        if self._term is not None:
            self._term.end()
        self._term = None

    def _reload_entries(self) -> None:
        """Load entries that were changed while beat runs. If one cannot be planned, keep all the old ones."""
        try:
            self._load_entries()
        except ConfigurationError as error:
            logger.error("jobguard: the schedule was changed, but the previous one stays active: %s", error)
        else:
            self._end_term()

    def _lead(self, term: Term) -> float:
        self._apply_changes(term)
        if not term.begun:
            self._begin(term)
        upcoming = term.leader.plan_due()
        if time.monotonic() >= term.upkeep_at:
            term.upkeep.round(store_was_away=self._store_was_away())
            term.upkeep_at = time.monotonic() + _upkeep_pause_s(len(term.upkeep.open_runs))
            for name, duty in term.duties.items():
                with isolated(name):
                    duty()
        self._report("")
        pause = term.upkeep_at - time.monotonic()
        if upcoming is not None:
            pause = min(pause, (upcoming - _now()).total_seconds())
        return max(pause, 0.0)

    def _store_was_away(self) -> bool:
        # After an outage, a beat enters the election again, because its lease has expired.
        heard_since = max(self._unanswered_at, self._ensure_campaign().campaigning_since)
        return time.monotonic() - heard_since < _WORKERS_REPORT_S

    def _begin(self, term: Term) -> None:
        term.end()
        term.leader.begin()
        term.changes = Changes(self._store())
        watched = {
            self._keys.prefix("schedules"): True,
            self._keys.prefix("controls"): True,  # `OfflineSender` cannot ask whether a job is paused
            self._keys.deploy(): False,
        }
        term.changes.start(watched, term.leader.definitions.revision)
        term.begun, self._offline = True, None
        self._identity = term.leader.definitions.identity
        count = len(term.leader.jobs)
        logger.info("jobguard: this beat leads and plans %d %s", count, "job" if count == 1 else "jobs")
        if count > JOBS_MAX:
            logger.warning("jobguard: the schedule has %d jobs. %s: %s", count, TOO_MANY_JOBS, SPLIT_THE_JOBS)
        if term.leader.definitions.is_code_current and not term.leader.jobs.keys() - {CLEAN_UP}:
            logger.warning(
                "jobguard: the schedule has no jobs; is this the right app, and the right scheduler?"
            )

    def _apply_changes(self, term: Term) -> None:
        if not term.begun or term.changes is None:
            return
        new, definitions = [], term.leader.definitions
        for kv in term.changes.take():
            if kv.key.startswith(self._keys.prefix("controls")):
                definitions.note_control(kv)
            elif not definitions.has_seen(kv):
                new.append(kv)
        if term.changes.missed_some() or any(kv.key == self._keys.deploy() for kv in new):
            term.begun = False
            return
        term.leader.reload_jobs(*dict.fromkeys(self._keys.parts(kv.key)[1] for kv in new))

    def _ensure_campaign(self) -> Campaign:
        if self._campaign is None:
            owner, source = self._namespace_owner, "" if self._source == CODE else self._source
            self._campaign = Campaign(self._settings, owner.before_leading, owner.is_unsure, source)
            self._standby = Standby(self._settings, lambda: self._term is not None, self._stand_back)
            self._standby.start()
            self._budget.start()
            if self._settings.heartbeat:
                self._heartbeat = Heartbeat(self._settings.heartbeat)
                self._heartbeat.start()
            for sender in self._alarms:
                sender.start(may_send=lambda: not self._ensure_campaign().stands_back)
        return self._campaign

    def _stand_back(self, client: Client) -> bool:
        """Leave the election if another project owns the namespace. Return whether this beat has left it."""
        campaign = self._ensure_campaign()
        if not campaign.stands_back and self._namespace_owner.objection(client, ask_workers=False):
            campaign.resign()
            return True
        return campaign.stands_back

    def _store(self) -> Client:
        if self._client is None:
            self._client = Client.from_settings(self._settings)
        return self._client

    def close(self) -> None:
        # Resign, so that another beat can lead at once. Beat calls this twice, the first time in its signal
        # handler. The signal may have interrupted a turn anywhere, so do not wait for that turn.
        if not self._closing:
            self._closing, self._closed_at = True, time.monotonic()
        if _greenlet() is not self._greenlet:
            # Under gevent, the handler runs in the hub, where nothing may wait, or in a background greenlet
            # that may hold what closing waits for. The second call does the rest.
            return
        if self._campaign is not None:
            self._campaign.close()
        if self._standby is not None:
            self._standby.close()
        if self._heartbeat is not None:
            self._heartbeat.close()
        for sender in self._alarms:
            sender.close()
        self._leftovers.close()
        self._budget.close()
        self._pulse.close()
        super().close()

    # --- publishing ---

    def _publish(self, record: Open, job: Job) -> Sent | OwnMessage:
        """Publish a run's message as Celery's own beat would, and return what became of it."""
        self._send_errors.pop(record.job, None)
        if record.eta is None:  # an operator started it, and the store does not have the message's options
            record = msgspec.structs.replace(record, eta=job.timing.start(record.nominal))
        try:
            producer = self.producer
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.error(
                "jobguard: no connection to the broker; %s is published later: %s", record.job, error
            )
            return Sent.NO
        return self._send(record, job, producer)

    def _refusal(self, job: Job) -> str:
        """Return why `jobguard_allowed_tasks` forbids sending this job, or an empty string."""
        return self._allowed.refusal(job, self._own_jobs())

    def _send(self, record: Open, job: Job, producer: Any) -> Sent | OwnMessage:
        if refusal := self._refusal(job):
            return OwnMessage(refused=refusal)
        before = self._sent_unguarded.get(record.occurrence)
        if before:
            return OwnMessage(unguarded=before)
        entry = self._entry(job)
        dispatched = copy.copy(entry)
        dispatched.options = _copied(entry.options)
        is_repeat = before is not None or (record.published, record.n, record.r) != (0, 1, 0)
        dispatch = self._dispatch = _Dispatch(record, is_repeat)
        try:
            self.apply_entry(dispatched, producer=producer)
        finally:
            self._dispatch = None
        if dispatch.sent is not Sent.YES:
            return dispatch.sent
        if self.schedule.get(job.name) is entry:
            # Celery replaces an entry that was sent. That is no change of the schedule.
            self._entries[job.name] = self.old_schedulers[job.name] = self.reserve(entry)
        if dispatch.broadcast or dispatch.calls > 1:
            self._sent_unguarded[record.occurrence] = dispatch.broadcast
            if len(self._sent_unguarded) > _REMEMBERED_MAX:
                del self._sent_unguarded[next(iter(self._sent_unguarded))]
        return OwnMessage(unguarded=dispatch.broadcast) if dispatch.broadcast else Sent.YES

    def _entry(self, job: Job) -> Any:
        if job.stored is None:
            return self._entries[job.name]
        return self.Entry(**stored_entry(job.stored), app=self.app)

    def apply_async(self, entry: Any, producer: Any = None, advance: bool = True, **kwargs: Any) -> Any:
        """Publish an entry, with jobguard's header and task id."""
        dispatch = self._dispatch
        # A beat reads no results. Otherwise Celery would subscribe to each, and wait while Redis is down.
        with denied_join_result():
            if dispatch is None:
                return super().apply_async(entry, producer=producer, advance=advance, **kwargs)
            dispatch.calls += 1
            apply = self._apply_planned if dispatch.calls == 1 else self._apply_further
            return apply(dispatch, entry, producer, **kwargs)

    def _apply_further(self, dispatch: "_Dispatch", entry: Any, producer: Any, **kwargs: Any) -> Any:
        # If the run's own message has failed, the run is sent again, and this message leaves then.
        if dispatch.is_repeat or dispatch.sent is not Sent.YES:
            return None
        entry = copy.copy(entry)
        entry.options = self._options(dispatch.record, entry.options, is_run=False)
        return super().apply_async(entry, producer=producer, advance=False, **kwargs)

    def _apply_planned(self, dispatch: "_Dispatch", entry: Any, producer: Any, **kwargs: Any) -> Any:
        entry = copy.copy(entry)
        # Only now, because hooks may have changed the options until here.
        entry.options = self._options(dispatch.record, entry.options)
        try:
            ours = entry.options
            with (
                header_kept(ours["task_id"], lambda: ours["headers"][HEADER]),
                unguarded_if_broadcast(self.app, ours["headers"][HEADER]) as reasons,
            ):
                result = super().apply_async(entry, producer=producer, advance=False, **kwargs)
        except Exception as error:
            dispatch.sent = self._after_failure(dispatch.record.job, error)
            raise
        dispatch.sent, dispatch.broadcast = Sent.YES, reasons[0] if reasons else ""
        return result

    def _after_failure(self, job: str, error: Exception) -> Sent:
        wrapped = error.__context__ if isinstance(error, celery.beat.SchedulingError) else None
        self._send_errors[job] = error_text(wrapped or error)[:_ERROR_MAX]
        return Sent.UNANSWERED if _is_unanswered(error, self.connection.connection_errors) else Sent.MAYBE

    def _options(self, record: Open, options: dict[str, Any], *, is_run: bool = True) -> dict[str, Any]:
        changed = self._timed(record, options)
        changed["headers"] = {
            **(options.get("headers") or {}),
            HEADER: self._header(record) if is_run else None,
        }
        if is_run:
            changed["task_id"] = task_id(self._settings.namespace, record.occurrence, record.n)
        changed.setdefault(compat.confirm_option(), changed.pop("confirm_timeout", _CONFIRM_S))
        return changed

    def _header(self, record: Open) -> dict[str, Any]:
        return header(
            self._settings.namespace,
            record.occurrence,
            record.n,
            record.overlap,
            identity=self._identity,
            published=record.published,
            without_store=self._offline is not None,
        )

    def _timed(self, record: Open, options: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of an entry's options, with the times and the retry of this run."""
        changed = _copied(options)
        if record.r:
            changed["retries"] = record.r
        if record.eta:  # a countdown would start again with each message
            changed |= {"countdown": None, "eta": record.eta if record.eta > _now() else None}
        if record.expires:
            changed["expires"] = record.expires
        return changed

    def _report(self, trouble: str) -> None:
        if trouble and not self._trouble:
            logger.error("%s", trouble)
        elif self._trouble and not trouble:
            logger.info("jobguard: the store is reachable again")
        self._trouble = trouble


def _upkeep_pause_s(open_runs: int) -> float:
    """A round reads all open runs. After a large burst, frequent rounds would slow the workers down."""
    return min(max(_UPKEEP_S, open_runs / _OPEN_RUNS_PER_S), _UPKEEP_S_MAX) if open_runs else _IDLE_S


def _copied(options: dict[str, Any]) -> dict[str, Any]:
    # Hooks may change the options and headers of a message. The job must not change with them.
    headers = options.get("headers")
    return {**options, "headers": {**headers}} if headers else {**options}


def _is_unanswered(error: BaseException | None, connection_errors: tuple[type[Exception], ...]) -> bool:
    """Return whether an error means that the broker is down or silent, not that it rejected one message."""
    while error is not None:
        if isinstance(error, TimeoutError):
            return True
        # Kombu wraps the broker's errors. A task's own `apply_async` may raise others, as from a database.
        if isinstance(error, OperationalError) and isinstance(error.__cause__, connection_errors):
            return True
        error = error.__cause__ or error.__context__
    return False


def _greenlet() -> object:
    """Return the current greenlet if gevent has turned threads into greenlets, and None otherwise."""
    return sys.modules["gevent"].getcurrent() if green() else None


def _now() -> datetime:
    return datetime.now(UTC)
