"""Keep the checkpoints of a running body in the store, and find its job's last success there."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from time import sleep
from typing import Any

import msgspec

from jobguard.body.commits import Commits
from jobguard.errors import LockLost, OutcomeUnknown, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.runs import checkpoints
from jobguard.runs.checkpoints import NotWritten, Position
from jobguard.runs.keys import REPEATS, Keys, Occurrence
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Checkpoint, Done, Verdict
from jobguard.runs.summary.job_summary import JobSummary

# After waiting this long for the store, the body checks its lease again.
_ASK_S = 1.0
_PAUSE_S = 0.05
# These are numbers of verdicts. The first page is short, because the previous run has usually succeeded.
_PAGE_FIRST = 4
_PAGE = 200


@dataclass(kw_only=True)
class StoredProgress:
    """The progress of an attempt that holds the key `claim` with this fencing `token`.

    `check` raises LockLost if the claim may be gone. The run was created at the revision `opened`, and has
    `lost` so many attempts before this one. `found` is what earlier attempts have stored, and `revision` is
    that of the checkpoint's key, or 0 if there is none. A body that `is_spared` may outlive its lease.
    `was_refused` says that a checkpoint was not stored because the claim is gone. If the attempt
    `yields_to_holds`, `is_held` says whether a deploy held the jobs at its latest resumable checkpoint.
    """

    client: EtcdClient
    keys: Keys
    run: Occurrence
    claim: bytes
    token: int
    check: Callable[[], None]
    lost: int
    opened: int = 0
    found: Checkpoint | None = None
    revision: int = 0
    # This is called whenever another attempt could continue from a stored checkpoint.
    after_resumable: Callable[[], None] = lambda: None
    # This is called when the body reads its last checkpoint, and so turns out to be resumable.
    on_read: Callable[[], None] = lambda: None
    # If the key `claim` has changed, this returns the attempt's new token, or 0 if the claim is lost.
    token_now: Callable[[KeyValue | None], int] = lambda _: 0
    is_spared: bool = False
    may_resume: bool = True
    was_read: bool = False
    was_refused: bool = False
    yields_to_holds: bool = False
    is_held: bool = False

    def __post_init__(self) -> None:
        self._latest = self.found
        self.commits = Commits(self._store_committed)

    @property
    def is_interrupted(self) -> bool:
        """Whether a resumable body has lost its claim, so that an error is no reason to end its run."""
        if not self.was_read or self._latest is None:
            return False
        try:
            self.check()
        except LockLost:
            return True
        return self.was_refused

    @property
    def _is_optional(self) -> bool:
        """Whether checkpoints only show progress, so that the body need not wait until one is stored."""
        return self.is_spared and not self.was_read

    def last_checkpoint(self) -> Any:
        self.was_read = self.may_resume
        self.on_read()
        return json.loads(self.found.value) if self.found and self.may_resume else None

    def checkpoint(self, value: object, done: int | None, total: int | None, session: object = None) -> None:
        position = Position.of(value, done, total)
        if self.commits.hold_back(position, session):
            # Check the claim now, while the transaction can still roll back.
            self.check()
        else:
            self._advance(position, may_leave=True)

    def _store_committed(self, positions: list[Position], may_leave: bool) -> None:
        # The first transaction may be around the whole body. Another attempt would then only repeat its end.
        self._advance(positions[-1], may_leave=may_leave and self._latest is not self.found)

    def _advance(self, position: Position, *, may_leave: bool) -> None:
        now = self.client.store_time()
        new = checkpoints.following(self._latest, position, resumable=self.was_read, lost=self.lost, now=now)
        new = msgspec.structs.replace(new, opened=int(self.opened))
        while not self._store(new) and not self._is_optional:
            sleep(_PAUSE_S)
        if new.resumable and may_leave:
            self.after_resumable()

    def _store(self, new: Checkpoint) -> bool:
        """Try to write a checkpoint. While the store is unreachable, `check` limits how often."""
        self.check()
        step = checkpoints.store(
            self.keys,
            self.run,
            new,
            claim=self.claim,
            token=self.token,
            revision=self.revision,
            reads_hold=self.yields_to_holds and new.resumable,
        )
        try:
            answer = step.send(self.client, _ASK_S)
        except Unavailable, OutcomeUnknown:
            return False
        if not isinstance(answer, NotWritten):
            self._latest = new
            self.revision = answer.revision
            self.is_held = answer.hold.active(self.client.store_time()) is not None
            return True
        if not answer.holds and (token := self.token_now(answer.claim)):
            self.token = token
        elif not answer.holds and not self._is_optional:
            self.was_refused = True
            raise LockLost(f"{self.run.job} {self.run.stamp}: its claim is gone, so no checkpoint was stored")
        self.revision = answer.there.mod_revision if answer.there else 0
        return False

    def last_success(self) -> datetime | None:
        return self._last_success

    @cached_property
    def _last_success(self) -> datetime | None:
        return last_success(self.client, self.keys, self.run)


def last_success(client: EtcdClient, keys: Keys, run: Occurrence) -> datetime | None:
    """Return the latest planned time before that of `run` at which its job has succeeded."""
    before = run.nominal - REPEATS
    # Within a second, keys are not in the order of their times: "00Z" follows "00.000001Z".
    end = keys.done(Occurrence(run.job, before.replace(microsecond=0))) + b"\0"
    prefix = keys.prefix("done", run.job)
    limit = _PAGE_FIRST
    successes: list[datetime] = []
    while page := client.range(prefix, end, limit=limit, sort_order="DESCEND", uncounted=True).kvs:
        verdicts = readable(page, Done)
        successes += (
            done.nominal for done in verdicts if done.verdict is Verdict.RAN and done.nominal < before
        )
        end = page[-1].key
        if len(page) < limit or (
            successes and keys.occurrence(end).nominal < max(successes).replace(microsecond=0)
        ):
            break
        limit = _PAGE
    if successes:
        return max(successes)
    # The verdict may have been trimmed, if the job has been failing for long.
    kv = client.get(keys.summary(run.job))
    summary = first_readable([kv], JobSummary) or JobSummary()
    return summary.succeeded_for if summary.succeeded_for and summary.succeeded_for < before else None
