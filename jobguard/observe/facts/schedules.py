"""Show the active schedules, their pauses, and when their jobs are due next."""

from collections.abc import Collection
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.inputs.masking import masked
from jobguard.jobs.preview import Fire, in_words, preview
from jobguard.jobs.times import Cron, Every, times_of
from jobguard.jobs.window import ALWAYS, split_window
from jobguard.observe.consistent_reads import (
    NotFound,
    Page,
    cut,
    opaque,
    read,
    read_each,
    read_parts,
    transparent,
    under,
)
from jobguard.observe.facts.audit import latest
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, decode_if_readable, first_readable, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule
from jobguard.runs.records.schedule import Deploy as StoredDeploy
from jobguard.runs.transaction_parts import Seen

_JUST_BEFORE = timedelta(microseconds=1)  # a run that is due at the very end of a pause is planned


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """A job as the leading beat plans it.

    `text` has the job's times as they were written, and `words` has them in English. `words` is empty if only
    the beat knows the times. Then `due_next` is null, too. It is also null if no run will come, or if the job
    is paused without an end. `source` is "code" or "run time", and `by` is whoever made or changed the
    schedule last. Secrets in `args`, `kwargs` and `options` are masked. `pause_revision` is that of the
    latest pause or its end, and 0 if there was none. `until` is the job's end date. The job has `ended` if no
    more runs are due before it. While `spread` holds a run back, `due_next` is that run's planned time.
    A job that is `disabled` in the project's own scheduler has also `ended`, but has no end date.
    """

    id: str
    job: str
    source: str
    by: str
    task: str
    text: str
    words: str = ""
    zone: str
    version: int
    since: datetime
    policy: dict[str, Any]
    fail_chosen: bool = False  # `on_lost` was set to "fail", so a resumable run is not started again either
    spread: float = 0.0  # that policy, in seconds
    delay_seconds: float = 0.0  # by which it holds back each run of this job
    due_next: datetime | None
    until: datetime | None = None
    ended: bool = False
    disabled: bool = False
    by_clock: bool = False  # its times depend on its zone: at 02:30, unlike every five minutes
    paused: bool
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    options: dict[str, Any] = {}
    description: str = ""
    owner: str = ""
    runbook: str = ""
    alert_after: int = 1
    alert_if_waiting: float | None = None
    revision: int
    pause_revision: int = 0

    @property
    def etag(self) -> int:
        """The revision at which a caller has seen both the definition and the pause."""
        return max(self.revision, self.pause_revision)

    @property
    def starts_next(self) -> datetime | None:
        return self.due_next and self.due_next + timedelta(seconds=self.delay_seconds)


def schedule(client: Client, job: str, *, stale: bool = False) -> Schedule:
    return _schedules(client, [_stored(client, job, stale)], stale)[0]


def _stored(client: Client, job: str, stale: bool) -> tuple[KeyValue, KeyValue | None]:
    """Return a job's schedule and its pause, if there is one. Raises NotFound."""
    keys = Keys(client.namespace)
    asked = [RangeRequest(key=of(job)) for of in (keys.schedule, keys.once, keys.control)]
    planned, once, said = read(client, asked, stale=stale).ranges
    if not planned and not once:
        raise no_such_job(client, job, stale=stale)
    _definition(job, (planned or once)[0])
    return (planned or once)[0], said[0] if said else None


def defined(client: Client, job: str, *, stale: bool = False) -> Seen[StoredSchedule]:
    """Return what the beats know of a job, with its revision. Raises NotFound, also if its hosts start it."""
    kv = client.get(Keys(client.namespace).schedule(job), serializable=stale)
    if kv is None:
        raise no_such_job(client, job, stale=stale)
    return Seen(_definition(job, kv), kv.mod_revision)


def _definition(job: str, kv: KeyValue) -> StoredSchedule:
    if found := first_readable([kv], StoredSchedule):
        return found
    raise NotFound(f"the schedule of {job!r} cannot be read: a newer version wrote it, or it is damaged")


