"""What the `jobguard` option of a task promises: a small model of `lock`, `limit` and `once`."""

from dataclasses import dataclass, field

from celery.states import SUCCESS

from jobguard.body.current import Held
from jobguard.runs.keys import Occurrence, period_of
from tests.simulation.fleet.broker import Transport
from tests.simulation.fleet.ledger import Broken, Work
from tests.simulation.fleet.processes import SimProcess

_CLOCKS_S = 2.5  # by which two workers may differ about the store's time


@dataclass(frozen=True, slots=True)
class Limit:
    at_most: int = 1
    window_s: float = 0.0  # of `once`


@dataclass(eq=False)
class Holder(Work):
    """One call of a body that has a key."""

    key: Held
    task_id: str
    continues: bool  # when it has lost the key: it belongs to a run whose policy `on_suspect` says so
    run_token: int  # of its run, or 0
    run: Occurrence | None
    state: str = ""  # that its process has stored for it in the result backend

    def __str__(self) -> str:
        return f"{self.task_id} on {self.process.name} with {self.key.name}, token {self.key.fencing_token}"

    def is_within(self, window_s: float, now: float) -> bool:
        """Whether so few seconds have passed since it ended."""
        return now < (self.ended or now) + window_s - _CLOCKS_S

    def follows(self, other: Holder, window_s: float) -> bool:
        """Whether both are runs of one job, and this one was planned a whole window later."""
        if not (self.run and other.run and self.run.job == other.run.job):
            return False
        return (period_of(self.run.nominal) - period_of(other.run.nominal)).total_seconds() >= window_s


@dataclass
class Limits:
    released: set[int]  # tokens of runs; a release does not stop the body
    holders: list[Holder] = field(default_factory=list)
    recorded: set[tuple[int, str]] = field(default_factory=set)  # completed calls: process ids and task ids

    def note_state(self, process: SimProcess | None, task_id: str) -> None:
        for each in self.holders:
            if each.process is process and each.task_id == task_id and each.ended and not each.state:
                each.state = Transport.broker.state_of(task_id)

    def _has_completed(self, holder: Holder) -> bool:
        """Whether Celery has taken the body's result: from its process, or from our record of it."""
        state = holder.state
        if (holder.process.pid, holder.task_id) in self.recorded:
            state = Transport.broker.state_of(holder.task_id)
        return holder.how == "returned" and state == SUCCESS

    def begin(self, holder: Holder, limit: Limit) -> None:
        # A store that is restored is another cluster, which knows only the keys in its backup.
        same = holder.key.name, holder.key.cluster_id
        before = [each for each in self.holders if (each.key.name, each.key.cluster_id) == same]
        at_work = [
            each
            for each in before
            if each.alive
            and not (each.continues or each.stood_still(holder.began) or each.run_token in self.released)
        ]
        if len(at_work) >= limit.at_most:
            raise Broken(f"{holder} began while {at_work[0]} was at work")
        for other in before:
            if limit.at_most == 1 and other.key.fencing_token >= holder.key.fencing_token:
                raise Broken(f"the token of {holder} is not larger than that of {other}")
            if holder.follows(other, limit.window_s):
                continue
            if other.is_within(limit.window_s, holder.began) and self._has_completed(other):
                raise Broken(f"{holder} began within the window of {other}")
        self.holders.append(holder)
