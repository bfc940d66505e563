"""Run a job for each time of its schedule in a past window. Its runs are repeats: see manual_runs.py."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import batched, islice, takewhile
from secrets import token_hex

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_absent, compare_mod, prefix_end, put_op
from jobguard.etcd.wire import RangeRequest
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.times import Cron, times_of
from jobguard.observe.facts.schedules import defined
from jobguard.observe.health.concern import digest
from jobguard.observe.ids import NotFound
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.operate import backfill_days
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.operate.followers import following
from jobguard.operate.manual_runs import NotConfirmed, overlap_of_repeats, repeating, without_leaders
from jobguard.runs import claims
from jobguard.runs.keys import Keys, Occurrence, period_of, stamp
from jobguard.runs.periods import Work, work_of
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.run import Done, Open, Verdict, released_by
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import TOGETHER, Seen, together

BACKFILL_MAX = 1000
"""The most runs in one backfill."""

# This many runs go into one transaction, with two compares each.
_BACKFILL_STEP = 50

_MICROSECOND = timedelta(microseconds=1)
_TRIGGER = "backfill"


class Window(msgspec.Struct, frozen=True, kw_only=True):
    """The runs that a backfill would start.

    - `done` of their periods have had a successful run, and `open` have a run that has not ended.
    - `backfilled` have been backfilled before, with any outcome.
    - `identity` changes if the job is edited, or if someone repeats or backfills one of these periods.
    """

    job: str
    count: int
    first: datetime | None = None
    last: datetime | None = None
    # With "wait" the runs go one after the other, and with "allow" side by side.
    overlap: str = ""
    done: int = 0
    open: int = 0
    backfilled: int = 0
    identity: str = ""


@dataclass(frozen=True, slots=True)
class BackfillPlan:
    """A `window`, and what `carry_out` needs to start exactly its runs. They are due at `nominals`."""

    window: Window
    schedule: Seen[StoredSchedule]
    nominals: Sequence[datetime]


def preview_backfill(client: Client, job: str, start: datetime, end: datetime) -> Window:
    """Return which runs a backfill from `start` until just before `end` would start.

    Raises NotFound if the job is not planned, and ConfigurationError if the window cannot be backfilled.
    """
    return plan_backfill(client, job, start, end).window


def backfill(
    client: Client,
    job: str,
    start: datetime,
    end: datetime,
    *,
    count: int,
    actor: Actor,
    no_after: bool = False,
    identity: str | None = None,
) -> list[Occurrence]:
    """Plan the runs of the window from `start` until just before `end`, even if the job is paused.

    `count`, and optionally `identity`, are those of the `Window` that the caller has confirmed. The job's
    policies apply. If its runs must not overlap, they run one after the other. A run ends as late if no
    worker starts it within a day, or within a longer `start_deadline`. Each run follows the policy `after`,
    unless `no_after` is set.

    Raises NotFound, ConfigurationError and NotConfirmed. Each 50 runs are planned in one transaction, the
    oldest first, so after an error some of them may be planned.
    """
    plan = plan_backfill(client, job, start, end)
    return carry_out(client, plan, count=count, identity=identity, actor=actor, no_after=no_after)


def plan_backfill(client: Client, job: str, start: datetime, end: datetime) -> BackfillPlan:
    schedule, periods = _planned_times(client, job, start, end)
    opens, verdicts = _runs_of(client, job, periods)
    runs: list[Open | Done] = [*opens, *verdicts]
    # Two runs of a job cannot share a time, so the new ones are due a little later.
    taken = {run.nominal for run in runs}
    shift = _MICROSECOND
    while any(period + shift in taken for period in periods):
        shift += _MICROSECOND
    nominals = [period + shift for period in periods]
    window = Window(
        job=job,
        count=len(periods),
        first=periods[0] if periods else None,
        last=periods[-1] if periods else None,
        overlap=overlap_of_repeats(schedule.record),
        done=_count_periods(done for done in verdicts if work_of(done) is Work.DONE),
        open=_count_periods(opens),
        backfilled=_count_periods(run for run in runs if run.trigger == _TRIGGER),
        identity=digest(job, schedule.mod_revision, [*map(stamp, nominals)]),
    )
    return BackfillPlan(window, schedule, nominals)


def carry_out(
    client: Client, plan: BackfillPlan, *, count: int, identity: str | None, actor: Actor, no_after: bool
) -> list[Occurrence]:
    """Start a plan's runs, provided that the caller has confirmed this plan."""
    window = plan.window
    schedule = plan.schedule
    if window.count != count:
        raise NotConfirmed(f"the window holds {window.count} runs, and {count} were confirmed")
    if identity not in (None, window.identity):
        raise NotConfirmed(
            "nothing was started, because the job, the window or its runs have changed since the preview"
        )
    now = store_time(client)
    opens = [_backfilled(schedule.record, nominal, now, client.cluster_id()) for nominal in plan.nominals]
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


