"""Add, change and remove schedules at run time, and choose which version's schedule is active.

A schedule made at run time and a beat entry cannot have the same name, because they would have the same key.
The first one keeps the name, and the second one is rejected with an error. A job that hosts start themselves
keeps its name, too, because they would stop running it.
"""

from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from shlex import quote
from typing import Any

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_mod, compare_none, delete_op, prefix_end, put_op
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.history.one_offs import has_ended
from jobguard.inputs.masking import masked, restored
from jobguard.jobs.policy import STORED_POLICIES, as_chosen
from jobguard.jobs.times import At, Cron, Every, FromMidnight, times_of, upcoming
from jobguard.jobs.window import split_window, utc_text
from jobguard.observe.facts.schedules import defined
from jobguard.observe.reader import Reader, under
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.definition import Definition, check_options
from jobguard.operate.moved_times import by_calendar, left_behind, owed_by_move, unless_kept_back
from jobguard.runs.beat_transactions import keep_for_open_runs, put_new_run
from jobguard.runs.holds import HoldState
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import HOLD, Keys, cluster_name
from jobguard.runs.records.encoding import decode, decode_if_readable, encode, first_readable, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import (
    BEFORE_ALL_BEATS,
    CODE,
    MESSAGE_BYTES_MAX,
    MESSAGE_FIELDS,
    NAME_BYTES_MAX,
    RUN_TIME,
    Control,
    Cursor,
    Deploy,
    Identity,
    StoredSchedule,
)
from jobguard.runs.restore import is_from_backup
from jobguard.runs.transaction_parts import Seen, see
from jobguard.system.clock import utc_seconds

_CHANGES = ("change", "remove", "install", "withdraw")
# This is the store's limit of 1.5 MiB, less some room for keys.
_REQUEST_BYTES_MAX = 1_570_000


class ScheduleExists(JobguardError):
    """The job has a schedule already, or hosts start a job of this name. So no schedule was added."""


class ScheduleChanged(JobguardError):
    """The schedule was changed after the caller saw it, so nothing was written. `now` is the new one."""

    def __init__(self, now: observe.Schedule) -> None:
        super().__init__(f"{now.job} was changed by {now.by or 'somebody'}: it is at revision {now.revision}")
        self.now = now


class PauseChanged(ScheduleChanged):
    """Another operator has changed the job's pause after the caller saw it, so nothing was written."""

    def __init__(self, now: observe.Schedule) -> None:
        until = f" until {utc_seconds(now.paused_until)}" if now.paused_until else ""
        how = f"paused by {now.paused_by}{until}: {now.paused_why}" if now.paused else "resumed meanwhile"
        JobguardError.__init__(self, f"{now.job} was {how}")
        self.now = now


class DeployChanged(JobguardError):
    """Another version's schedule became active after the caller had looked, so nothing was written."""

    def __init__(self, now: observe.Deploy) -> None:
        super().__init__(f"version {now.version} is active now, installed by {now.by}")
        self.now = now


class OlderSchedule(JobguardError):
    """A newer version's schedule is active, and the caller did not force its replacement."""


class Draft(msgspec.Struct, frozen=True, kw_only=True):
    """An edit or a new job that was checked and decided at the time `at`, and that `save` can write.

    `revision` is that of the record `before`. With business days, the draft holds only while the job's cursor
    is at `cursor_revision`. `missed` is the verdict of the runs for which the new times have no place.
    """

    before: StoredSchedule | None
    after: StoredSchedule
    at: datetime
    revision: int = 0
    cursor_revision: int | None = None
    missed: Done | None = None


def add(client: Client, job: str, definition: Definition, *, actor: Actor) -> observe.Schedule:
    """Add a schedule. Raises ScheduleExists, and ConfigurationError if the schedule cannot be planned."""
    return save(client, preview_add(client, job, definition, actor=actor), actor=actor)


