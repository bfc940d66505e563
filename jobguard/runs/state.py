"""Read the state of a run from its keys, for the beat, the workers and the pages alike.

No record has a field for the state. The state is which of the run's keys exist:

    open/       the run has no verdict yet; its record names the open attempt and retry
    running/    the last claim, from the first one until the verdict, or until the run gives way
    active/     the claim of the worker that has the run now, on that worker's lease
    attempts/   one for each attempt or retry that was claimed, unless the claim was given back
    done/       the verdict

So a dead worker need not write anything. Its lease expires, and the store deletes active/. The run is then
open at an attempt that was claimed and has no worker, which is the phase LAPSED.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from typing import Any

import msgspec

from jobguard.etcd.txn import get_op, keys_read
from jobguard.etcd.wire import KeyValue, RequestOp, TxnResponse
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Active, Attempt, Done, Open, PresumedLost
from jobguard.runs.transaction_parts import Seen, see


class Phase(StrEnum):
    """The state of a run that has no verdict yet, in the words of the manual.

    A run has LAPSED if its open attempt was claimed and the claim is gone, so the leading beat must decide.
    It is WAITING for its first attempt, for a rerun, or for the end of its subtasks or its workflow.
    """

    RUNNING = "running"
    LAPSED = "lapsed"
    RETRYING = "retrying"
    WAITING = "waiting"


class Standing(Enum):
    """The state of a run, as seen by a message for one attempt and retry.

    - ENDED: the run has a verdict.
    - UNKNOWN: the run was never planned, or its history is trimmed.
    - RUNNING: the message's attempt was claimed, and is running now.
    - SPENT: it was claimed, and has asked for a retry or was lost.
    - OPEN: it was never claimed, and the run is waiting for it.
    - PASSED: it was never claimed, and the run is at a later attempt or retry.
    - EARLY: it was never claimed, and the run is still at an earlier one.
    """

    ENDED = auto()
    UNKNOWN = auto()
    RUNNING = auto()
    SPENT = auto()
    PASSED = auto()
    EARLY = auto()
    OPEN = auto()


@dataclass(frozen=True, slots=True)
class RunState:
    """The records of one run. `attempt` is the one that was asked for, and in a list the open one.

    The run has `begun` if it has a key under running/, even one that only newer code can read.
    """

    open: Seen[Open] | None = None
    running: Seen[Active] | None = None
    active: Seen[Active] | None = None
    attempt: Seen[Attempt] | None = None
    done: Seen[Done] | None = None
    begun: bool = False

    @property
    def was_claimed(self) -> bool:
        """Whether the last claim was on the open attempt. It may have been lost or given back since."""
        return bool(self.open and self.running and _at(self.running) == _at(self.open))

    @property
    def gave_way(self) -> bool:
        """Whether other runs of the job may start, because the message of its retry or rerun is gone."""
        return bool(self.open and self.open.record.gave_way and not self.begun)

    @property
    def presumed_lost(self) -> PresumedLost | None:
        """The mark of a run that counts as lost, and is open only because its outcome may still arrive."""
        mark = self.open.record.presumed_lost if self.open and self.was_claimed else None
        return mark if mark and self.running and self.running.mod_revision == mark.claim else None

    @property
    def phase(self) -> Phase:
        assert self.open, "only an open run has a phase"
        if self.active:
            return Phase.RUNNING
        if self.attempt and _at(self.attempt) == _at(self.open):
            return Phase.LAPSED
        return Phase.RETRYING if self.open.record.retry_at and not self.open.record.waiting else Phase.WAITING

    def standing(self, n: int, r: int) -> Standing:
        if self.done:
            return Standing.ENDED
        if not self.open:
            return Standing.UNKNOWN
        if self.attempt:
            return Standing.RUNNING if self.active and _at(self.active) == (n, r) else Standing.SPENT
        if _at(self.open) == (n, r):
            return Standing.OPEN
        return Standing.PASSED if _at(self.open) > (n, r) else Standing.EARLY

    def missing_attempt(self, keys: Keys) -> bytes | None:
        """Return the key to read for `with_attempt`, if needed to tell a lost claim from a returned one."""
        if self.open and self.was_claimed and not self.active:
            return keys.attempt(self.open.record.occurrence, *_at(self.open))
        return None

    def with_attempt(self, kv: KeyValue | None) -> RunState:
        return replace(self, attempt=see(kv, Attempt))


def _at(seen: Seen[Any]) -> tuple[int, int]:
    return seen.record.n, seen.record.r


def reads(keys: Keys, run: Occurrence, n: int, r: int) -> tuple[RequestOp, ...]:
    """Return what a transaction must read first, so that `state_of` understands its answer."""
    wanted = keys.open(run), keys.running(run), keys.active(run), keys.attempt(run, n, r), keys.done(run)
    return tuple(map(get_op, wanted))


def state_of(answer: TxnResponse) -> RunState:
    opened, running, active, attempt, done, *_ = keys_read(answer)
    claims = see(running, Active), see(active, Active)
    return RunState(see(opened, Open), *claims, see(attempt, Attempt), see(done, Done), running is not None)


def states_of(
    keys: Keys,
    opened: Iterable[KeyValue],
    running: Iterable[KeyValue],
    active: Iterable[KeyValue] = (),
    *,
    unreadable: Callable[[KeyValue, ValueError | msgspec.DecodeError], object] | None = None,
) -> dict[Occurrence, RunState]:
    """Return the states of the runs with these keys. Their phases are certain only after `missing_attempt`.

    If a key or record cannot be read, `unreadable` gets the error, and the run's state has no `open`.
    Without that function, the error is raised.
    """
    by_run: dict[Occurrence, dict[str, Any]] = {}
    # The open record comes first, so that a later error removes it.
    for name, kind, kvs in (("open", Open, opened), ("running", Active, running), ("active", Active, active)):
        for kv in kvs:
            fields: dict[str, Any] = {}
            try:
                fields = by_run.setdefault(keys.occurrence(kv.key), fields)
                if name == "running":
                    fields["begun"] = True
                fields[name] = see(kv, kind)
            except (ValueError, msgspec.DecodeError) as error:
                if unreadable is None:
                    raise
                unreadable(kv, error)
                fields["open"] = None
    return {run: RunState(**fields) for run, fields in by_run.items()}