def no_such_job(client: Client, job: str, *, stale: bool = False) -> NotFound:
    keys = Keys(client.namespace)
    asked = under(keys.prefix("schedules"), keys_only=True)
    found, once = read(client, [asked, RangeRequest(key=keys.once(job))], stale=stale).ranges
    if once:
        there = "so change or start it there, a command with --again"
        return NotFound(f"no beat plans {job!r}: its hosts start it, {there}")
    planned = [keys.parts(kv.key)[1] for kv in found]
    close = get_close_matches(job, planned, n=1)
    return NotFound(f"no job {job!r} is planned" + (f"; did you mean {close[0]!r}?" if close else ""))


def job_id(job: str) -> str:
    """Return a job's id for URLs, because its name may have any character."""
    return opaque(job)


def job_of(id: str) -> str:
    try:
        return transparent(id)
    except ValueError:
        raise NotFound("no schedule has this id") from None


def schedules(
    client: Client,
    *,
    containing: str | None = None,
    paused: bool | None = None,
    among: Collection[str] | None = None,
    limit: int = 100,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Schedule]:
    """Return a page of schedules, sorted by the names of their jobs. With `among`, only of those jobs."""
    keys = Keys(client.namespace)
    snapshot = read_parts(client, "once", "schedules", "controls", stale=stale)
    once, planned, controls = snapshot.ranges
    said = {keys.parts(kv.key)[1]: kv for kv in controls}
    named = {keys.parts(kv.key)[1]: kv for kv in (*once, *planned)}
    now = datetime.now(UTC)
    wanted = [
        name
        for name in sorted(named)
        if (containing or "").casefold() in name.casefold()
        and paused in (None, _control(said.get(name)).pauses(now))
        and (among is None or name in among)
    ]
    names, following = cut(wanted, wanted, limit, cursor)
    items = _schedules(client, [(named[name], said.get(name)) for name in names], stale)
    return Page(items=items, next_cursor=following, revision=snapshot.revision, stale=stale)


def upcoming_fires(client: Client, job: str, count: int, *, stale: bool = False) -> list[Fire]:
    """Return the next `count` times at which a job is due.

    Raises ConfigurationError if only the job's own code can compute them, as for Celery's solar schedules.
    """
    try:
        times = times_of(decode(_stored(client, job, stale)[0].value, StoredSchedule).fingerprint)
    except ValueError as error:
        raise ConfigurationError(f"{job} cannot be previewed: {error}") from None
    return preview(times, datetime.now(UTC), count)


def _schedules(client: Client, stored: list[tuple[KeyValue, KeyValue | None]], stale: bool) -> list[Schedule]:
    """Return the schedules that can be read, from their records and pauses."""
    found = [(record, kv, said) for kv, said in stored if (record := first_readable([kv], StoredSchedule))]
    # Only its cursor tells whether a job's last run is still held back, because its delay may have changed.
    keys, delayed = Keys(client.namespace), [record.job for record, *_ in found if record.spread]
    cursors = read_each(client, [RangeRequest(key=keys.cursor(job)) for job in delayed], stale=stale)
    planned = {
        job: at.nominal for job, kvs in zip(delayed, cursors, strict=True) for at in readable(kvs, Cursor)
    }
    return [_schedule(record, kv, said, planned.get(record.job, record.since)) for record, kv, said in found]


