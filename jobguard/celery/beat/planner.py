"""Plan each due run in the store, and only then publish its message, while this beat leads.

One transaction writes the run, and moves the job's cursor: the time up to which the job is planned. Then the
leader publishes the message, and notes that in the run's record.

If the leader dies before it publishes, its successor finds the open run and publishes it. If it dies before
it writes the note, its successor may publish a second message. Workers start only one of the two.

Jobs that are due together are planned and published part by part, so workers start while the leader plans.
Before it publishes a run, its nonce, a random id, is in the record's field `planner`. If that field is empty,
a successor knows that the message was never sent.
"""

import heapq
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from typing import TypeVar

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.beat.definitions import READ_TOGETHER, Definitions, Installation
from jobguard.celery.beat.entries import Job, occurrence_text
from jobguard.celery.beat.leader_store import AFTER_FAILURE, LONG_AGO, Stale, isolated, send, send_all
from jobguard.client import Client
from jobguard.errors import ServerError
from jobguard.jobs.polled import Polled
from jobguard.jobs.times import DAY, Due, next_look, period_after
from jobguard.runs import beat_transactions
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Done, Open, Verdict
from jobguard.runs.records.schedule import Control, Cursor
from jobguard.runs.restore import RESTORED, is_from_backup, may_have_run_until
from jobguard.runs.state import RunState, states_of
from jobguard.runs.transaction_parts import TOGETHER, Fence, Led, Seen, Transaction, Written

logger = get_logger("jobguard.beat")
T = TypeVar("T")


# --- Backlog ------------------------------------------------------------------------------------------------
# Decide how a new run waits if no worker was free for the earlier runs of its job.
# With a long `expires`, several runs of a job may wait for a worker. If all their messages were in the queue,
# several pool processes would get them at once, and the policy `overlap: skip` would drop all but one. So
# only the first is published, and the others wait for their turn in the store.
# By default, a run is dropped after one period. If its queue stays longer than that, the job *starves*,
# whereas plain Celery would run it late. So one of its runs at a time may wait for a day.

_PERIOD_MIN = timedelta(seconds=2)
"""The leader publishes at most two waiting runs of a job per second, so a faster job would never catch up."""


def keeps_backlog(job: Job, nominal: datetime) -> bool:
    """Return whether runs of this job line up while no worker starts them."""
    return (
        job.policy.overlap == "skip"
        and job.outwaits_period(nominal)
        and period_after(job.times, nominal) >= _PERIOD_MIN
    )


def joins_backlog(job: Job, nominal: datetime, now: datetime, others: Collection[RunState]) -> bool:
    """Return whether the run that is due at `nominal` waits for `others`, the open runs of its job."""
    period, behind = period_after(job.times, nominal), False
    for each in others:
        if each.open is None or each.gave_way:
            continue
        record = each.open.record
        if record.unguarded:
            return False  # a worker without jobguard never reports that the next run's turn has come
        if record.claimed or (each.running and now - each.running.record.since >= period):
            return False  # this is a real overlap, and the backlog of a slow job would grow without end
        behind = behind or not each.begun or record.overlap == "wait"
    return behind


def starving(runs: Iterable[RunState], is_held_up: Callable[[Open], bool], now: datetime) -> set[str]:
    """Return the jobs with a run that busy workers have held up for half its time, and none with a day."""
    found: set[str] = set()
    served: set[str] = set()
    for record in (each.open.record for each in runs if each.open and not each.begun):
        if record.deadline is None or record.claimed:
            continue
        if record.deadline - record.nominal >= DAY:
            served.add(record.job)
        elif record.deadline - now <= now - record.nominal and is_held_up(record):
            found.add(record.job)
    return found - served


# --- Leader -------------------------------------------------------------------------------------------------

MessageKey = tuple[str, datetime, int, int]  # job, planned time, attempt, retry