def change(
    client: Client,
    job: str,
    changing: Callable[[Definition], Definition] | Definition,
    *,
    actor: Actor,
    revision: int | None = None,
) -> observe.Schedule:
    """Replace the definition of a schedule that was created at run time. Open runs keep the old one.

    `changing` is the new definition, or a function that makes it from the present one, such as
    `lambda old: msgspec.structs.replace(old, cron="0 3 * * *")`. New times apply to the runs that start from
    now on. One starts at once if a moved crontab would otherwise cost its period a run.

    Raises NotFound and ConfigurationError, and ScheduleChanged if the schedule is not at `revision` any more.
    """
    return save(client, preview_change(client, job, changing, actor=actor, revision=revision), actor=actor)


def save(client: Client, draft: Draft, *, actor: Actor) -> observe.Schedule:
    """Write a draft. Raises ScheduleChanged or ScheduleExists if the job is no longer as it was."""
    keys = Keys(client.namespace)
    new = draft.after
    job = new.job
    if old := draft.before:
        _save_change(client, Seen(old, draft.revision), draft, actor)
        return observe.schedule(client, job)
    put = put_op(keys.schedule(job), encode(new))
    audit = actor.audit("add", f"schedule {job}", after=_text(new))
    hosts_revision = 0
    while True:
        free = compare_mod(keys.schedule(job), 0), compare_mod(keys.once(job), hosts_revision)
        if commit(client, audit, free, [put]):
            return observe.schedule(client, job)
        hosts_revision = _must_be_free(client, job)


def _save_change(client: Client, old: Seen[StoredSchedule], draft: Draft, actor: Actor) -> None:
    keys = Keys(client.namespace)
    job = old.record.job
    unchanged = compare_mod(keys.schedule(job), old.mod_revision)
    while True:
        new = draft.after
        audit = actor.audit("change", f"schedule {job}", before=_text(old.record), after=_text(new))
        writes = [put_op(keys.schedule(job), encode(new)), *_missed(client, draft)]
        cursors = (
            [] if draft.cursor_revision is None else [compare_mod(keys.cursor(job), draft.cursor_revision)]
        )
        if commit(client, audit, [unchanged, *cursors], [*writes, *keep_for_open_runs(keys, old)]):
            return
        if not cursors or not client.txn([unchanged]).succeeded:
            raise ScheduleChanged(observe.schedule(client, job))
        # The beat has just planned a run, which the new times must not repeat.
        draft = _with_new_times(client, old, new, store_time(client))


def preview_add(
    client: Client, job: str, definition: Definition, *, actor: Actor, since: datetime | None = None
) -> Draft:
    """Return what `add` would write. Raises the same errors.

    With `since`, the runs that were due after that time are owed, too.
    """
    if not isinstance(job, str):
        raise ConfigurationError(f"a job's name must be text, and {job!r} is not")
    if len(job.encode()) > NAME_BYTES_MAX:
        raise ConfigurationError(f"a job's name may have {NAME_BYTES_MAX} bytes at most")
    now = store_time(client)
    since = since or now
    record = definition.record(job, by=actor.by, since=since)
    check_options(record.options, {})
    _must_fit(record)
    _must_come(definition, since)
    _must_be_free(client, job)
    return Draft(before=None, after=record, at=now)


def preview_change(
    client: Client,
    job: str,
    changing: Callable[[Definition], Definition] | Definition,
    *,
    actor: Actor,
    revision: int | None = None,
) -> Draft:
    """Return what `change` would write. Raises the same errors."""
    seen = _made_at_run_time(client, job, revision)
    now = store_time(client)
    old = seen.record
    before = definition_of(old)
    definition = unmasked(changing if isinstance(changing, Definition) else changing(before), before)
    new = definition.record(job, by=actor.by, since=now)
    check_options(new.options, old.options)
    _must_fit(new, old)
    if new.fingerprint == old.fingerprint:
        after = msgspec.structs.replace(new, since=old.since, carried=old.carried)
        return Draft(before=old, after=after, at=now, revision=seen.mod_revision)
    only_the_end = split_window(new.fingerprint)[0] == split_window(old.fingerprint)[0]
    _must_come(definition, now, may_end=only_the_end)
    return _with_new_times(client, seen, new, now)


