"""Say whether a deploy holds all jobs, and until when. `operate/holds.py` begins and ends a hold.

    deploy-hold/record    the latest hold. It stays, because it explains the runs that were due in it
    deploy-hold/process   exists while the process that keeps the hold lives, on that process's lease
    deploy-hold/obeyed    the id of the hold that a leading beat has seen

A hold stops three steps: a beat plans a run, a beat sends the first message of an attempt, and a host takes a
run. Workers know nothing of holds, so a run whose message is out must end before the deploy may begin.

Invariant: each of those steps compares `HoldState.unchanged`. So none follows the beginning of a hold.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from jobguard.etcd.txn import compare_mod
from jobguard.etcd.wire import Compare, KeyValue
from jobguard.runs.keys import HOLD, Keys
from jobguard.runs.records.encoding import Record, first_readable
from jobguard.runs.records.run import Open
from jobguard.system.struct_types import build_decoders, structs_in

OBEYS_HOLDS = 2
"""The `level` of a candidate in the beats' election from which on it obeys a hold."""

MARGIN = timedelta(seconds=30)
"""A run that was due so long before a hold may not be planned yet. And after a hold, runs need a moment."""

_LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)


class Hold(Record, frozen=True, kw_only=True):
    """An operator's order that no run starts."""

    id: str
    by: str
    why: str = ""
    since: datetime
    covers_from: datetime  # earlier than `since`, also by a hold that had only just ended
    until: datetime  # when it ends at the latest, or when it was `ended`
    renewed_until: datetime | None = None  # when it ends if its process has died; None if it needs no process
    ended: bool = False  # by an operator or by its process. Otherwise it expires

    @property
    def who(self) -> str:
        # With "user", because containers often run as the user "nobody".
        return f"user {self.by} ({self.why})" if self.why else f"user {self.by}"


@dataclass(frozen=True, slots=True)
class HoldState:
    """The latest hold as it was read, which may be over."""

    latest: Hold | None = None
    mod_revision: int = 0
    has_process: bool = False
    obeyed: str = ""

    @classmethod
    def of(cls, keys: Keys, kvs: Iterable[KeyValue]) -> "HoldState":
        """Read the keys under deploy-hold/."""
        found = {keys.parts(kv.key)[1]: kv for kv in kvs}
        record, obeyed = found.get("record"), found.get("obeyed")
        return cls(
            latest=first_readable([record], Hold),
            mod_revision=record.mod_revision if record else 0,
            has_process="process" in found,
            obeyed=obeyed.value.decode(errors="replace") if obeyed else "",
        )

    @property
    def end(self) -> datetime:
        """When the hold ends or has ended. The process's lease carries it through an outage of the store."""
        if self.latest is None:
            return _LONG_AGO
        renewed_until = None if self.has_process else self.latest.renewed_until
        return min(self.latest.until, renewed_until or self.latest.until)

    def active(self, now: datetime) -> Hold | None:
        """Return the hold, unless it is over. A hold that was ended is over by every clock."""
        return self.latest if self.latest and not self.latest.ended and now < self.end else None

    def expired(self, now: datetime) -> Hold | None:
        """Return the hold if its time ran out or its process died, before the deploy had ended it."""
        return self.latest if self.latest and not self.latest.ended and now >= self.end else None

    def excuses(self, now: datetime) -> bool:
        """Whether beats and workers may be stopped now, and runs may be late."""
        return now < self.end + MARGIN

    def covers(self, *moments: datetime) -> bool:
        hold = self.latest
        return hold is not None and all(hold.covers_from <= each <= self.end for each in moments)

    @property
    def skip_reason(self) -> str:
        """The reason in the verdict of a run that the hold has kept from starting."""
        assert self.latest
        return (
            f"the job was paused in a hold by {self.latest.who}"  # builds before 0.5.0 know the first words
        )

    def unchanged(self, keys: Keys) -> Compare:
        return compare_mod(keys.key(HOLD, "record"), self.mod_revision)


NO_HOLD = HoldState()


def is_parked(run: Open) -> bool:
    """Whether a run has not begun and has no message, so that it cannot start during a hold."""
    return not (run.claimed or run.planner or run.published or run.unguarded or run.waiting)


build_decoders(*structs_in(globals()))