_WITHOUT_BROKER = timedelta(seconds=5)
_TICK = 1000
"""Jobs planned in one tick. Ten thousand may be due after a downtime, and a leader whose tick takes too long
resigns."""
_TICK_S = 5.0
"""After so long, a tick takes up no further job. A schedule that can only be polled may take seconds."""
_UNSURE_AGAIN = timedelta(seconds=0.25)


class Sent(Enum):
    """What became of a message that the leader tried to publish."""

    YES = auto()
    NO = auto()  # there is no connection to the broker
    NOT_YET = auto()  # not tried, for a reason that concerns this job alone
    REJECTED = auto()  # by Celery or by the broker, so it has not arrived
    MAYBE = auto()
    UNANSWERED = auto()  # perhaps sent, but the broker is silent or gone, so the next message has to wait


@dataclass(frozen=True, slots=True)
class OwnMessage:
    """What a project's own scheduler did with a run: it sent it under `task_id`, or it is `unguarded`.

    A broadcast is `unguarded`, too, whichever scheduler sent it.

    No beat sends such a run again. That would repeat whatever else the scheduler does for a message.
    """

    task_id: str = ""
    unguarded: str = ""  # why no worker can claim the run
    refused: str = ""  # why this beat must not send any message for the run


def has_left(sent: Sent | OwnMessage) -> bool:
    """Return whether a run counts as sent, with or without our header."""
    return not sent.refused if isinstance(sent, OwnMessage) else sent is Sent.YES


@dataclass(frozen=True, slots=True)
class Plan:
    """The due runs of one job, with the transaction that writes them to the store."""

    job: str
    cursor: Cursor
    opens: list[Open]
    dones: list[Done]
    step: Transaction[Led]