def remove(client: Client, job: str, *, actor: Actor, revision: int | None = None) -> Definition:
    """Remove a schedule that was created at run time, with its pause, and return its definition.

    Runs that are already planned still start. Raises NotFound, and ScheduleChanged if the schedule is not at
    `revision` any more. A job that hosts start themselves is forgotten until one of them starts it again.
    If a beat has a job of that name in its code, the beat keeps it.
    """
    keys = Keys(client.namespace)
    stored = client.get(keys.schedule(job))
    record = first_readable([stored], StoredSchedule)
    is_beats = record is not None and not record.made_at_run_time
    if (is_beats or not stored) and (once := see(client.get(keys.once(job)), OnceJob)):
        return _forget(client, once, actor, revision, keep_pause=is_beats)
    if stored and revision is None and not record:
        return _discard(client, job, stored, actor)
    seen = _made_at_run_time(client, job, revision)
    audit = actor.audit("remove", f"schedule {job}", before=_text(seen.record))
    writes = [delete_op(keys.schedule(job)), delete_op(keys.control(job))]
    _write_seen(client, job, seen, writes, audit)
    return definition_of(seen.record)


def get(client: Client, job: str) -> Definition:
    """Return the definition of a schedule, even if it comes from the code. Raises NotFound."""
    return definition_of(defined(client, job).record)


def _discard(client: Client, job: str, stored: KeyValue, actor: Actor) -> Definition:
    """Remove a schedule that cannot be read. The audit log keeps its text."""
    keys = Keys(client.namespace)
    audit = actor.audit("forget", f"schedule {job}", before=stored.value.decode(errors="replace"))
    writes = [delete_op(keys.schedule(job)), delete_op(keys.control(job))]
    if not _write(client, job, stored.mod_revision, writes, audit):
        raise ScheduleChanged(observe.schedule(client, job))
    return Definition(task="")


def _forget(
    client: Client, seen: Seen[OnceJob], actor: Actor, revision: int | None, *, keep_pause: bool
) -> Definition:
    """Remove what hosts have said of a job. Runs that a dead host has left end as lost."""
    record = seen.record
    keys = Keys(client.namespace)
    job = record.job
    hosts = keys.prefix("once-hosts", record.job)
    if client.prefix(hosts, keys_only=True).kvs:
        raise ConfigurationError(
            f"a host runs {job!r} at this moment, or is waiting to: try again when it has finished"
        )
    _check_revision(client, job, seen, revision)
    now = store_time(client)
    left = [
        Done.new(
            job=job,
            nominal=run.nominal,
            verdict=Verdict.LOST,
            nonce=run.holder,
            finished=now,
            task=record.task,
            trigger="host",
            reason="its host died or lost its lease, and then the job was removed",
            error=run.error,
        )
        for run in record.runs
    ]
    writes = [delete_op(keys.once(job))] + ([] if keep_pause else [delete_op(keys.control(job))])
    writes += [put_op(keys.done(done.occurrence), encode(done)) for done in left]
    unchanged = [compare_mod(keys.once(job), seen.mod_revision), compare_none(hosts, prefix_end(hosts))]
    # The action is not called "remove", because no beat could bring the job back.
    if not commit(client, actor.audit("forget", f"schedule {job}"), unchanged, writes):
        raise ScheduleChanged(observe.schedule(client, job))
    return definition_of(record)


def _must_be_free(client: Client, job: str) -> int:
    """Raise ScheduleExists if the name is taken. Return the revision of a finished job of hosts, or 0."""
    keys = Keys(client.namespace)
    planned, by_hosts = Reader(client).read(keys.schedule(job), keys.once(job)).ranges
    if planned:
        raise _exists(observe.schedule(client, job))
    if not by_hosts:
        return 0
    if (record := first_readable(by_hosts, OnceJob)) and has_ended(record):
        return by_hosts[0].mod_revision
    raise ScheduleExists(
        f"hosts start a job called {job} themselves, and would stop running it: choose another name. To move "
        f"that job to a beat, remove it from the hosts, and then run: jobguard schedules remove {quote(job)}"
    )


