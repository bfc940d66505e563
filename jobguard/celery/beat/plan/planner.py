"""Plan each due run in the store, and only then have its message published, while this beat leads.

One transaction writes the run, and moves the job's cursor: the time up to which the job is planned. If the
leader dies after that, its successor finds the open run and publishes it.

Jobs that are due together are planned and published part by part, so workers start while the leader plans.
"""

import heapq
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import batched

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.full_store import is_store_full
from jobguard.celery.beat.leader_store import AFTER_FAILURE, LeaderStore, Stale, isolated
from jobguard.celery.beat.plan import planning
from jobguard.celery.beat.plan.planning import PlanFacts
from jobguard.celery.beat.schedule.definitions import READ_TOGETHER, Definitions, Installation, Planned
from jobguard.celery.beat.schedule.job import ScheduledJob, occurrence_text
from jobguard.celery.beat.send.dispatcher import Dispatcher
from jobguard.errors import ServerError
from jobguard.etcd.txn import put_op
from jobguard.inputs.masking import error_text
from jobguard.jobs.times import next_look
from jobguard.observe.facts.awaited import FollowedJob, times_awaited
from jobguard.runs import beat_transactions
from jobguard.runs.after import After
from jobguard.runs.backlog import Backlog, backlog_of, is_lined_up
from jobguard.runs.holds import HoldPhase, HoldState
from jobguard.runs.keys import HOLD
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done, Open
from jobguard.runs.records.schedule import Control, Cursor
from jobguard.runs.records.worker import Worker
from jobguard.runs.restore import is_from_backup, may_have_run_until
from jobguard.runs.transaction_parts import TOGETHER, Led, Seen, Transaction, Written, only_if

logger = get_logger("jobguard.beat")

_RESTARTED = "the beats and workers have restarted"
_TICK = 1000
"""One tick plans at most this many jobs. Ten thousand may be due after a downtime, and a leader whose tick
takes too long resigns.
"""
_TICK_S = 5.0
"""After this time, a tick takes up no further job. A schedule that must be polled may take seconds."""
_UNSURE_AGAIN = timedelta(seconds=0.25)


@dataclass(frozen=True, slots=True)
class Plan:
    """The due runs of one job, with the transaction that writes them to the store."""

    job: str
    cursor: Cursor
    opens: list[Open]
    dones: list[Done]
    step: Transaction[Led]
    made_at: datetime


class _Agenda:
    """Holds the time at which each job is to be planned next."""

    def __init__(self) -> None:
        self._moments: dict[str, datetime] = {}
        # The heap also has outdated moments, which `take` skips.
        self._heap: list[tuple[datetime, str]] = []

    def put(self, name: str, moment: datetime | None) -> None:
        """Set when to plan the job next; None for never."""
        if moment is None:
            self._moments.pop(name, None)
        elif self._moments.get(name) != moment:
            self._moments[name] = moment
            heapq.heappush(self._heap, (moment, name))

    def take(self, now: datetime, limit: int) -> list[str]:
        """Remove and return up to `limit` jobs that are due by `now`, the earliest first."""
        names: list[str] = []
        while len(names) < limit and self._heap and self._heap[0][0] <= now:
            moment, name = heapq.heappop(self._heap)
            if self._moments.get(name) == moment:
                del self._moments[name]
                names.append(name)
        return names

    def next(self) -> datetime | None:
        return self._heap[0][0] if self._heap else None


