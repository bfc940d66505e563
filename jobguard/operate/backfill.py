"""Run a job again for a past window of time, after the caller has confirmed the number of runs.

A run is identified by its job and the time at which it was due. So each new run is due a microsecond after
the former one, which stays as it is. A second backfill of the same window adds another microsecond. No cron
and no interval of whole seconds has such times, so the regular planning is not affected.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import islice, takewhile

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_absent, compare_mod, prefix_end, put_op
from jobguard.etcd.wire import RangeRequest
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import DAY, times_of
from jobguard.observe.consistent_reads import read
from jobguard.observe.facts.schedules import defined
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.manual_run import started_by_hand
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import Seen

LIMIT = 1000
"""The most runs in one backfill."""

_STEP = 50  # runs in one transaction, with two compares each
_MICROSECOND = timedelta(microseconds=1)


class NotConfirmed(JobguardError):
    """The window's number of runs differs from the confirmed one, or the job has changed since."""


class Window(msgspec.Struct, frozen=True, kw_only=True):
    """The runs that a backfill would start."""

    job: str
    count: int
    first: datetime | None = None
    last: datetime | None = None
    overlap: str = ""  # wait: one after the other; allow: side by side


def preview(client: Client, job: str, start: datetime, end: datetime) -> Window:
    """Return which runs a backfill from `start` until just before `end` would start.

    Raises NotFound if the job is not planned, and ConfigurationError if the window cannot be backfilled.
    """
    schedule, nominals = _look(client, job, start, end)
    return Window(
        job=job,
        count=len(nominals),
        first=nominals[0] if nominals else None,
        last=nominals[-1] if nominals else None,
        overlap=_overlap(schedule.record),
    )


def backfill(
    client: Client, job: str, start: datetime, end: datetime, *, count: int, actor: Actor
) -> list[Occurrence]:
    """Plan the runs of the window from `start` until just before `end` again, even if the job is paused.

    `count` is the number of runs that the caller has confirmed. The job's policies apply. If its runs must
    not overlap, they run one after the other. A run ends as late if no worker starts it within a day, or
    within a longer `start_deadline`.

    Raises NotFound, ConfigurationError and NotConfirmed. Each 50 runs are planned in one transaction, the
    oldest first, so after an error some of them may be planned.
    """
    schedule, nominals = _look(client, job, start, end)
    if len(nominals) != count:
        raise NotConfirmed(f"the window holds {len(nominals)} runs, and {count} were confirmed")
    now, shift = store_time(client), _shift(client, job, nominals)
    opens = [_open(schedule.record, nominal + shift, now, client.cluster_id()) for nominal in nominals]
    for position in range(0, len(opens), _STEP):
        part = opens[position : position + _STEP]
        _plan(client, schedule, part, actor, f"{position + 1} to {position + len(part)} of {count}")
    return [each.occurrence for each in opens]


def _look(
    client: Client, job: str, start: datetime, end: datetime
) -> tuple[Seen[StoredSchedule], Sequence[datetime]]:
    if start >= end or end > store_time(client):
        raise ConfigurationError("a backfill needs a window in the past, with its start before its end")
    seen = defined(client, job)
    try:
        after = times_of(seen.record.fingerprint).after(start - _MICROSECOND)
        nominals = list(islice(takewhile(lambda each: each < end, after), LIMIT + 1))
    except ValueError as error:
        raise ConfigurationError(f"{job} cannot be backfilled: {error}") from None
    except OverflowError:
        raise ConfigurationError("a backfill needs a later start than the year 1") from None
    if len(nominals) > LIMIT:
        raise ConfigurationError(f"the window holds more than {LIMIT} runs: split it into smaller windows")
    return seen, nominals


def _shift(client: Client, job: str, nominals: Sequence[datetime]) -> timedelta:
    """Return how much later the new runs are due, because two runs of a job cannot share a time."""
    keys, shift = Keys(client.namespace), _MICROSECOND
    if not nominals:
        return shift
    # The stamp of a whole second, without its Z, is the prefix of the stamps of all its fractions.
    first, last = (Occurrence(job, nominals[at].replace(microsecond=0)) for at in (0, -1))
    asked = [
        RangeRequest(key=of(first)[:-1], range_end=prefix_end(of(last)[:-1]), keys_only=True)
        for of in (keys.open, keys.done)
    ]
    there = {keys.occurrence(kv.key).nominal for each in read(client, asked).ranges for kv in each}
    while any(nominal + shift in there for nominal in nominals):
        shift += _MICROSECOND
    return shift


def _open(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    record = started_by_hand(schedule, nominal, now, cluster_id)
    deadline = max(record.deadline or now, now + DAY)
    expires = timing_of(schedule.options).planned_expiry(nominal, deadline)
    return msgspec.structs.replace(
        record, trigger="backfill", overlap=_overlap(schedule), deadline=deadline, expires=expires
    )


def _overlap(schedule: StoredSchedule) -> str:
    return "allow" if schedule.policy.get("overlap") == "allow" else "wait"


def _plan(
    client: Client, schedule: Seen[StoredSchedule], opens: Sequence[Open], actor: Actor, part: str
) -> None:
    keys, job = Keys(client.namespace), schedule.record.job
    window = f"{part}: {opens[0].occurrence.stamp} to {opens[-1].occurrence.stamp}"
    audit = actor.audit("backfill", f"schedule {job}", after=window)
    absent = [compare_absent(of(each.occurrence)) for each in opens for of in (keys.open, keys.done)]
    seen = [compare_mod(keys.schedule(job), schedule.mod_revision), *absent]
    if not commit(client, audit, seen, [put_op(keys.open(each.occurrence), encode(each)) for each in opens]):
        raise NotConfirmed(
            f"{job} was changed or backfilled meanwhile: {part} and those after them are not planned"
        )