def _exists(there: observe.Schedule) -> ScheduleExists:
    made = there.source == RUN_TIME
    whose = f"was created at run time by {there.by}" if made else f"comes from {_origin(there.source)}"
    return ScheduleExists(f"there is a schedule {there.job} already: it {whose}")


def _origin(source: str) -> str:
    return "the code" if source == CODE else source


def _with_new_times(client: Client, seen: Seen[StoredSchedule], new: StoredSchedule, now: datetime) -> Draft:
    """Return the draft of a change that gives a job other times."""
    old = seen.record
    stored = client.get(Keys(client.namespace).cursor(old.job))
    cursor = first_readable([stored], Cursor)
    draft = partial(Draft, before=old, at=now, revision=seen.mod_revision)
    if calendar := by_calendar(Reader(client), old, new.times, cursor, now):
        after = msgspec.structs.replace(new, since=calendar.since, carried=calendar.carried)
        return draft(
            after=after, missed=calendar.missed, cursor_revision=stored.mod_revision if stored else 0
        )
    return draft(after=msgspec.structs.replace(new, since=_since_of_new_times(client, old, new, cursor, now)))


def _since_of_new_times(
    client: Client, old: StoredSchedule, new: StoredSchedule, cursor: Cursor | None, now: datetime
) -> datetime:
    """Return when the `new` times begin. In another zone, that is after the local times that have run."""
    keys = Keys(client.namespace)
    since = old.since_of_new_times(now)
    # Without a cursor the job has never been due, so more likely a mistake is being corrected.
    is_in_doubt = cursor and is_from_backup(cursor, cluster_name(client.cluster_id()))
    if cursor and not is_in_doubt and (owed := owed_by_move(client, keys, old, new.times, cursor, now)):
        since = min(since, owed - owed.resolution)
    # Times that begin in the future are left from an earlier change of the zone.
    if cursor and old.since > now:
        cursor = msgspec.structs.replace(cursor, had_until=old.since)
    return max(since, (cursor and old.had_until(new.times, cursor)) or since)


def _missed(client: Client, draft: Draft) -> Iterator[RequestOp]:
    """Yield the write of a verdict, if runs of the old times were due while no beat planned them."""
    old = draft.before
    new = draft.after
    if old is None or new.fingerprint == old.fingerprint:
        return
    reader = Reader(client)
    keys = Keys(client.namespace)
    cursors, pauses, held = reader.read(keys.cursor(old.job), keys.control(old.job), reader.part(HOLD)).ranges
    cursor = first_readable(cursors, Cursor)
    pause = first_readable(pauses, Control) or Control()
    planned = cursor.nominal if cursor else old.since
    if verdict := draft.missed if new.carried else left_behind(old, new, planned, store_time(client)):
        yield put_new_run(keys, unless_kept_back(verdict, old.delay, pause, HoldState.of(keys, held)))


def _made_at_run_time(client: Client, job: str, revision: int | None) -> Seen[StoredSchedule]:
    seen = defined(client, job)
    if not seen.record.made_at_run_time:
        origin = _origin(seen.record.source)
        raise ConfigurationError(f"the schedule {job} comes from {origin}: change it there, or pause it")
    _check_revision(client, job, seen, revision)
    return seen


def _check_revision(client: Client, job: str, seen: Seen[Any], revision: int | None) -> None:
    # `revision` may also be the job's ETag. That differs from the schedule's revision after a pause, which
    # does not change the definition.
    if revision not in (None, seen.mod_revision) and revision != (now := observe.schedule(client, job)).etag:
        raise ScheduleChanged(now)


def _write_seen(
    client: Client, job: str, seen: Seen[StoredSchedule], writes: list[RequestOp], audit: Audit
) -> None:
    kept = keep_for_open_runs(Keys(client.namespace), seen)
    if not _write(client, job, seen.mod_revision, [*writes, *kept], audit):
        raise ScheduleChanged(observe.schedule(client, job))


def _write(client: Client, job: str, revision: int, writes: list[RequestOp], audit: Audit) -> bool:
    return commit(client, audit, [compare_mod(Keys(client.namespace).schedule(job), revision)], writes)


