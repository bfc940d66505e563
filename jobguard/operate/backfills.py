"""Run a job for each time of its schedule in a past window. Its runs are repeats: see manual_runs.py."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import islice, takewhile

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_absent, compare_mod, prefix_end, put_op
from jobguard.etcd.wire import RangeRequest
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import Cron, times_of
from jobguard.observe.facts.schedules import defined
from jobguard.observe.reader import Reader
from jobguard.operate import backfill_days
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.followers import following
from jobguard.operate.manual_runs import NotConfirmed, overlap_of_repeats, repeating, without_leaders
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import Seen

BACKFILL_MAX = 1000
"""The most runs in one backfill."""

# This many runs go into one transaction, with two compares each.
_BACKFILL_STEP = 50

_MICROSECOND = timedelta(microseconds=1)


class Window(msgspec.Struct, frozen=True, kw_only=True):
    """The runs that a backfill would start."""

    job: str
    count: int
    first: datetime | None = None
    last: datetime | None = None
    # With "wait" the runs go one after the other, and with "allow" side by side.
    overlap: str = ""


def preview_backfill(client: Client, job: str, start: datetime, end: datetime) -> Window:
    """Return which runs a backfill from `start` until just before `end` would start.

    Raises NotFound if the job is not planned, and ConfigurationError if the window cannot be backfilled.
    """
    schedule, nominals = _planned_times(client, job, start, end)
    return Window(
        job=job,
        count=len(nominals),
        first=nominals[0] if nominals else None,
        last=nominals[-1] if nominals else None,
        overlap=overlap_of_repeats(schedule.record),
    )


def backfill(
    client: Client,
    job: str,
    start: datetime,
    end: datetime,
    *,
    count: int,
    actor: Actor,
    no_after: bool = False,
) -> list[Occurrence]:
    """Plan the runs of the window from `start` until just before `end`, even if the job is paused.

    `count` is the number of runs that the caller has confirmed. The job's policies apply. If its runs must
    not overlap, they run one after the other. A run ends as late if no worker starts it within a day, or
    within a longer `start_deadline`. Each run follows the policy `after`, unless `no_after` is set.

    Raises NotFound, ConfigurationError and NotConfirmed. Each 50 runs are planned in one transaction, the
    oldest first, so after an error some of them may be planned.
    """
    schedule, nominals = _planned_times(client, job, start, end)
    if len(nominals) != count:
        raise NotConfirmed(f"the window holds {len(nominals)} runs, and {count} were confirmed")
    now = store_time(client)
    shift = _shift(client, job, nominals)
    opens = [_backfilled(schedule.record, nominal + shift, now, client.cluster_id()) for nominal in nominals]
    opens = opens if no_after else following(client, schedule.record, opens, now)
    without = without_leaders(schedule.record) if no_after else ""
    for position in range(0, len(opens), _BACKFILL_STEP):
        part = opens[position : position + _BACKFILL_STEP]
        _plan(client, schedule, part, actor, f"{position + 1} to {position + len(part)} of {count}{without}")
    return [record.occurrence for record in opens]


def _planned_times(
    client: Client, job: str, start: datetime, end: datetime
) -> tuple[Seen[StoredSchedule], Sequence[datetime]]:
    if start >= end or end > store_time(client):
        raise ConfigurationError("a backfill needs a window in the past, with its start before its end")
    seen = defined(client, job)
    try:
        times = times_of(seen.record.fingerprint)
        after = times.after(start - _MICROSECOND)
        nominals = list(islice(takewhile(lambda nominal: nominal < end, after), BACKFILL_MAX + 1))
    except ValueError as error:
        raise ConfigurationError(f"{job} cannot be backfilled: {error}") from None
    except OverflowError:
        raise ConfigurationError("a backfill needs a later start than the year 1") from None
    if len(nominals) > BACKFILL_MAX:
        raise ConfigurationError(
            f"the window holds more than {BACKFILL_MAX} runs: split it into smaller windows"
        )
    if isinstance(times, Cron) and (times.business_days or seen.record.carried):
        backfill_days.check_years(job, times, nominals)
        nominals = backfill_days.as_recorded(client, job, times, nominals)
    return seen, nominals


def _shift(client: Client, job: str, nominals: Sequence[datetime]) -> timedelta:
    """Return how much later the new runs are due, because two runs of a job cannot share a time."""
    keys = Keys(client.namespace)
    shift = _MICROSECOND
    if not nominals:
        return shift
    # The stamp of a whole second, without its Z, is the prefix of the stamps of all its fractions.
    first, last = (Occurrence(job, nominals[at].replace(microsecond=0)) for at in (0, -1))
    asked = [
        RangeRequest(key=of(first)[:-1], range_end=prefix_end(of(last)[:-1]), keys_only=True)
        for of in (keys.open, keys.done)
    ]
    there = {keys.occurrence(kv.key).nominal for kvs in Reader(client).read(*asked).ranges for kv in kvs}
    while any(nominal + shift in there for nominal in nominals):
        shift += _MICROSECOND
    return shift


def _backfilled(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    record = repeating(schedule, nominal, now, cluster_id)
    expires = timing_of(schedule.options).planned_expiry(nominal, record.deadline or now)
    return msgspec.structs.replace(record, trigger="backfill", expires=expires)


def _plan(
    client: Client, schedule: Seen[StoredSchedule], opens: Sequence[Open], actor: Actor, part: str
) -> None:
    keys = Keys(client.namespace)
    job = schedule.record.job
    window = f"{part}: {opens[0].occurrence.stamp} to {opens[-1].occurrence.stamp}"
    audit = actor.audit("backfill", f"schedule {job}", after=window)
    absent = [compare_absent(of(record.occurrence)) for record in opens for of in (keys.open, keys.done)]
    seen = [compare_mod(keys.schedule(job), schedule.mod_revision), *absent]
    if not commit(
        client, audit, seen, [put_op(keys.open(record.occurrence), encode(record)) for record in opens]
    ):
        raise NotConfirmed(
            f"{job} was changed or backfilled meanwhile: {part} and those after them are not planned"
        )