class _Agenda:
    """Holds the time at which each job is to be planned next."""

    def __init__(self) -> None:
        self._moments: dict[str, datetime] = {}
        self._heap: list[tuple[datetime, str]] = []  # also holds moments that were changed since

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
class Leader:
    """Plans and publishes the jobs during one term of leadership."""

    definitions: Definitions
    publish: Callable[[Open, Job], Sent | OwnMessage]
    clock: Callable[[], datetime]
    # Planned times, by job, of runs that were sent while the store was unreachable, and are not published
    # again.
    sent_offline: Mapping[str, Collection[datetime]] = field(default_factory=dict)
    queues: Mapping[str, str] = field(default_factory=dict)  # by job, where its last message went
    errors: Mapping[str, str] = field(default_factory=dict)  # by job, why its last message failed
    nonce: str = field(default_factory=lambda: secrets.token_hex(8))
    starving: set[str] = field(default_factory=set)  # jobs whose next run may wait for a day
    _agenda: _Agenda = field(default_factory=_Agenda)
    _attempted: set[MessageKey] = field(default_factory=set)  # messages that may be out
    _paused: dict[MessageKey, datetime] = field(default_factory=dict)  # not to be sent again before then
    _broker_down_until: datetime = LONG_AGO

    @property
    def client(self) -> Client:
        return self.definitions.client

    @property
    def keys(self) -> Keys:
        return self.definitions.keys

    @property
    def fence(self) -> Fence:
        return self.definitions.fence

    @property
    def jobs(self) -> dict[str, Job]:
        return self.definitions.jobs

    def send(self, step: Transaction[T]) -> T:
        return send(self.client, step)

    def begin(self) -> None:
        """Continue where the last leader stopped, and install this beat's definitions if they are newer."""
        now, self._agenda = self.clock(), _Agenda()
        self._choose_definitions(self.definitions.begin(), now)

    def reload_jobs(self, *names: str) -> None:
        """Plan these jobs by their new definitions. Thousands may have changed, for example in an import."""
        for position in range(0, len(names), READ_TOGETHER):
            part = names[position : position + READ_TOGETHER]
            self.definitions.read_again(part)
            self._choose_definitions(part, self.clock())

    def _choose_definitions(self, names: Iterable[str], now: datetime) -> None:
        waiting: list[Installation] = []
        for name in names:
            # Install a renamed row before its old name is withdrawn, or it would look new to the next leader.
            if len(waiting) == TOGETHER or (waiting and name not in self.definitions.code):
                self._install(waiting)
                waiting = []
            with self._isolated(name):
                if installation := self.definitions.choose(name, now):
                    waiting.append(installation)
                else:
                    self._put_on_agenda(name)
        if waiting:
            self._install(waiting)

    def _install(self, part: Sequence[Installation]) -> None:
        try:
            self.definitions.install(part)
        except ServerError:
            # One job may be at fault. Install them one by one, so that only that job is postponed.
            if len(part) == 1:
                self._set_aside(part[0].job.name)
                return
            for each in part:
                self._install([each])
            return
        for each in part:
            self._put_on_agenda(each.job.name)

    # --- when to plan a job ---

    @contextmanager
    def _isolated(self, name: str) -> Iterator[None]:
        """If the `with` block raises an error of this job alone, log it, and plan the job again later."""
        with isolated(name):
            yield
            return
        self._agenda.put(name, self.clock() + AFTER_FAILURE)

    def _set_aside(self, name: str) -> None:
        logger.exception("jobguard: %s is postponed for %d s", name, AFTER_FAILURE.total_seconds())
        self._agenda.put(name, self.clock() + AFTER_FAILURE)

    def _put_on_agenda(self, name: str) -> None:
        with self._isolated(name):
            self._agenda.put(name, self._next_look(name))

    def _next_look(self, name: str) -> datetime | None:
        cursor = self.definitions.cursors.get(name)
        if cursor is None:
            return None
        if is_from_backup(cursor.record, self.definitions.cluster):
            # The first planning after a restore starts no run that is due by then, because it may have run
            # before. So plan at once. At the next due time, that run would be left out, too.
            return self.clock()
        job = self.jobs[name]
        due = next_look(job.times, cursor.record.nominal)
        return due and due + job.delay

    # --- planning ---

    def plan_due(self, *, after_outage: bool = False) -> datetime | None:
        """Plan and publish due runs of a limited number of jobs. Return when the next job is due."""
        now, until = self.clock(), time.monotonic() + _TICK_S
        unsure = self._jobs_with_claims() if after_outage else ()
        due = deque[str]()
        for name in self._agenda.take(now, _TICK):
            if name in unsure:  # its run may have ended in the outage, so it must not make the next one skip
                self._agenda.put(name, now + _UNSURE_AGAIN)
            else:
                due.append(name)
        while due:
            planned = self._plan_part(due, now, until)
            for position in range(0, len(planned), TOGETHER):
                self._publish_part(planned[position : position + TOGETHER])
            if time.monotonic() >= until:
                break
        for name in due:
            self._agenda.put(name, now)
        return self._agenda.next()

    def _jobs_with_claims(self) -> set[str]:
        claims = self.client.prefix(self.keys.prefix("active"), keys_only=True).kvs
        names = {self.keys.parts(kv.key)[1] for kv in claims} & self.jobs.keys()
        return {name for name in names if self.jobs[name].policy.overlap == "skip"}

    def _plan_part(self, due: deque[str], now: datetime, until: float) -> list[Seen[Open]]:
        """Take the next jobs from `due`, and write their runs. Return those that wait for no other run."""
        plans: list[Plan] = []
        planner = self.nonce if self._broker_down_until <= self.clock() else ""
        while due and len(plans) < TOGETHER:
            name = due.popleft()
            with self._isolated(name):
                if plan := self._plan_job(name, now, planner):
                    plans.append(plan)
                else:
                    self._put_on_agenda(name)
            if time.monotonic() >= until:
                break
        return [planned for part in _split_by_transaction(plans) for planned in self._write(part)]

    def _plan_job(self, name: str, now: datetime, planner: str) -> Plan | None:
        definitions = self.definitions
        if name not in definitions.cursors:  # it was set aside before it was understood
            definitions.reload(name, now)
        job, cursor = self.jobs.get(name), definitions.cursors.get(name)
        if job is None or cursor is None:
            return None
        # Ask only once. If the client finds a restored store before this plan is written, the runs in it must
        # still count as from the old one, because they may have happened there.
        cluster = definitions.cluster
        seen, ahead = self.client.store_replaced_at, self.client.clock_offset()
        older = is_from_backup(cursor.record, cluster)
        elsewhere = may_have_run_until(cursor.record, cluster, replaced_at=seen, clock_offset=ahead, now=now)
        until = elsewhere if older and elsewhere else now
        polled = job.times if isinstance(job.times, Polled) else None
        if polled:
            polled.resume(cursor.record.nominal, cursor.record.not_due_at)
        found = job.due(cursor.record.nominal, self._plan_until(name, cursor.record.nominal, until))
        reached = found.upto or cursor.record.nominal
        not_due_at = polled.not_due_at(reached) if polled else None
        if found.upto is None and not older and not_due_at == cursor.record.not_due_at:
            return None
        if elsewhere:
            found = found.not_started(RESTORED, elsewhere)
        control = definitions.controls[name]
        opens, dones = self._open_or_end(job, found, control.record if control else Control(), now, planner)
        opens = [msgspec.structs.replace(each, cluster=cluster) for each in opens]
        following = Cursor(
            nominal=reached, nonce=secrets.token_hex(8), cluster=cluster, not_due_at=not_due_at
        )
        step = beat_transactions.plan(
            self.keys,
            self.fence,
            name,
            following,
            cursor.mod_revision,
            opens,
            dones,
            schedule_mod=definitions.revisions[name],
            control_mod=control.mod_revision if control else 0,
        )
        return Plan(name, following, opens, dones, step)

    def _plan_until(self, name: str, cursor: datetime, now: datetime) -> datetime:
        # Each run that was sent while the store was unreachable gets a record of its own, and a transaction
        # writes only a limited number of records.
        sent = heapq.nsmallest(TOGETHER, (each for each in self.sent_offline.get(name, ()) if each > cursor))
        return sent[-1] + self.jobs[name].delay if sent else now

    def _open_or_end(
        self, job: Job, found: Due, control: Control, now: datetime, planner: str
    ) -> tuple[list[Open], list[Done]]:
        """Return the records of the due runs that start, and of those that do not, with the reason."""
        opens: list[Open] = []
        dones: list[Done] = []
        how = {"finished": now, "nonce": self.nonce}
        sent = self.sent_offline.get(job.name, ())
        for missed in found.missed:
            # If a worker ran it without the store that was here before, this store never hears of that.
            if missed.count == 1 and missed.nominal in sent and missed.reason != RESTORED:
                opens.append(job.opened_offline(missed.nominal, now, self.nonce))
            else:
                dones.append(job.missed(missed, now, self.nonce))
        waiting = job.policy.overlap == "queue-one" and self._has_waiting_run(job.name)
        for nominal in found.starts:
            several = len(found.starts) > 1
            behind = not several and self._is_behind(job, nominal, now)
            starves = job.name in self.starving
            record = job.opened(
                nominal, now, several=several, planner=planner, behind=behind, starves=starves
            )
            self.starving.discard(job.name)
            if nominal in sent:
                opens.append(job.opened_offline(nominal, now, self.nonce))
            elif control.skips(nominal + job.delay):
                reason = f"the job was paused by {control.by}: {control.why}"
                dones.append(record.ended(Verdict.SKIPPED, reason=reason, **how))
            elif record.deadline and record.deadline <= now:
                reason = "no beat led before its start_deadline"
                dones.append(record.ended(Verdict.MISSED, reason=reason, **how))
            elif waiting:
                reason = "another run of the job is waiting already; overlap is queue-one"
                dones.append(record.ended(Verdict.SKIPPED, reason=reason, **how))
            else:
                opens.append(record)
        return opens, dones

    def _is_behind(self, job: Job, nominal: datetime, now: datetime) -> bool:
        return keeps_backlog(job, nominal) and joins_backlog(job, nominal, now, self._open_runs(job.name))

    def _open_runs(self, name: str) -> Collection[RunState]:
        opened = self.client.prefix(self.keys.prefix("open", name)).kvs
        running = self.client.prefix(self.keys.prefix("running", name)).kvs
        return states_of(self.keys, opened, running, unreadable=lambda *_: None).values()

    def _has_waiting_run(self, name: str) -> bool:
        unstarted = [each for each in self._open_runs(name) if not each.begun and not each.gave_way]
        # A worker without jobguard claims nothing, so a run that it may have taken does not count as waiting.
        return any(not (each.open and each.open.record.unguarded) for each in unstarted)

    def _write(self, plans: Sequence[Plan]) -> list[Seen[Open]]:
        try:
            outcomes = send_all(self.client, [plan.step for plan in plans])
        except ServerError:
            # One job may be at fault. Write the plans one by one, so that only that job is postponed.
            if len(plans) > 1:
                return [planned for plan in plans for planned in self._write([plan])]
            self._set_aside(plans[0].job)
            return []
        planned, moved = [], []
        for plan, outcome in zip(plans, outcomes, strict=True):
            if isinstance(outcome, Written):
                planned += self._written(plan, outcome.revision)
            else:
                moved.append(plan.job)
        if moved:
            raise Stale(", ".join(moved))
        return planned

    def _written(self, plan: Plan, revision: int) -> list[Seen[Open]]:
        """Note that a plan is in the store. Return its runs that need not wait for another run."""
        self.definitions.cursors[plan.job] = Seen(plan.cursor, revision)
        self._put_on_agenda(plan.job)
        for done in plan.dones:
            logger.warning(
                "jobguard: %s: %s, %s", occurrence_text(done.occurrence), done.verdict, done.reason
            )
        return [
            Seen(record, revision, revision)
            for record in plan.opens
            if record.overlap != "wait" and not record.published
        ]

    # --- publishing ---

    def publish_planned(self, planned: Seen[Open]) -> bool:
        """Publish a run's message. Return whether the broker took it, and note that in the run's record."""
        sent = self._hand_over(planned)
        self._note_published([sent] if sent else [])
        return sent is not None

    def _publish_part(self, part: Sequence[Seen[Open]]) -> None:
        sent = []
        for planned in self.declare_intent(part):
            with isolated(occurrence_text(planned.record.occurrence)):
                if each := self._hand_over(planned):
                    sent.append(each)
        self._note_published(sent)

    def declare_intent(self, part: Sequence[Seen[Open]]) -> list[Seen[Open]]:
        """Write this leader's nonce, a random id, into the records of runs that it is about to publish.

        If the leader dies, its successor knows from the nonce that the messages may have been sent. Returns
        the runs, without those that must wait because the broker has just failed to answer.
        """
        part = [planned for planned in part if not self._is_held_back(planned.record)]
        unsigned = [planned for planned in part if planned.record.planner != self.nonce]
        if not unsigned:
            return part
        known = self.definitions.revisions
        steps = [
            beat_transactions.intend(self.keys, self.fence, each, self.nonce, known.get(each.record.job, 0))
            for each in unsigned
        ]
        outcomes = send_all(self.client, steps)
        return [each for each in part if each.record.planner == self.nonce] + [
            Seen(
                msgspec.structs.replace(each.record, planner=self.nonce),
                outcome.revision,
                each.create_revision,
            )
            for each, outcome in zip(unsigned, outcomes, strict=True)
            if isinstance(outcome, Written)
        ]

    def waits_for_broker(self) -> bool:
        """Return whether the broker has just failed to answer. Any thread may call this."""
        return self._broker_down_until > datetime.now(UTC)

    def _is_held_back(self, record: Open) -> bool:
        return max(self._paused.get(_message_key(record), LONG_AGO), self._broker_down_until) > self.clock()

    def _hand_over(self, planned: Seen[Open]) -> Seen[Open] | None:
        """Publish a run's message. If the broker took it, return the record to note as published."""
        record, message = planned.record, _message_key(planned.record)
        if self._is_held_back(record):
            self._note_failure(planned, record.send_error)
            return None
        job = self.definitions.job_of(planned)
        assert job is not None, "callers publish only jobs that this beat knows"
        sent = OwnMessage(refused=job.refusal) if job.refusal else self.publish(record, job)
        if sent in (Sent.NO, Sent.UNANSWERED):
            self._broker_down_until = self.clock() + _WITHOUT_BROKER  # each try may take seconds
        if sent is Sent.NOT_YET:
            self._paused[message] = self.clock() + _WITHOUT_BROKER
        elif sent not in (Sent.NO, Sent.REJECTED):
            self._attempted.add(message)
        if sent in (Sent.REJECTED, Sent.MAYBE, Sent.UNANSWERED):
            self._paused[message] = self.clock() + AFTER_FAILURE
        if sent in (Sent.NO, Sent.REJECTED, Sent.MAYBE):
            self._note_failure(planned, self.errors.get(record.job, ""))
        if not isinstance(sent, OwnMessage):
            return planned if sent is Sent.YES else None
        if sent.refused:
            self._end(planned, Verdict.FAILED, reason="its message was not sent", error=sent.refused)
            return None
        if sent.unguarded:
            self._end(planned, Verdict.UNCLAIMED, reason=sent.unguarded)
            return None
        return replace(planned, record=msgspec.structs.replace(record, own_call=True, task_id=sent.task_id))

    def _note_failure(self, planned: Seen[Open], error: str) -> None:
        """Store why a message has failed. If it is certainly unsent, the next leader must know that."""
        record = planned.record
        planner = record.planner if self.maybe_sent(record) else ""
        noted = msgspec.structs.replace(record, send_error=error, planner=planner)
        if noted != record and not record.published:
            self.send(beat_transactions.note(self.keys, self.fence, planned, noted))

    def _end(self, planned: Seen[Open], verdict: Verdict, *, reason: str, error: str = "") -> None:
        done = planned.record.ended(
            verdict, reason=reason, error=error, finished=self.clock(), nonce=self.nonce
        )
        self.send(beat_transactions.close(self.keys, self.fence, planned, done))
        logger.warning("jobguard: %s: %s, %s", occurrence_text(done.occurrence), verdict, error or reason)

    def _note_published(self, sent: Sequence[Seen[Open]]) -> None:
        now = self.clock()
        steps = []
        for each in sent:
            job = self.definitions.job_of(each)
            expires = job.timing.expiry(now) if job else None
            queue = self.queues.get(each.record.job, "")
            steps.append(beat_transactions.mark_published(self.keys, self.fence, each, now, expires, queue))
        if steps:
            send_all(self.client, steps)

    def maybe_sent(self, record: Open) -> bool:
        """Return whether this or an earlier leader may have sent the message of the run's present attempt."""
        if record.published or record.planner not in ("", self.nonce):
            return True
        # Without a planner, none is out: no beat has sent one, or a worker has used it up (`claims.wait`).
        return record.planner == self.nonce and _message_key(record) in self._attempted

    def forget_closed(self, opened: Collection[Seen[Open]]) -> None:
        """Forget which messages were sent, except for the runs that are still open."""
        self.definitions.originals.forget_closed(opened, self.fence, self.clock())
        messages = {_message_key(each.record) for each in opened}
        self._attempted &= messages
        for closed in self._paused.keys() - messages:
            del self._paused[closed]


def _message_key(record: Open) -> MessageKey:
    return record.job, record.nominal, record.n, record.r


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
