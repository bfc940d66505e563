"""Record each call of a task's body, and check the safety rules when the body begins."""

from dataclasses import dataclass, field
from typing import ClassVar

from jobguard.body.current import Run
from jobguard.runs.keys import Occurrence
from tests.simulation.fleet.processes import SimProcess

CLAIM_TIMEOUT_S = 9.5  # after so long without an answer, a worker takes the store for gone
_ASKS_S = 0.9  # and it asks once more
_DECIDES_S = 3.5  # a pool process may have looked at its worker's lease so long before a body begins
MET_S = 20.0
"""So long after it has connected, the leading beat has met a worker without jobguard. It asks every ten
seconds, and takes the worker for a guarded one while the store lists the process before it."""
STOPS_S = 3.0  # after which a body has stopped that lost its claim while its process was suspended

Start = tuple[Occurrence, int, int]  # a run, its attempt and its retry


class Broken(AssertionError):
    """A rule was broken. The text says which, and by whom."""

    noted: ClassVar[list[str]] = []  # Celery catches what a body raises, so the world looks here

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.noted.append(text)


def met_by(worker: SimProcess) -> float:
    """Return when the leading beat has certainly met a worker without jobguard, which answers since then."""
    return max(worker.connected_at, worker.stopped_until, worker.hidden_until) + MET_S


@dataclass(eq=False)
class Work:
    """One call of a task's body."""

    process: SimProcess
    began: float
    ended: float | None = field(default=None, kw_only=True)
    how: str = field(default="", kw_only=True)  # returned, stopped, or as `Tasks` says

    @property
    def alive(self) -> bool:
        return self.ended is None and self.process.alive

    def stood_still(self, now: float) -> bool:
        """Whether its process was suspended meanwhile, and has had no time to stop since."""
        return self.process.stopped_until > self.began and now < self.process.stopped_until + STOPS_S

    def end(self, how: str, now: float) -> None:
        self.ended, self.how = now, how


@dataclass(eq=False)
class Body(Work):
    """One call of a task's body, in a scheduled run."""

    run: Run
    retry: int
    continues: bool  # when it has lost its claim, by the policy `on_suspect`
    edition: int | None = None  # of its job, by its arguments; None if the task has chosen them itself
    alone_until: float = 0.0  # by the calendar; until then, no rerun and no planned run takes its place
    was_warned: bool = False  # `check()` has raised

    def may_go_on(self, now: float) -> bool:
        return self.continues or self.stood_still(now)

    def __str__(self) -> str:
        run = self.run
        return (
            f"{run.job} {run.nominal_time:%H:%M:%S} attempt {run.attempt}.{self.retry} on {self.process.name}"
        )