def _runs_of(client: Client, job: str, periods: Sequence[datetime]) -> tuple[list[Open], list[Done]]:
    """Return the open and the ended runs of these periods, including their repeats."""
    if not periods:
        return [], []
    keys = Keys(client.namespace)
    # The stamp of a whole second, without its Z, is the prefix of the stamps of all its fractions.
    first, last = (Occurrence(job, periods[at].replace(microsecond=0)) for at in (0, -1))
    asked = [
        RangeRequest(key=of(first)[:-1], range_end=prefix_end(of(last)[:-1])) for of in (keys.open, keys.done)
    ]
    opens, verdicts = Reader(client).read(*asked).ranges
    wanted = set(map(period_of, periods))
    return (
        [run for run in readable(opens, Open) if period_of(run.nominal) in wanted],
        [run for run in readable(verdicts, Done) if period_of(run.nominal) in wanted],
    )


def _count_periods(runs: Iterable[Open | Done]) -> int:
    return len({period_of(run.nominal) for run in runs})


def _backfilled(schedule: StoredSchedule, nominal: datetime, now: datetime, cluster_id: int) -> Open:
    record = repeating(schedule, nominal, now, cluster_id)
    expires = timing_of(schedule.options).planned_expiry(nominal, record.deadline or now)
    return msgspec.structs.replace(record, trigger=_TRIGGER, expires=expires)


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


# --- cancel a backfill ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class OpenBackfill:
    """The `waiting` runs of the backfill that was started at `requested_at`, the oldest first."""

    requested_at: datetime
    waiting: Sequence[Open]


def open_backfills(client: Client, job: str, *, stale: bool = False) -> list[OpenBackfill]:
    """Return the backfills of which a run has not started yet, the oldest first."""
    reader = Reader(client, stale)
    opens, running = reader.read(reader.part("open", job), reader.part("running", job)).ranges
    started = {reader.keys.occurrence(kv.key) for kv in running}
    by_start = defaultdict[datetime, list[Open]](list)
    for run in sorted(readable(opens, Open), key=lambda run: run.nominal):
        if run.trigger == _TRIGGER and run.requested_at and not (run.claimed or run.occurrence in started):
            by_start[run.requested_at].append(run)
    return [OpenBackfill(*item) for item in sorted(by_start.items())]


def cancel_backfill(client: Client, job: str, requested_at: datetime | None, *, actor: Actor) -> int:
    """Stop those runs of a backfill that have not started, and return their number.

    `requested_at` is needed if the job has several backfills. Raises NotFound and ConfigurationError.
    """
    if not actor.reason.strip():
        raise ConfigurationError("cancelling a backfill needs a reason")
    chosen = [other for other in open_backfills(client, job) if requested_at in (None, other.requested_at)]
    if not chosen:
        which = f" that was started at {stamp(requested_at)}" if requested_at else ""
        raise NotFound(f"{job} has no backfill{which} with runs that are still waiting")
    if chosen[1:]:
        times = named((stamp(other.requested_at) for other in chosen), 10)
        raise ConfigurationError(f"{job} has several backfills, so say when yours was started: {times}")
    runs = chosen[0].waiting
    window = f"the runs from {runs[0].occurrence.stamp} to {runs[-1].occurrence.stamp}"
    audit = actor.audit("cancel backfill", f"schedule {job}", after=window)
    commit(client, audit, [], [])
    keys = Keys(client.namespace)
    how = {"nonce": token_hex(8), "finished": audit.at, **released_by(audit)}
    # Begin with the last run, or each stopped run would make room for the next one.
    steps = [
        claims.settle(keys, run.occurrence, run.n, run.r, run.ended(Verdict.RELEASED, **how))
        for run in reversed(runs)
    ]
    return sum(sum(together(part).send(client)) for part in batched(steps, TOGETHER, strict=False))