def _schedule(
    definition: StoredSchedule, kv: KeyValue, said: KeyValue | None, planned_until: datetime
) -> Schedule:
    control = _control(said)
    now = datetime.now(UTC)
    paused, words = control.pauses(now), _words(definition)
    until = split_window(definition.fingerprint)[1].until
    due_after = partial(_due_next, definition, max(planned_until, definition.since))
    return Schedule(
        id=job_id(definition.job),
        job=definition.job,
        source=definition.source,
        by=definition.by,
        task=definition.task,
        text=definition.text,
        words=words,
        by_clock=isinstance(definition.times, Cron) and len(definition.times.hours) < 24,
        zone=definition.zone,
        version=definition.version,
        since=definition.since,
        policy=definition.policy,
        fail_chosen=definition.fail_chosen,
        spread=definition.spread,
        delay_seconds=definition.delay.total_seconds() if words else 0.0,
        due_next=due_after(control.until and control.until - _JUST_BEFORE if paused else now),
        until=None if definition.disabled else until,
        disabled=definition.disabled,
        # Without words, only the beat knows whether another run comes before the end date.
        ended=until is not None and (due_after(now) is None if words else until <= now),
        paused=paused,
        paused_by=control.by if paused else "",
        paused_why=control.why if paused else "",
        paused_until=control.until if paused else None,
        args=masked(definition.args),
        kwargs=masked(definition.kwargs),
        options=masked(definition.options),
        **msgspec.structs.asdict(definition.about),
        revision=int(kv.mod_revision),
        pause_revision=int(said.mod_revision) if said else 0,
    )


def _control(said: KeyValue | None) -> Control:
    return first_readable([said], Control) or Control()


def _words(definition: StoredSchedule) -> str:
    times = definition.times
    if definition.is_from_scheduler and isinstance(times, Every):
        times = Every(times.period)  # no user has chosen its offset, which follows from the row's last run
    if times and definition.disabled:
        times = replace(times, window=ALWAYS)
    return in_words(times, definition.text) if times else ""


def _due_next(definition: StoredSchedule, planned_until: datetime, since: datetime | None) -> datetime | None:
    """Return the planned time of the first run that starts after `since`."""
    if since is None or definition.times is None:
        return None
    try:
        held_from = max(since - definition.delay, min(planned_until, since))
        fires = preview(definition.times, held_from, 1)
    except (ValueError, OverflowError):  # paused until the year 9999, for example
        return None
    return fires[0].nominal if fires else None


# --- Deploys ------------------------------------------------------------------------------------------------
# Read which version of the code has the active schedule, and whether an operator rolled back to it.

_ENTRIES = 2000  # of the audit log, where each changed job has one


class Deploy(msgspec.Struct, frozen=True, kw_only=True):
    """The version of the code whose schedule is active.

    `registered_at` is null until a beat of that version has led. `rolled_back_from` is the version that an
    operator has rolled back from. Beats of that version and of the versions in between install no schedule.
    """

    version: int
    by: str
    registered_at: datetime | None
    rolled_back_from: int | None
    revision: int


def deploy(client: Client, *, stale: bool = False) -> Deploy:
    """Return the version whose schedule is active. Raises NotFound if no beat has led yet."""
    found = find_deploy(client, stale=stale)
    if found is None:
        raise NotFound("no schedule was installed yet: no beat has led")
    return found


def find_deploy(client: Client, *, stale: bool = False) -> Deploy | None:
    (found,) = read(client, [RangeRequest(key=Keys(client.namespace).deploy())], stale=stale).ranges
    record = first_readable(found, StoredDeploy)
    if record is None:
        return None
    return Deploy(
        version=record.version,
        by=record.by,
        registered_at=record.registered if record.registered.timestamp() > 0 else None,
        rolled_back_from=record.over or None,
        revision=int(found[0].mod_revision),
    )


class Installed(msgspec.Struct, frozen=True, kw_only=True):
    """A version of the code that has changed the schedule, when it did so last, and the host of its beat."""

    version: int
    at: datetime
    by: str


def installed_versions(client: Client, *, limit: int = 10, stale: bool = False) -> list[Installed]:
    """Return the versions that have changed the schedule lately, the latest first."""

    def installed(audit: Audit, revision: int) -> Installed | None:
        if audit.action != "install":
            return None
        schedule = decode_if_readable(audit.after.encode(), StoredSchedule)
        return Installed(version=schedule.version, at=audit.at, by=audit.by) if schedule else None

    found: dict[int, Installed] = {}
    for each in latest(client, installed, limit=_ENTRIES, cursor=None, stale=stale).items:
        found.setdefault(each.version, each)
    return list(islice(found.values(), limit))