@dataclass
class Planner:
    """Plans the jobs during one term of leadership, and gives their new runs to the `dispatcher`.

    `sent_offline` has, by job, the runs that were sent while the store was unreachable. `faults` says why
    each postponed job cannot be planned. The next run of a job in `_starving` may wait for a day: see
    planning.py. A job in `_lined_up` has a backlog: see runs/backlog.py.

    A new leader reads all jobs in one tick, however many there are. Meanwhile it calls `on_progress`, so that
    it is not taken for hanging.
    """

    store: LeaderStore
    definitions: Definitions
    dispatcher: Dispatcher
    sent_offline: Mapping[str, Collection[datetime]]
    on_planned: Callable[[list[Open], list[Done], datetime], None]
    on_progress: Callable[[], None]
    faults: dict[str, str] = field(default_factory=dict)
    _starving: set[str] = field(default_factory=set)
    _lined_up: Set[str] = frozenset()
    _agenda: _Agenda = field(default_factory=_Agenda)
    _leads_since: datetime | None = None

    # --- which jobs to plan ---

    def begin(self) -> None:
        """Continue where the last leader stopped, and install this beat's definitions if they are newer."""
        now = self.store.clock()
        self._leads_since = now
        self._agenda = _Agenda()
        self.faults = {}
        names = self.definitions.begin()
        self.read_hold()
        # The first plan comes before the recovery's first round, and must not overtake a backlog either.
        opened = readable(self.store.client.prefix(self.store.keys.prefix("open")).kvs, Open)
        self._lined_up = {record.job for record in opened if is_lined_up(record)}
        self._reconcile(names, now)

    def read_hold(self) -> None:
        """Find out whether a deploy holds the jobs, and confirm a new hold to the process that waits."""
        store = self.store
        keys = self.store.keys
        self.definitions.hold = state = HoldState.of(keys, store.client.prefix(keys.prefix(HOLD)).kvs)
        if (hold := state.active(store.clock())) and state.obeyed != hold.id:
            store.send(only_if([store.fence.holds()], put_op(keys.key(HOLD, "obeyed"), hold.id.encode())))
            logger.info("jobguard: %s holds all jobs, so no new run starts", hold.who)

    def end_hold_after_restart(self) -> None:
        """End a hold that only waits for a restart, once this beat and all workers are new."""
        store = self.store
        keys = self.store.keys
        state = self.definitions.hold
        hold = state.active(store.clock())
        if hold is None or hold.phase is not HoldPhase.AWAITS_RESTART:
            return
        # A beat with the old code would send the waiting runs with their old tasks and arguments.
        if self.definitions.registration.registered < hold.since:
            return
        if not hold.are_replaced(readable(store.client.prefix(keys.prefix("workers")).kvs, Worker)):
            return
        now = store.clock()
        host = self.definitions.registration.host
        audit = Audit(at=now, by=host, via="beat", action="end hold", target="all jobs", reason=_RESTARTED)
        writes = *state.ending(keys, now), put_op(keys.audit(now, hold.id), encode(audit))
        if store.send(only_if([store.fence.holds(), state.unchanged(keys)], *writes)):
            logger.info("jobguard: %s, so the hold by %s is over", _RESTARTED, hold.who)
        self.read_hold()

    def reload_jobs(self, *names: str) -> None:
        """Plan these jobs by their new definitions. Thousands may have changed, for example in an import."""
        for part in batched(names, READ_TOGETHER, strict=False):
            self.definitions.read_again(part)
            self._reconcile(part, self.store.clock())

    def _reconcile(self, names: Iterable[str], now: datetime) -> None:
        waiting: list[Installation] = []
        for count, name in enumerate(names, 1):
            if count % _TICK == 0:
                self.on_progress()
            # Install a renamed row before its old name is withdrawn, or it would look new to the next leader.
            if len(waiting) == TOGETHER or (waiting and name not in self.definitions.code):
                self._install(waiting)
                waiting = []
            with self._isolated(name):
                if installation := self.definitions.reconcile(name, now):
                    waiting.append(installation)
                else:
                    self._put_on_agenda(name)
        if waiting:
            self._install(waiting)

    def _install(self, part: Sequence[Installation]) -> None:
        if len(part) == 1:
            with self._isolated(part[0].job.name):
                self.definitions.install(part)
                self._put_on_agenda(part[0].job.name)
            return
        try:
            self.definitions.install(part)
        # One job may be at fault. Install each alone, so that only that job is postponed.
        except ServerError:
            for installation in part:
                self._install([installation])
            return
        for installation in part:
            self._put_on_agenda(installation.job.name)

    # --- when to plan a job ---

    def _isolated(self, name: str) -> AbstractContextManager[None]:
        return isolated(name, partial(self._postpone, name))

    def _postpone(self, name: str, error: Exception) -> None:
        self._agenda.put(name, self.store.clock() + AFTER_FAILURE)
        # A full store is not the fault of this job.
        if not is_store_full(error):
            self.faults[name] = f"planning it fails ({error_text(error)})"

    def _put_on_agenda(self, name: str) -> None:
        self.faults.pop(name, None)
        with self._isolated(name):
            self._agenda.put(name, self._next_look(name))

    def _next_look(self, name: str) -> datetime | None:
        if (planned := self.definitions.planned.get(name)) is None:
            return None
        job = planned.job
        cursor = planned.cursor
        if is_from_backup(cursor.record, self.store.cluster):
            # The first planning after a restore starts no run that is due by then, because it may have run
            # before. So plan at once. If we waited for the job's next run, that run would be left out, too.
            return self.store.clock()
        due = next_look(job.times, cursor.record.nominal)
        return due and due + job.delay

    # --- planning ---

    def plan_due(self, *, after_outage: bool = False) -> datetime | None:
        """Plan and publish due runs of a limited number of jobs. Return when the next job is due."""
        now = self.store.clock()
        until = time.monotonic() + _TICK_S
        # During a hold the cursors do not move, so each job catches up afterwards.
        if self.definitions.hold.active(now):
            return self.definitions.hold.end
        unsure = self._jobs_with_claims() if after_outage else ()
        due = deque[str]()
        for name in self._agenda.take(now, _TICK):
            # The job's claimed run may have ended during the outage. Wait for its report, or the next run
            # would be skipped.
            if name in unsure:
                self._agenda.put(name, now + _UNSURE_AGAIN)
            else:
                due.append(name)
        while due:
            planned = self._plan_part(due, now, until)
            for part in batched(planned, TOGETHER, strict=False):
                self.dispatcher.dispatch_all(part)
            if time.monotonic() >= until:
                break
        for name in due:
            self._agenda.put(name, now)
        return self._agenda.next()

    def note_waiting(self, starving: Iterable[str], lined_up: Set[str]) -> None:
        self._starving = set(starving)
        self._lined_up = lined_up

    def _jobs_with_claims(self) -> set[str]:
        claims = self.store.client.prefix(self.store.keys.prefix("active"), keys_only=True).kvs
        jobs = self.definitions.jobs
        names = {self.store.keys.parts(kv.key)[1] for kv in claims}
        return {name for name in names & jobs.keys() if jobs[name].policy.overlap == "skip"}

    def _plan_part(self, due: deque[str], now: datetime, until: float) -> list[Seen[Open]]:
        """Take the next jobs from `due`, and write their runs. Return those that wait for no other run."""
        plans: list[Plan] = []
        intent = self.dispatcher.intent()
        while due and len(plans) < TOGETHER:
            name = due.popleft()
            with self._isolated(name):
                if plan := self._plan_job(name, now, intent):
                    plans.append(plan)
                else:
                    self._put_on_agenda(name)
            if time.monotonic() >= until:
                break
        return [planned for part in _split_by_transaction(plans) for planned in self._write(part)]

    def _plan_job(self, name: str, now: datetime, intent: str) -> Plan | None:
        """Return the plan for a job's due runs; None if there is nothing to write."""
        # The job was postponed before its definition was chosen.
        if name not in self.definitions.planned:
            self._reconcile_alone(name, now)
        if (planned := self.definitions.planned.get(name)) is None:
            return None
        facts = self._facts(planned, now, intent)
        control = self.definitions.controls[name]
        due, following = planning.find_due(facts)
        if following == facts.cursor and not is_from_backup(facts.cursor, facts.cluster):
            return None
        backlog = Backlog()
        if planning.needs_backlog(facts.job, due, is_lined_up=name in self._lined_up):
            backlog = backlog_of(self.store.keys, name).send(self.store.client)
        before_rename = Backlog()
        if following.former:
            before_rename = backlog_of(self.store.keys, following.former).send(self.store.client)
        if not before_rename.runs:
            following = msgspec.structs.replace(following, former="")
        opens, dones = planning.records(facts, due, backlog, before_rename)
        if due.starts:
            self._starving.discard(name)
        following = msgspec.structs.replace(following, nonce=secrets.token_hex(8), cluster=facts.cluster)
        step = beat_transactions.plan(
            self.store.keys,
            self.store.fence,
            name,
            following,
            planned.cursor.mod_revision,
            opens,
            dones,
            schedule_mod=planned.revision,
            control_mod=control.mod_revision if control else 0,
            hold=self.definitions.hold,
        )
        return Plan(name, following, opens, dones, step, now)

    def _facts(self, planned: Planned, now: datetime, intent: str) -> PlanFacts:
        name = planned.job.name
        cursor = planned.cursor.record
        client = self.store.client
        control = self.definitions.controls[name]
        own = self.definitions.code.get(name)
        # Read the cluster only once. If the client finds a restored store before this plan is written, its
        # runs must still count as the old store's, because they may have happened there.
        cluster = self.store.cluster
        replaced_at = client.store_replaced_at
        offset = client.clock_offset()
        unsure_until = may_have_run_until(
            cursor, cluster, self.store.past, replaced_at=replaced_at, clock_offset=offset, now=now
        )
        return PlanFacts(
            job=planned.job,
            cursor=cursor,
            control=control.record if control else Control(),
            now=now,
            cluster=cluster,
            unsure_until=unsure_until,
            last_sent=own.last_sent if own else None,
            sent_offline=self.sent_offline.get(name, ()),
            was_faulty=name in self.faults,
            starves=name in self._starving,
            nonce=self.dispatcher.nonce,
            intent=intent,
            leads_since=self._leads_since,
            waited_at=self.dispatcher.waited_at,
            hold=self.definitions.hold,
            after=partial(self._after, planned.job),
        )

    def _after(self, job: ScheduledJob, nominal: datetime) -> After:
        if not job.policy.after:
            return {}
        planned = {name: self.definitions.planned.get(name) for name in job.policy.after}
        leaders = {name: FollowedJob(it.job.times, it.since) if it else None for name, it in planned.items()}
        return times_awaited(self.store.reader, leaders, job.times, nominal)

    def _reconcile_alone(self, name: str, now: datetime) -> None:
        self.definitions.read_again([name])
        if installation := self.definitions.reconcile(name, now):
            self.definitions.install([installation])

    def _write(self, plans: Sequence[Plan]) -> list[Seen[Open]]:
        try:
            outcomes = self.store.send_all([plan.step for plan in plans])
        # One job may be at fault. Write each plan alone, so that only that job is postponed.
        except ServerError:
            if len(plans) > 1:
                return [planned for plan in plans for planned in self._write([plan])]
            with self._isolated(plans[0].job):
                raise
            return []
        planned = []
        moved = []
        for plan, outcome in zip(plans, outcomes, strict=True):
            if isinstance(outcome, Written):
                planned += self._written(plan, outcome)
            else:
                moved.append(plan.job)
        if moved:
            raise Stale(", ".join(moved))
        return planned

    def _written(self, plan: Plan, written: Written) -> list[Seen[Open]]:
        """Note that a plan is in the store. Return its new runs that need not wait for another run."""
        revision = written.revision
        self.definitions.note_cursor(plan.job, Seen(plan.cursor, revision))
        self._put_on_agenda(plan.job)
        self.on_planned(plan.opens, plan.dones, plan.made_at)
        for done in plan.dones:
            run = occurrence_text(done.occurrence)
            logger.warning("jobguard: %s: %s, %s", run, done.verdict, done.reason)
        return [
            Seen(record, revision, revision)
            for record in plan.opens
            if not (
                record.takes_turns
                or record.awaits
                or record.published
                or record.occurrence in written.left_out
            )
        ]


def _split_by_transaction(plans: Iterable[Plan]) -> Iterator[list[Plan]]:
    part: list[Plan] = []
    for plan in plans:
        if len(plan.step.success) > TOGETHER:
            yield [plan]
            continue
        part.append(plan)
        if len(part) == TOGETHER:
            yield part
            part = []
    if part:
        yield part
