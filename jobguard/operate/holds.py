"""Begin, renew and end a hold, and find the work that must end before a deploy. See `runs/holds.py`."""

import secrets
from dataclasses import dataclass
from datetime import datetime, timedelta

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.txn import delete_op, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.observe.facts.locks import contender
from jobguard.observe.reader import KeyValues, Reader
from jobguard.observe.wording import why_open
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.runs.holds import MARGIN, OBEYS_HOLDS, Hold, HoldState, is_parked
from jobguard.runs.host_runs import OnceHolder
from jobguard.runs.keys import HOLD, Keys, stamp
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.schedule import CLEAN_UP
from jobguard.runs.records.subtasks import OpenAccount
from jobguard.runs.state import RunState, states_of
from jobguard.runs.transaction_parts import only_if

_WHY_MAX = 200  # each skipped run repeats it


class NotHeld(JobguardError):
    """The jobs cannot be held, or are no longer held."""


@dataclass(frozen=True, slots=True)
class Standstill:
    """How far the jobs have come to a stop, at one revision of the store."""

    at_work: list[str]  # a line for each run that is running, or that may start despite the hold
    has_beat: bool
    is_obeyed: bool  # the leading beat knows of the hold, so it sends nothing even if it loses the store

    @property
    def awaited(self) -> list[str]:
        return self.at_work + ["the leading beat, to confirm the hold"] * (
            self.has_beat and not self.is_obeyed
        )


class KeptHold:
    """A hold that this process has begun. It ends `ttl_s` after the last `renew`, unless it is detached."""

    def __init__(self, client: Client, actor: Actor, *, lasts: timedelta, ttl_s: float) -> None:
        """Begin the hold. Raises NotHeld if there is another one, or if a beat would not obey."""
        self._client, self._keys, self._actor = client, Keys(client.namespace), actor
        _check_beats(Reader(client).read_one(Reader(client).part("elections", "beat")))
        lease = client.grant(ttl_s)
        self._lease, self.ttl = lease.id, timedelta(seconds=lease.ttl)
        while not self._begin(lasts):
            pass  # another operator has changed the record meanwhile

    def _begin(self, lasts: timedelta) -> bool:
        keys, state, now = self._keys, hold_state(self._client), store_time(self._client)
        if other := state.active(now):
            raise NotHeld(
                f"{other.who} already holds the jobs, until {_second(state.end)} at the latest: wait for "
                "that, or run jobguard hold --end"
            )
        self.hold = Hold(
            id=secrets.token_hex(8),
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
        """Raises NotHeld if the hold is over, or if a beat has joined that would not obey."""
        reader, keys = Reader(self._client), self._keys
        parts = HOLD, "open", "running", "active", "open-accounts", "once-hosts"
        found = reader.read(reader.part("elections", "beat"), *map(reader.part, parts))
        beats, hold, opened, running, active, accounts, hosts = found.ranges
        state, now = HoldState.of(keys, hold), self._client.store_time()
        self._check_ours(state, now)
        _check_beats(beats)
        runs = states_of(keys, opened, running, active, unreadable=lambda *_: None)
        at_work = [
            f"{run.job} of {run.stamp}: {why}" for run in runs if (why := _why_awaited(runs[run], now))
        ]
        at_work += [_subtasks(keys, kv) for kv in accounts]
        at_work += [
            f"{keys.parts(kv.key)[1]} of {stamp(holder.nominal)}: {holder.where} is running it."
            for kv in hosts
            if keys.parts(kv.key)[2] == "holder"
            for holder in readable([kv], OnceHolder)
        ]
        return Standstill(at_work, has_beat=bool(beats), is_obeyed=state.obeyed == self.hold.id)

    def renew(self, *, lasts: timedelta | None = None, detach: bool = False) -> None:
        """Keep the hold, from now on for `lasts` at most. Raises NotHeld if it is over.

        After `detach`, it lasts that long without this process.
        """
        keys = self._keys
        is_alive = self._client.keepalive(self._lease)
        while True:
            state, now = hold_state(self._client), self._client.store_time()
            self._check_ours(state, now)
            if not is_alive:
                raise NotHeld("the hold is lost, because its lease was not renewed in time")
            until = now + lasts if lasts else self.hold.until
            hold = replace(self.hold, until=until, renewed_until=None if detach else now + self.ttl)
            write = put_op(keys.key(HOLD, "record"), encode(hold))
            if only_if([state.unchanged(keys)], write).send(self._client):
                self.hold = hold
                return

    def is_surely_kept(self) -> bool:
        """Whether the last renewal still lasts. Does not ask the store."""
        return self._client.store_time() < HoldState(self.hold).end

    def end(self) -> None:
        """End this hold, but not a later one. If it has expired, that stays on record."""
        end_hold(self._client, actor=self._actor, only=self.hold.id)

    def _check_ours(self, state: HoldState, now: datetime) -> None:
        if state.latest is None or state.latest.id != self.hold.id or state.latest.ended:
            raise NotHeld("the hold was ended from elsewhere")
        if not state.active(now):
            why = (
                "its time was up" if state.end == state.latest.until else "its lease was not renewed in time"
            )
            raise NotHeld(f"the hold ended at {_second(state.end)}, because {why}")


def hold_state(client: Client) -> HoldState:
    reader = Reader(client)
    return HoldState.of(reader.keys, reader.read_one(reader.part(HOLD)))


def end_hold(client: Client, *, actor: Actor, only: str = "") -> HoldState:
    """End the latest hold, even an expired one, and return its state before. `only` names an active one."""
    keys = Keys(client.namespace)
    while True:
        state, now = hold_state(client), client.store_time()
        hold = state.active(now) if only else state.latest
        if hold is None or hold.ended or only not in ("", hold.id):
            return state
        ended = replace(hold, until=min(state.end, now), renewed_until=None, ended=True)
        writes = put_op(keys.key(HOLD, "record"), encode(ended)), delete_op(keys.key(HOLD, "process"))
        if commit(client, actor.audit("end hold", "all jobs"), [state.unchanged(keys)], writes):
            return state


def _check_beats(candidates: KeyValues) -> None:
    """A standby counts, too, because it takes over when the deploy restarts the leader."""
    for beat in map(contender, candidates):
        if beat.level < OBEYS_HOLDS:
            raise NotHeld(
                f"the beat on {beat.host} pid {beat.pid} is too old to obey a hold: upgrade it first"
            )


def _why_awaited(state: RunState, now: datetime) -> str:
    """Say why a deploy must wait for an open run; empty if it need not."""
    if state.open is None:
        return "Its record cannot be read."
    record, claim = state.open.record, state.active or state.running
    # Celery often sends its clean-up job to a queue that no worker reads, where it waits for a day.
    is_idle = record.job == CLEAN_UP and now - (record.published_at or now) > MARGIN
    if not state.begun and (is_parked(record) or is_idle):
        return ""
    if record.waiting:
        return "It waits for the tasks that it has sent."
    return why_open(record, state.phase, claim.record if claim else None)


def _subtasks(keys: Keys, kv: KeyValue) -> str:
    run, account = keys.occurrence(kv.key), first_readable([kv], OpenAccount)
    return f"{run.job} of {run.stamp}: {(account and account.text) or 'its subtasks have not ended'}."


def _second(moment: datetime) -> str:
    return stamp(moment.replace(microsecond=0))
