"""Say whether a deploy holds all jobs, and until when. `operate/holds.py` begins and ends a hold.

A deploy runs `jobguard hold -- alembic upgrade head`. From then on no run starts, and the migration begins
when the running ones have ended. If the deploy's process dies, its lease expires, and jobs start again. Three
keys say all this:

    deploy-hold/record    the latest hold. It stays, because it explains the runs that were due in it
    deploy-hold/process   exists while the hold lasts, on a lease of the process that began it
    deploy-hold/obeyed    the id of the hold that a leading beat has seen

A hold stops four steps: a beat plans a run, a beat sends the first message of an attempt, a host takes a run,
and a worker claims an attempt or a retry.

Invariant: each of those steps compares `HoldState.unchanged`, or that deploy-hold/process is absent. So none
follows the beginning of a hold.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum, auto

from msgspec.structs import replace

from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import Compare, KeyValue, RequestOp
from jobguard.runs.keys import HOLD, Keys
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.records.run import Open
from jobguard.runs.records.worker import Worker
from jobguard.system.struct_types import build_decoders, structs_in

MARGIN = timedelta(seconds=30)
"""A run that was due this long before a hold may not be planned yet. After a hold, runs get this long to
start.
"""

_LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)


class HoldPhase(Enum):
    """What a hold is waiting for. In each phase but the last, its time may also run out: see `HoldState`."""

    # Its process renews it, while that waits for running work or runs the command.
    COMMAND = auto()
    # A pipeline has begun it with `--for`, and ends it in a later step.
    BETWEEN_STEPS = auto()
    # Its command has succeeded. A beat that has started since ends it when the old workers are replaced.
    AWAITS_RESTART = auto()
    ENDED = auto()


class Hold(Record, frozen=True, kw_only=True):
    """An operator's order that no run starts.

    - `id` is random. `given_id` is the one that a pipeline has chosen, so that it ends no other hold.
    - `covers_from`: the hold explains the runs that were due from then on.
    - `until` is when it ends at the latest.
    - `renewed_until` is when it ends if it needs a process, and that has died.
    - `ended` is set if its deploy or an operator has ended it. Otherwise it expires.
    - `old_workers` keep the hold going after its command has succeeded. A leading beat that has started
      since ends it when they are replaced.
    """

    id: str
    given_id: str = ""
    by: str
    why: str = ""
    since: datetime
    covers_from: datetime
    until: datetime
    renewed_until: datetime | None = None
    ended: bool = False
    old_workers: tuple[str, ...] = ()

    @property
    def who(self) -> str:
        # With "user", because containers often run as the user "nobody".
        return f"user {self.by} ({self.why})" if self.why else f"user {self.by}"

    @property
    def phase(self) -> HoldPhase:
        if self.ended:
            return HoldPhase.ENDED
        if self.old_workers:
            return HoldPhase.AWAITS_RESTART
        return HoldPhase.COMMAND if self.renewed_until else HoldPhase.BETWEEN_STEPS

    def are_replaced(self, connected: Iterable[Worker]) -> bool:
        """Whether a worker is `connected`, and none of the old ones, apart from those that are stopping."""
        names = staying(connected).keys()
        return bool(names) and names.isdisjoint(self.old_workers)


@dataclass(frozen=True, slots=True)
class HoldState:
    """The latest hold as it was read, which may be over."""

    latest: Hold | None = None
    mod_revision: int = 0
    has_process: bool = False
    obeyed: str = ""

    @classmethod
    def of(cls, keys: Keys, kvs: Iterable[KeyValue]) -> HoldState:
        """Read the keys under deploy-hold/."""
        by_part = {keys.parts(kv.key)[1]: kv for kv in kvs}
        record = by_part.get("record")
        obeyed = by_part.get("obeyed")
        return cls(
            latest=first_readable([record], Hold),
            mod_revision=record.mod_revision if record else 0,
            has_process="process" in by_part,
            obeyed=obeyed.value.decode(errors="replace") if obeyed else "",
        )

    @property
    def phase(self) -> HoldPhase:
        return self.latest.phase if self.latest else HoldPhase.ENDED

    @property
    def end(self) -> datetime:
        """When the hold ends or has ended. The process's lease carries it through an outage of the store."""
        if self.latest is None:
            return _LONG_AGO
        renewed_until = None if self.has_process else self.latest.renewed_until
        return min(self.latest.until, renewed_until or self.latest.until)

    def active(self, now: datetime) -> Hold | None:
        """Return the hold, unless it is over. A hold that was ended is over by every clock."""
        is_over = self.phase is HoldPhase.ENDED or now >= self.end
        return None if is_over else self.latest

    def expired(self, now: datetime) -> Hold | None:
        """Return the hold if its time ran out or its process died, before the deploy had ended it."""
        is_unfinished = self.phase in (HoldPhase.COMMAND, HoldPhase.BETWEEN_STEPS)
        return self.latest if is_unfinished and now >= self.end else None

    def excuses(self, now: datetime) -> bool:
        """Whether beats and workers may be stopped now without an alarm."""
        return now < self.end + MARGIN

    def covers(self, *moments: datetime) -> bool:
        hold = self.latest
        return hold is not None and all(hold.covers_from <= moment <= self.end for moment in moments)

    def time_held(self, start: datetime, now: datetime) -> timedelta:
        """Return how much of the time since `start` the hold explains."""
        if self.latest is None:
            return timedelta()
        return max(min(self.end, now) - max(self.latest.covers_from, start), timedelta())

    @property
    def skip_reason(self) -> str:
        """The reason in the verdict of a run that the hold has kept from starting."""
        assert self.latest
        return f"the job was paused in a hold by {self.latest.who}"

    def unchanged(self, keys: Keys) -> Compare:
        return compare_mod(keys.key(HOLD, "record"), self.mod_revision)

    def ending(self, keys: Keys, now: datetime) -> tuple[RequestOp, ...]:
        """Return the writes that end the hold. Their transaction must compare `unchanged`."""
        assert self.latest
        ended = replace(self.latest, until=min(self.end, now), renewed_until=None, ended=True)
        return put_op(keys.key(HOLD, "record"), encode(ended)), delete_op(keys.key(HOLD, "process"))


NO_HOLD = HoldState()


def staying(connected: Iterable[Worker]) -> dict[str, Worker]:
    """Return the workers that can still take a run, by the names that `old_workers` has."""
    return {worker.incarnation: worker for worker in connected if not worker.shutting_down}


def is_parked(run: Open) -> bool:
    """Whether the open attempt of a run has no message yet. No beat sends one during a hold."""
    return not (run.r or run.planner or run.published or run.unguarded or run.waiting)


build_decoders(*structs_in(globals()))
