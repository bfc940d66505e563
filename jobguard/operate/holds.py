"""Begin, renew and end a hold. See `runs/holds.py`."""

import os
import secrets
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import put_op
from jobguard.etcd.wire import RequestOp
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.standstill import PARTS, UnfinishedWork, unfinished_work
from jobguard.runs.holds import MARGIN, Hold, HoldPhase, HoldState, staying
from jobguard.runs.keys import HOLD, Keys, stamp
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.worker import Worker
from jobguard.runs.transaction_parts import only_if

HOLD_VARIABLE = "INSIDE_JOBGUARD_HOLD"
"""Gives a command the id of its hold. It does not begin with JOBGUARD_, because jobguard refuses
unknown variables that do.
"""

_WHY_MAX = 200
"""The reason is cut to this length, because each skipped run repeats it."""


class NotHeld(JobguardError):
    """The jobs cannot be held, or are no longer held."""


class AlreadyHeld(NotHeld):
    """Another hold is in place."""

    def __init__(self, hold: Hold, end: datetime) -> None:
        super().__init__(f"{hold.who} already holds the jobs, until {_second(end)} at the latest")
        self.hold = hold


@dataclass(frozen=True, slots=True)
class Standstill:
    """How far the jobs have come to a stop.

    The hold `is_obeyed` once the leading beat knows of it. Then it holds even without the store.
    """

    work: list[UnfinishedWork]
    workers: list[Worker]
    has_beat: bool
    is_obeyed: bool

    @property
    def awaited(self) -> list[UnfinishedWork]:
        return [work for work in self.work if work.is_awaited]

    @property
    def is_reached(self) -> bool:
        return not self.awaited and (self.is_obeyed or not self.has_beat)


class KeptHold:
    """A hold that this process has begun. It ends `ttl_s` after the last `renew`, unless it is detached."""

    def __init__(
        self, client: Client, actor: Actor, *, lasts: timedelta, ttl_s: float, given_id: str = ""
    ) -> None:
        """Begin the hold. Raises AlreadyHeld if there is another one.

        A hold that only waits for its old workers is `taken_over`, and comes back when this one ends.
        """
        self._client = client
        self._keys = Keys(client.namespace)
        self._actor = actor
        self._given_id = given_id
        while not self._begin(lasts, ttl_s):
            pass

    def _begin(self, lasts: timedelta, ttl_s: float) -> bool:
        """Return False if another operator has changed the record meanwhile."""
        keys = self._keys
        state = hold_state(self._client)
        now = store_time(self._client)
        if (other := state.active(now)) and other.phase is not HoldPhase.AWAITS_RESTART:
            raise AlreadyHeld(other, state.end)
        self.taken_over, lease = other, self._client.grant(ttl_s)
        self._lease = lease.id
        self.ttl = timedelta(seconds=lease.ttl)
        self.hold = Hold(
            id=secrets.token_hex(8),
            given_id=self._given_id,
            by=self._actor.by,
            why=self._actor.reason[:_WHY_MAX],
            since=now,
            covers_from=state.latest.covers_from if state.latest and state.excuses(now) else now - MARGIN,
            until=now + lasts,
            renewed_until=now + self.ttl,
        )
        writes = (
            put_op(keys.key(HOLD, "record"), encode(self.hold)),
            put_op(keys.key(HOLD, "process"), self.hold.id.encode(), self._lease),
        )
        return commit(self._client, self._actor.audit("hold", "all jobs"), [state.unchanged(keys)], writes)

    def standstill(self) -> Standstill:
        """Return how far the jobs have stopped.

        Raises NotHeld if the hold is over.
        """
        reader = Reader(self._client)
        reading = reader.read(reader.part("elections", "beat"), *map(reader.part, (HOLD, *PARTS)))
        beats, hold, *parts = reading.ranges
        state = HoldState.of(self._keys, hold)
        now = self._client.store_time()
        self._check_ours(state, now)
        return Standstill(
            unfinished_work(reader, parts, now),
            list(readable(parts[PARTS.index("workers")], Worker)),
            has_beat=bool(beats),
            is_obeyed=state.obeyed == self.hold.id,
        )

    def renew(self, *, lasts: timedelta | None = None) -> None:
        """Renew the hold. With `lasts`, it ends that long from now at the latest. Raises NotHeld if it is
        over.
        """
        is_alive = self._client.keepalive(self._lease)
        while True:
            state = hold_state(self._client)
            now = self._client.store_time()
            self._check_ours(state, now)
            if not is_alive:
                raise NotHeld("the hold is lost, because its lease was not renewed in time")
            until = now + lasts if lasts else self.hold.until
            if self._write(state, replace(self.hold, until=until, renewed_until=now + self.ttl)):
                return

    def detach(self, lasts: timedelta, *, old_workers: tuple[str, ...] = ()) -> None:
        """Let the hold last without this process, or only until the `old_workers` are replaced.

        Raises NotHeld if it is over.
        """
        self._detach(self._client.store_time() + lasts, old_workers)

    def _detach(self, until: datetime, old_workers: tuple[str, ...]) -> None:
        lease = self._client.grant(max((until - self._client.store_time()).total_seconds(), 1))
        process = put_op(self._keys.key(HOLD, "process"), self.hold.id.encode(), lease.id)
        while True:
            state = hold_state(self._client)
            now = self._client.store_time()
            self._check_ours(state, now)
            hold = replace(self.hold, until=until, renewed_until=None, old_workers=old_workers)
            if self._write(state, hold, process):
                return

    def _write(self, state: HoldState, hold: Hold, *also: RequestOp) -> bool:
        record = put_op(self._keys.key(HOLD, "record"), encode(hold))
        if is_written := only_if([state.unchanged(self._keys)], record, *also).send(self._client):
            self.hold = hold
        return is_written

    def is_surely_kept(self) -> bool:
        """Whether the last renewal still lasts. Does not ask the store."""
        return self._client.store_time() < HoldState(self.hold).end

    def end(self) -> None:
        """End this hold, but not a later one. If it has expired, that stays on record."""
        if (earlier := self.taken_over) and self._client.store_time() < earlier.until:
            with suppress(NotHeld):
                self._detach(earlier.until, earlier.old_workers)
                return
        end_hold(self._client, actor=self._actor, only=self.hold.id)

    def _check_ours(self, state: HoldState, now: datetime) -> None:
        if state.latest is None or state.latest.id != self.hold.id or state.phase is HoldPhase.ENDED:
            raise NotHeld("the hold was ended from elsewhere")
        if not state.active(now):
            why = (
                "its time was up" if state.end == state.latest.until else "its lease was not renewed in time"
            )
            raise NotHeld(f"the hold ended at {_second(state.end)}, because {why}")