@dataclass
class Ledger:
    bodies: list[Body] = field(default_factory=list)
    without_store: set[Occurrence] = field(default_factory=set)  # which may run more than once
    released: set[int] = field(default_factory=set)  # tokens; a release does not stop the body
    # Which worker had it, and by when a beat has met that one, unless it was hidden for longer.
    unguarded: dict[Start, tuple[SimProcess, float]] = field(default_factory=dict)
    noted_unguarded: dict[Start, float] = field(default_factory=dict)  # when a beat wrote that down
    ran_unguarded: set[Start] = field(default_factory=set)  # with those that a beat has overlooked
    # What a worker without jobguard has started, each with the number of restores of the store until then.
    ran_on_old_worker: dict[Start, int] = field(default_factory=dict)
    rerun: set[Occurrence] = field(default_factory=set)  # by an operator, perhaps after a restore
    replaced_at: dict[int, float] = field(default_factory=dict)  # when each store was, by the calendar
    _beats: dict[Occurrence, set[int]] = field(default_factory=dict)  # which have planned or sent it
    _offline: set[Occurrence] = field(default_factory=set)  # sent without the store by one of them

    def note_beat(self, occurrence: Occurrence, beat: SimProcess, *, without_store: bool = False) -> None:
        """Note that a beat has planned a run, or sent it."""
        self._beats.setdefault(occurrence, set()).add(beat.pid)
        if without_store:
            self._offline.add(occurrence)

    def was_sent_without_store(self, occurrence: Occurrence) -> bool:
        return occurrence in self._offline

    def may_be_sent_twice(self, occurrence: Occurrence) -> bool:
        # No other beat knows of a message that was sent without the store. If another beat has led since, the
        # run may be sent again, see docs/decisions/0039.
        return occurrence in self._offline and len(self._beats[occurrence]) > 1

    def receive(
        self, start: Start, worker: SimProcess, sent: float, *, guarded: bool, repeated: bool
    ) -> None:
        """Note which starts had no guard. `sent` is when the message was published."""
        repeated |= self.may_be_sent_twice(start[0])
        repeated |= self._is_by_hand(start[0]) and self.ran_on_old_worker.get(start) != len(self.replaced_at)
        before, met = self.unguarded.get(start, (worker, float("inf")))
        noted = self.noted_unguarded.get(start, float("inf")) if start in self.unguarded else float("inf")
        if sent > min(noted, max(met, before.hidden_until + MET_S)) and not repeated:
            raise Broken(f"{start} was sent again after a worker without jobguard had started it")
        if not guarded:
            self.unguarded.setdefault(start, (worker, max(worker.connected_at, worker.stopped_until) + MET_S))
            self.ran_unguarded.add(start)
            self.ran_on_old_worker.setdefault(start, len(self.replaced_at))

    def _is_by_hand(self, occurrence: Occurrence) -> bool:
        """Whether an operator has started it, and may do so again if a restored store has forgotten that."""
        # Runs that are started by hand are due at a time with microseconds.
        return occurrence.nominal.microsecond > 0 or occurrence in self.rerun

    def begin_without_store(
        self, body: Body, sent: float, *, allowed: bool, sent_without_store: bool
    ) -> None:
        """Note a run that started without a claim, as its policy `no_quorum` may allow."""
        ages = (body.began - each for each in (body.process.parent or body.process).renewed_at)
        worker_has_waited = not any(_DECIDES_S < age < CLAIM_TIMEOUT_S for age in ages)
        beat_has_waited = sent_without_store and not body.retry
        waits_s = _ASKS_S if worker_has_waited or beat_has_waited else CLAIM_TIMEOUT_S
        # A retry may have waited for the one before it, while the store still answered.
        silent_s = _ASKS_S if body.retry else waits_s
        if not allowed or body.began < max(body.process.store_answered_at + silent_s, sent + waits_s):
            raise Broken(f"{body} has no claim, though the store answered or its policy forbids that")
        occurrence = Occurrence(body.run.job, body.run.nominal_time)
        self.without_store.add(occurrence)
        self.ran_unguarded.add((occurrence, body.run.attempt, body.retry))

    def begin(self, body: Body, *, may_overlap: bool) -> None:
        run = body.run
        for other in self.bodies:
            if other.run.job != run.job:
                continue
            same = other.run.nominal_time == run.nominal_time
            again = (other.run.attempt, other.retry) == (run.attempt, body.retry)
            by_hand = other.run.cluster_id != run.cluster_id and self._is_by_hand(
                Occurrence(run.job, run.nominal_time)
            )
            # A beat whose clock was ahead has started it early, and the next store came within seconds.
            early = other.run.cluster_id != run.cluster_id and (
                run.nominal_time.timestamp() > self.replaced_at.get(other.run.cluster_id, float("inf"))
            )
            if same and again and other.how != "handed back" and not (by_hand or early):
                raise Broken(f"{body} started a second time, after {other}")
            # So whatever checks the tokens refuses the late writes of the other one.
            in_turn = same or not (may_overlap or run.fencing_token in self.released)
            if in_turn and other.run.fencing_token >= run.fencing_token:
                raise Broken(f"the token of {body} is not larger than that of {other}")
            stops = not other.may_go_on(body.began) and other.run.fencing_token not in self.released
            # A run that is due earlier was started by hand, or by a change of the schedule.
            stops &= same or run.nominal_time.timestamp() >= other.alone_until
            if other.alive and stops and (same or not may_overlap):
                raise Broken(f"{body} began while {other} was at work")
        self.bodies.append(body)