def _must_fit(new: StoredSchedule, old: StoredSchedule | None = None) -> None:
    """Raise ConfigurationError if a new task's name is too long, or if the store would reject the change."""
    if len(new.task.encode()) > NAME_BYTES_MAX and not (old and old.task == new.task):
        raise ConfigurationError(f"a task's name may have {NAME_BYTES_MAX} bytes at most")
    audited = [_text(definition) for definition in (old, new) if definition]
    kept = len(encode(old)) if old and old.message_bytes <= MESSAGE_BYTES_MAX else 0
    if len(encode(new)) + kept + len(msgspec.json.encode(audited)) > _REQUEST_BYTES_MAX:
        raise ConfigurationError(
            f"the schedule is too large for the store ({len(encode(new)):,} bytes): keep it below "
            f"{MESSAGE_BYTES_MAX:,} bytes, for example by passing an id instead of the data"
        )


def _must_come(definition: Definition, now: datetime, *, may_end: bool = False) -> None:
    """Raise ConfigurationError unless a run will be due. With `may_end`, an end date may come first."""
    times = definition.times()
    if isinstance(times, At) and times.moment <= now:
        raise ConfigurationError(f"{times.text} is in the past")
    if until := times.window.until:
        if until <= now:
            raise ConfigurationError(f"until {utc_text(until)} is in the past: choose a later end date")
        if not may_end and not upcoming(times, now, 1):
            raise ConfigurationError(f"the job would never be due before its end date {utc_text(until)}")


def _text(record: StoredSchedule) -> str:
    return encode(record).decode()


# --- the schedules that a job had earlier ---------------------------------------------------------


def definition_at(client: Client, job: str, revision: int) -> Definition:
    """Return the definition that a job had at `revision`, before it was changed or removed.

    Raises NotFound if the audit log has no change of the job after that.
    """
    if before := _before_next_change(Reader(client), Keys(client.namespace), job, revision):
        return definition_of(decode(before[0], StoredSchedule))
    raise observe.NotFound(f"the audit log has no change of {job} after revision {revision}")


def record_at(client: Client, keys: Keys, job: str, revision: int) -> StoredSchedule | None:
    """Return the schedule that was active for a job at `revision`; None if the store no longer knows it."""
    reader = Reader(client)
    copies = under(keys.prefix("former", job))
    present, former, removed = reader.read(keys.schedule(job), copies, keys.removed(job)).ranges
    values = [kv.value for kv in present if kv.mod_revision <= revision]
    values += [kv.value for kv in former if int(revision) in keys.when_active(kv)[1]]
    # A run that has ended has no copy under former/, and an open one may lack it.
    values = values or _before_next_change(reader, keys, job, revision)
    values = values or [kv.value for kv in removed if kv.mod_revision > revision]
    return next(filter(None, (decode_if_readable(value, StoredSchedule) for value in values)), None)


def next_change(reader: Reader, keys: Keys, job: str, revision: int) -> Audit | None:
    """Return the job's first change after `revision`, if the audit log has that change."""
    later = under(keys.prefix("audit"), min_mod_revision=revision + 1)
    in_order = sorted(reader.read_one(later), key=lambda kv: kv.mod_revision)
    of_job = (entry for entry in readable(in_order, Audit) if entry.target == f"schedule {job}")
    return next((entry for entry in of_job if entry.action in _CHANGES), None)


def _before_next_change(reader: Reader, keys: Keys, job: str, revision: int) -> list[bytes]:
    entry = next_change(reader, keys, job, revision)
    return [entry.before.encode()] if entry and entry.before else []


# --- which version of which app has the active schedule -------------------------------------------


