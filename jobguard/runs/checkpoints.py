"""Store how far a run has come, so that its next attempt can continue there.

An export has written 400 of 1,000 rows, and has called `checkpoint(400)`, when its worker dies. The rerun
reads `last_checkpoint`, and begins with row 401.

A run has one checkpoint, under checkpoints/<job>/<nominal>. It is not a part of another record, because older
beats rewrite those, and would drop it. It is deleted when the run succeeds. Otherwise it stays for as long as
the verdict, so that an operator can resume the run.

Invariant: only the process that has the run's claim writes its checkpoint.
"""

import json
from dataclasses import dataclass
from datetime import datetime

from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_mod,
    delete_op,
    get_op,
    get_prefix_op,
    keys_read,
    put_op,
    ranges_read,
)
from jobguard.etcd.wire import KeyValue, TxnResponse
from jobguard.inputs.harmful_text import TOO_DEEP, is_too_deep
from jobguard.runs.holds import NO_HOLD, HoldState
from jobguard.runs.keys import HOLD, Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Checkpoint
from jobguard.runs.transaction_parts import Fence, Seen, Transaction, nested, only_if, see

VALUE_MAX = 4096
"""How many bytes a checkpoint may have as JSON."""

_COUNT_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Position:
    """What a body passes to `checkpoint`. `value` is JSON."""

    value: str
    done: int | None = None
    total: int | None = None

    @classmethod
    def of(cls, value: object, done: int | None, total: int | None) -> Position:
        """Encode a checkpoint. Raises ConfigurationError if the value would not survive JSON unchanged."""
        if is_too_deep(value):
            raise ConfigurationError(f"the checkpoint is {TOO_DEEP}")
        try:
            text = json.dumps(value, allow_nan=False, separators=(",", ":"), ensure_ascii=False)
            size = len(text.encode())
            is_same = json.loads(text) == value
        except (TypeError, ValueError) as error:
            raise ConfigurationError(
                f"a checkpoint must be JSON, such as an id or a string: {error}"
            ) from None
        if size > VALUE_MAX:
            raise ConfigurationError(
                f"a checkpoint may have {VALUE_MAX} bytes as JSON, and this one has {size}: store a "
                "position, such as the last id, and keep the data in your own database"
            )
        if not is_same:
            raise ConfigurationError(
                f"the checkpoint {value!r} would come back as {json.loads(text)!r}: use lists instead of "
                "tuples, and strings as keys"
            )
        for name, count in (("done", done), ("total", total)):
            if count is not None and (type(count) is not int or not 0 <= count <= _COUNT_MAX):
                raise ConfigurationError(f"{name} must be a whole number, 0 or more, not {count!r}")
        return cls(text, done, total)


def following(
    before: Checkpoint | None, position: Position, *, resumable: bool, lost: int, now: datetime
) -> Checkpoint:
    """Return the checkpoint that replaces `before`. `lost` counts the run's lost attempts."""
    if before and before.value == position.value:
        # The same value is no progress. Otherwise a body that dies at the same step each time would be rerun
        # as if it advanced.
        lost = before.lost
        now = before.at if before.done == position.done else now
    return Checkpoint(
        value=position.value, at=now, done=position.done, total=position.total, resumable=resumable, lost=lost
    )


def of_run(kv: KeyValue | None, opened_at: int) -> Checkpoint | None:
    """Return the checkpoint of a run that was opened at revision `opened_at`, if `kv` is one."""
    # An earlier checkpoint was left by a run with the same planned time, whose verdict is trimmed.
    return see(kv, Checkpoint).record if kv and kv.mod_revision >= opened_at else None


@dataclass(frozen=True, slots=True)
class NotWritten:
    """The checkpoint was not written. If the claim still `holds`, an earlier write has stored `there`."""

    holds: bool
    there: Seen[Checkpoint] | None
    claim: KeyValue | None


@dataclass(frozen=True, slots=True)
class CheckpointWritten:
    """The checkpoint was written at `revision`. Its transaction may also have read the `hold`."""

    revision: int
    hold: HoldState = NO_HOLD


def store(
    keys: Keys,
    run: Occurrence,
    checkpoint: Checkpoint,
    *,
    claim: bytes,
    token: int,
    revision: int,
    reads_hold: bool = False,
) -> Transaction[CheckpointWritten | NotWritten]:
    """Replace the checkpoint that was written at `revision`, if the key `claim` still has this `token`.

    Comparing the revision keeps a delayed request from moving the checkpoint back.
    """
    key = keys.checkpoint(run)
    of_hold = (get_prefix_op(keys.prefix(HOLD)),) if reads_hold else ()

    def read(answer: TxnResponse) -> CheckpointWritten | NotWritten:
        if answer.succeeded:
            hold = HoldState.of(keys, ranges_read(answer)[-1]) if reads_hold else NO_HOLD
            return CheckpointWritten(answer.revision, hold)
        claim_kv, stored = keys_read(answer)
        there = see(stored, Checkpoint)
        holds = claim_kv is not None and claim_kv.create_revision == token
        if holds and there and there.record == checkpoint:
            return CheckpointWritten(there.mod_revision)
        return NotWritten(holds, there, claim_kv)

    return Transaction(
        compare=(compare_created(claim, token), compare_mod(key, revision)),
        success=(put_op(key, encode(checkpoint)), *of_hold),
        failure=(get_op(claim), get_op(key)),
        read=read,
    )


def forget_orphans(keys: Keys, fence: Fence, runs: list[Occurrence]) -> Transaction[bool]:
    """Delete checkpoints and tallies of those `runs`, up to 60, that are not open and have no verdict.

    Jobs that hosts start themselves are left alone, because the hosts clean up after them.
    """

    def reasons_to_keep(run: Occurrence) -> tuple[bytes, ...]:
        return keys.open(run), keys.done(run), keys.once(run.job)

    deletes = (
        nested(
            tuple(map(compare_absent, reasons_to_keep(run))),
            (delete_op(keys.checkpoint(run)), delete_op(keys.subtasks(run))),
        )
        for run in runs
    )
    return only_if((fence.holds(),), *deletes)
