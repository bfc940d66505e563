"""Compare what `jobguard status` and the alarms say with what really happens in the fleet.

The observer reads the store between two steps of the simulation, so it takes no time and no fault strikes it.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from jobguard.alarms.outbox import RECOVERED, JobEvent
from jobguard.alarms.webhook import news
from jobguard.etcd import wire
from jobguard.etcd.txn import get_prefix_op
from jobguard.observe import Cluster, Concern, run_id
from jobguard.observe.facts.locks import election_leaders
from jobguard.observe.health.attention import attention
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.observe.ids import occurrence_of
from jobguard.runs.keys import REPEATS, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.standard_library import EPOCH

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

LOOK_S = 5.0  # as the beat that sends the alarms
WAITING_S = 31.0
HANGING_S = 61.0
_HEALTHY_STORE = Cluster(health="well", summary="", leader="s1", term=1, members=[], revision=1)


class _Reader:
    """Takes the place of a client that only reads."""

    namespace = KEYS.namespace

    def __init__(self, world: World) -> None:
        self._world = world

    def txn(self, _compare: object, reads: Iterable[wire.RequestOp]) -> wire.TxnResponse:
        request = wire.encode(wire.TxnRequest(success=tuple(reads)))
        status, answer = self._world.store.handle("/v3/kv/txn", request)
        assert status == 200, answer
        return wire.decode(answer, wire.TxnResponse)

    def store_time(self) -> datetime:
        return datetime.fromtimestamp(EPOCH + self._world.kernel.now, UTC)


class Observer:
    def __init__(self, world: World) -> None:
        self.world = world
        self._reader: Any = _Reader(world)
        self._health = HealthCheck(self._reader)
        self._next = WAITING_S  # nothing can be shown before
        self._cluster = world.store.cluster_id
        self._open: dict[str, JobEvent] = {}  # by job
        self._last: dict[str, tuple[object, ...]] = {}  # by job, the identity of that alarm
        self._raised: set[tuple[object, ...]] = set()  # alarms that must not come again

    def look(self) -> None:
        """Check status and the alarms, if that is due and the store can be read."""
        world = self.world
        if world.kernel.now < self._next or not world.store.quorum:
            return
        self._next = world.kernel.now + LOOK_S
        if self._cluster != world.store.cluster_id:  # a restored store has forgotten runs and alarms alike
            self._cluster, self._open, self._raised = world.store.cluster_id, {}, set()
        report = self._health.look()
        jobs = report.items
        elections = self._reader.txn((), [get_prefix_op(KEYS.prefix("elections"))])
        (candidates,) = (part.response_range.kvs for part in elections.responses)
        concerns = attention(_HEALTHY_STORE, election_leaders(KEYS, candidates), jobs)
        reported = {job for each in concerns if each.urgent for job in each.jobs}
        planned = {each.job: each.state for each in jobs}
        problems = {run.job: (run, what) for run, what in self._problems() if run.job in planned}
        overdue = {each.job for each in jobs if each.behind}
        allowed = {run.id for run in report.runs if run.sent_at and run.job not in overdue}
        unended = {run.id for run in report.runs}
        for event in list(news(jobs, self._open, self._reader.store_time(), unended=unended)):
            self._check_event(event, is_planned=event.job in planned)
        for run in report.runs:
            if run.abandoned and run.job in planned:
                self._check_presumed_lost(run.job, run.id, concerns)
        for job, (run, what) in problems.items():
            may_wait = (
                what == "waiting" and run_id(run) in allowed and planned[job] not in ("well", "new", "paused")
            )
            if not may_wait and (job not in reported or job not in self._open):
                raise Broken(f"all clear for {job}, and its run of {run.stamp} is {what}")
            if what == "hanging" != planned[job]:
                raise Broken(f"{job} is shown as {planned[job]}, and its run of {run.stamp} is hanging")

    def _check_presumed_lost(self, job: str, run: str, concerns: Sequence[Concern]) -> None:
        """Such a run raises an alarm at once, and none that advises its repeat."""
        own = [concern for concern in concerns if job in concern.jobs and concern.needs_attention]
        if not own or job not in self._open:
            raise Broken(f"all clear for {job}, and its run {run} is presumed lost")
        if any(concern.run_id == run and "runs again" in concern.fix for concern in own):
            raise Broken(f"a repeat of {run} is advised, and its outcome may still arrive")

    def _problems(self) -> Iterator[tuple[Occurrence, str]]:
        now, stored = self.world.kernel.now, self.world.store.machine.keys
        for occurrence, run in self.world.history.runs.items():
            if run.done or not run.open or run.open.unguarded or run.open.overlap == "wait":
                continue
            if not run.claims and not run.by_hand and now - run.due > WAITING_S:
                yield occurrence, "waiting"
        for body in self.world.ledger.bodies:
            if body.alive and now - body.began > HANGING_S:
                occurrence = Occurrence(body.run.job, body.run.nominal_time)
                claim = stored.get(KEYS.active(occurrence))
                holds = claim is not None and claim.create_revision == body.run.fencing_token
                # A worker whose clock is wrong has stored a wrong start.
                if holds and not self.world.faults.clocks_ahead_s and self._is_usually_short(occurrence.job):
                    yield occurrence, "hanging"

    def _is_usually_short(self, job: str) -> bool:
        runs = (run for each, run in self.world.history.runs.items() if each.job == job and run.done)
        return all(run.ended - run.claims[0][0] < HANGING_S / 4 for run in runs if run.claims)

    def _check_event(self, event: JobEvent, *, is_planned: bool) -> None:
        before = self._open.pop(event.job, None)
        if event.event != RECOVERED:
            self._open[event.job], self._last[event.job] = event, self._identity(event)
            if self._identity(event) in self._raised:
                raise Broken(f"this alarm flaps: {event}")
            if event.state in tuple(Verdict):  # a late or hanging run may be reported again after another one
                self._raised.add(self._identity(event))
            return
        assert before, "only a job with an alarm recovers"
        if not is_planned:
            self._raised = {each for each in self._raised if each[0] != event.job}  # it may come back
            return
        self._raised.add(self._last[event.job])
        if not self._has_succeeded_since(before):
            raise Broken(f"{event.job} has recovered, and no run has succeeded since {before}")

    def _identity(self, event: JobEvent) -> tuple[object, ...]:
        """Return what is equal for two alarms about the same thing. Each attempt may be late or hang."""
        run = self.world.history.runs.get(occurrence_of(event.run_id)) if event.run_id else None
        attempt = (run.open.n, run.open.r) if run and run.open else ()
        return event.job, event.event, event.run_id or event.since, attempt

    def _has_succeeded_since(self, alarm: JobEvent) -> bool:
        """Whether a run has succeeded after the alarm, or the alarm's own run has."""
        due = occurrence_of(alarm.run_id).nominal if alarm.run_id else alarm.since
        assert due
        verdicts = (decode(each.value, Done) for each in records(self.world.store.machine, "done"))
        return any(
            done.job == alarm.job
            and done.verdict is Verdict.RAN
            and (due <= done.nominal < due + REPEATS or max(done.nominal, done.finished) >= alarm.at)
            for done in verdicts
        )