def install(
    client: Client, version: int, *, actor: Actor, force: bool = False, revision: int | None = None
) -> Deploy | None:
    """Roll back to the schedule of an older `version` of the code, and return the new deploy.

    A beat of that version installs its schedule once it leads. Beats of the newer versions install nothing
    any more, until a version comes that is newer than all of them. Without `force`, a rollback raises
    OlderSchedule. If the active deploy is not the one at `revision`, it raises DeployChanged.

    If `version` is active already, or newer than all others, this changes nothing and returns None, because
    the beats of a newer version install their schedule by themselves.
    """
    key = Keys(client.namespace).deploy()
    while True:
        seen = see(client.get(key), Deploy)
        if revision not in (None, seen.mod_revision if seen else 0):
            raise DeployChanged(observe.deploy(client))
        if seen is None:
            return None
        active = seen.record.deciding
        newest = max(active.version, active.over)
        if version == active.version or version > newest:
            return None
        if not force:
            raise OlderSchedule(
                f"version {active.version} is active; use --force to replace it with version {version}"
            )
        new = Deploy(version=version, registered=BEFORE_ALL_BEATS, by=actor.by, over=newest)
        audit = actor.audit(
            "roll back", "schedule", before=f"version {active.version}", after=f"version {version}"
        )
        if commit(client, audit, [compare_mod(key, seen.mod_revision)], [put_op(key, encode(new))]):
            return new


def take_over(client: Client, app: str, *, actor: Actor) -> Identity:
    """Hand the namespace over to the Celery app with the name `app`.

    The app's schedule becomes active when one of its beats leads. Stop the former project's beats first.
    If the app has the namespace already, this lets its beats move to another broker.
    Raises NotFound if no beat has led in the namespace yet.
    """
    key = Keys(client.namespace).identity()
    while True:
        seen = see(client.get(key), Identity)
        if seen is None:
            raise observe.NotFound("the namespace is free: no beat has led in it yet")
        # Beats on any broker may lead while none is named, and the next leader writes its own.
        broker = "" if seen.record.app in ("", app) else seen.record.broker
        new = msgspec.structs.replace(seen.record, app=app, broker=broker, handed_over=True)
        audit = actor.audit("take over", "namespace", before=seen.record.app, after=app)
        if commit(client, audit, [compare_mod(key, seen.mod_revision)], [put_op(key, encode(new))]):
            return new


# --- between a definition and its record ----------------------------------------------------------


def definition_of(record: StoredSchedule) -> Definition:
    times = times_of(record.fingerprint)
    unsaid = times.dst if isinstance(times, Cron) and times.dst != "once" else ""
    return Definition(
        task=record.task,
        cron=" ".join(record.text.split()[:5]) if isinstance(times, Cron) else "",
        every_seconds=times.period.total_seconds() if isinstance(times, Every | FromMidnight) else None,
        offset_seconds=times.offset.total_seconds() if isinstance(times, Every) else 0.0,
        at=times.moment if isinstance(times, At) else None,
        until=times.window.until,
        zone=record.zone,
        dst=record.policy.get("dst", unsaid),
        business_days=record.business_days.as_written() if record.business_days else {},
        args=record.args,
        kwargs=record.kwargs,
        options=record.options,
        policy={
            name: value
            for name, value in as_chosen(record.policy, fail_chosen=record.fail_chosen).items()
            if name in STORED_POLICIES
        }
        | ({"spread": record.spread} if record.spread else {}),
        **msgspec.structs.asdict(record.about),
    )


def sent_back(definition: Definition, before: Definition) -> Definition:
    """Return the definition that a user means whose `policy` may be a copy of the job's JSON.

    That JSON has nulls for defaults and `dst` in the policy, and has `spread` outside of it.
    A policy counts as a copy if it has all the keys that the JSON always has.
    """
    if not definition.policy.keys() >= {"on_lost", "overlap", "catch_up"}:
        return definition
    policy = {name: value for name, value in definition.policy.items() if value is not None}
    dst = policy.pop("dst", "")
    policy.setdefault("spread", before.policy.get("spread", 0.0))
    dst = definition.dst or (dst if definition.cron else "")
    return msgspec.structs.replace(definition, policy=policy, dst=dst)


def with_masks(definition: Definition) -> Definition:
    hidden = {name: masked(getattr(definition, name)) for name in MESSAGE_FIELDS}
    return msgspec.structs.replace(definition, **hidden)


def unmasked(definition: Definition, before: Definition) -> Definition:
    known = {name: restored(getattr(definition, name), getattr(before, name)) for name in MESSAGE_FIELDS}
    return msgspec.structs.replace(definition, **known)
