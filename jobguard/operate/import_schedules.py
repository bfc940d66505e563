"""Bring the schedules of another scheduler into the store, as schedules made at run time.

`jobguard.celery.old_schedules` reads them. An import can be repeated. It then brings the jobs that are new or
changed in the other scheduler, unless an operator has changed them in jobguard, too.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, put_op
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.observe.ids import NotFound
from jobguard.operate.audited import Actor, commit
from jobguard.operate.definition import Definition
from jobguard.operate.schedules import ScheduleExists, get, preview_add, preview_change
from jobguard.runs.beat_transactions import keep_for_open_runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.schedule import Control, Imported, StoredSchedule
from jobguard.runs.transaction_parts import see


class OldSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A job as another scheduler has it. Without a `definition`, `problem` says why it cannot be imported.

    `digest` changes when the job is edited in that scheduler, but not when it runs. The runs that were due
    since `last_run_at` are owed, and without it none are. `paused` says why it does not run now.
    """

    job: str
    definition: Definition | None = None
    problem: str = ""
    digest: str = ""
    last_run_at: datetime | None = None
    paused: str = ""
    paused_until: datetime | None = None


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """What an import does with a job, and `text` about it: its times, or what is in the way."""

    job: str
    step: Literal["add", "change", "there", "differs", "cannot"]
    text: str


def import_schedules(
    client: Client, scheduler: str, old_schedules: Iterable[OldSchedule], *, actor: Actor, write: bool
) -> list[Move]:
    """Add the schedules that are missing, or only say what would be done unless `write`.

    A job that was changed here stays as it is.
    """
    return [_move(client, scheduler, old, actor, write) for old in old_schedules]


def imported(client: Client, scheduler: str) -> dict[str, str]:
    """Return the digest of each job that the other scheduler had at the last import."""
    keys = Keys(client.namespace)
    stored = client.prefix(keys.prefix("imported", scheduler)).kvs
    return {keys.parts(kv.key)[2]: decode(kv.value, Imported).digest for kv in stored}


@dataclass(frozen=True, slots=True)
class _Stored:
    """What the store has of a job that is imported.

    `noted` is the note that the last import wrote. `cursor` is None until a beat has planned the job.
    """

    schedule: KeyValue | None
    control: KeyValue | None
    noted: KeyValue | None
    cursor: KeyValue | None

    @property
    def is_as_imported(self) -> bool:
        """Whether the stored schedule is unchanged since the last import wrote it."""
        return bool(self.schedule and self.noted and self.schedule.mod_revision == self.noted.mod_revision)

    @property
    def is_paused_by_import(self) -> bool:
        return bool(self.control and self.noted and self.control.mod_revision == self.noted.mod_revision)

    def has_seen(self, old: OldSchedule) -> bool:
        """Whether the job in the other scheduler is still as the last import found it."""
        return self.noted is not None and decode(self.noted.value, Imported).digest == old.digest


def _move(client: Client, scheduler: str, old: OldSchedule, actor: Actor, write: bool) -> Move:
    keys = Keys(client.namespace)
    names = keys.schedule(old.job), keys.control(old.job), keys.imported(scheduler, old.job)
    answer = client.txn(success=[get_op(key) for key in (*names, keys.cursor(old.job))])
    stored = _Stored(*keys_read(answer))
    try:
        record = _new_record(client, old, stored, actor)
    except (ConfigurationError, ScheduleExists) as error:
        record = None
        move = Move(job=old.job, step="cannot", text=str(error))
    else:
        move = _described(client, old, stored, record)
    note = put_op(keys.imported(scheduler, old.job), encode(Imported(digest=old.digest)))
    if write and record:
        writes = [*_writes(keys, old, stored, record, actor), note]
        before = stored.schedule.value.decode() if stored.schedule else ""
        audit = actor.audit(move.step, f"schedule {old.job}", before=before, after=encode(record).decode())
        unchanged = compare_mod(names[0], stored.schedule.mod_revision if stored.schedule else 0)
        if not commit(client, audit, [unchanged], writes):
            return Move(job=old.job, step="differs", text="it was changed meanwhile")
    elif write and not stored.has_seen(old) and (old.digest or not stored.noted):
        # A job that cannot be read keeps its old note. With a new note it would look edited in jobguard once
        # it is fixed.
        client.txn_until_known(success=[note])
    return move


def _new_record(client: Client, old: OldSchedule, stored: _Stored, actor: Actor) -> StoredSchedule | None:
    """Return the schedule to write; None if the one in the store stays. Raises as `preview_add` does."""
    if old.definition is None:
        raise ConfigurationError(old.problem)
    if stored.schedule is None:
        return preview_add(client, old.job, old.definition, actor=actor, since=old.last_run_at).after
    if not stored.is_as_imported or (stored.has_seen(old) and stored.cursor):
        return None
    record = preview_change(client, old.job, old.definition, actor=actor).after
    # The old beat may have kept running after the last import, so count from its last run.
    if not stored.cursor and old.last_run_at:
        record = msgspec.structs.replace(record, since=old.last_run_at)
    same = stored.has_seen(old) and decode(stored.schedule.value, StoredSchedule).says_the_same(record)
    return None if same else record


def _described(client: Client, old: OldSchedule, stored: _Stored, record: StoredSchedule | None) -> Move:
    if record:
        text = record.text + (f", paused: {old.paused}" if old.paused else "")
        return Move(job=old.job, step="change" if stored.schedule else "add", text=text)
    if stored.schedule and stored.is_as_imported:
        return Move(job=old.job, step="there", text=decode(stored.schedule.value, StoredSchedule).text)
    assert old.definition is not None
    return _compared(client, old.job, old.definition)


def _writes(
    keys: Keys, old: OldSchedule, stored: _Stored, record: StoredSchedule, actor: Actor
) -> Iterator[RequestOp]:
    yield put_op(keys.schedule(old.job), encode(record))
    yield from keep_for_open_runs(keys, see(stored.schedule, StoredSchedule))
    if old.paused:
        pause = Control(paused=True, by=actor.by, why=old.paused, until=old.paused_until)
        yield put_op(keys.control(old.job), encode(pause))
    elif stored.is_paused_by_import:
        yield delete_op(keys.control(old.job))


def _compared(client: Client, job: str, wanted: Definition) -> Move:
    try:
        known = get(client, job)
    except NotFound, ValueError:
        return Move(job=job, step="differs", text="here its times are known to the code alone")
    same = (known.task, known.times().fingerprint) == (wanted.task, wanted.times().fingerprint) and all(
        getattr(known, part) == getattr(wanted, part) for part in ("args", "kwargs", "options")
    )
    text = known.times().text
    return Move(job=job, step="there" if same else "differs", text=text if same else f"here it is {text}")