def is_around_us(hold: Hold) -> bool:
    """Whether this process belongs to the command of that hold, which therefore waits for this process."""
    return os.environ.get(HOLD_VARIABLE) == hold.id


def waits_for_caller(client: Client, hold: Hold, actor: Actor) -> bool:
    """Whether the hold will end only by a later step of the script that has called this process."""
    if hold.phase is HoldPhase.COMMAND or hold.by != actor.by:
        return is_around_us(hold)
    if hold.phase is HoldPhase.BETWEEN_STEPS:
        return True
    # The script restarts the workers in a later step, unless that has begun already.
    return {*staying(Reader(client).records("workers", Worker))} == {*hold.old_workers}


def hold_state(client: Client) -> HoldState:
    reader = Reader(client)
    return HoldState.of(reader.keys, reader.read_one(reader.part(HOLD)))


def end_hold(client: Client, *, actor: Actor, only: str = "", given_id: str = "") -> HoldState:
    """End the latest hold, even an expired one, and return its state before that.

    With `only`, end it only if it has this id and is still active. With `given_id`, raise NotHeld instead
    of ending a hold that was begun without it.
    """
    keys = Keys(client.namespace)
    while True:
        state = hold_state(client)
        now = client.store_time()
        hold = state.active(now) if only else state.latest
        if hold is None or hold.phase is HoldPhase.ENDED or only not in ("", hold.id):
            return state
        if given_id not in ("", hold.given_id):
            raise NotHeld(f"the latest hold, by {hold.who}, is not {given_id}, so it was not ended")
        if commit(
            client, actor.audit("end hold", "all jobs"), [state.unchanged(keys)], state.ending(keys, now)
        ):
            return state


def _second(moment: datetime) -> str:
    return stamp(moment.replace(microsecond=0))
