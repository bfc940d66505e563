"""Show one run with what it was sent with, who started it, whether it hangs, and what came of it."""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.consistent_reads import Page, last_keys, read, under
from jobguard.observe.facts.runs import Run, occurrence_of, run
from jobguard.observe.health.job_health import SHORTEST_HANG, JobHealth, job_health
from jobguard.observe.problems import Kind
from jobguard.observe.views.repeats import latest_repeat
from jobguard.runs.keys import Keys, Occurrence, moment, stamp
from jobguard.runs.masking import arguments_text
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Attempt
from jobguard.runs.records.schedule import StoredSchedule

_AUDITS_PAGE, _PAGES_MAX = 500, 20  # a program may have changed thousands of schedules at that time
_CLOCKS_OFF = timedelta(minutes=5)
_LONGEST_WAIT = timedelta(days=2)  # from an operator's request to the start; a run is late after one day


def run_in_full(
    client: Client,
    id: str,
    *,
    output: bool,
    health: Callable[..., Page[JobHealth]] = job_health,
    stale: bool = False,
) -> Run:
    """Return one run. `output` says whether the caller may see its result and log lines. Raises NotFound."""
    found, keys, occurrence = run(client, id, stale=stale), Keys(client.namespace), occurrence_of(id)
    full = msgspec.structs.replace(found, hanging=_hanging(client, found, health, stale))
    if found.trigger == "host":
        return full
    asked = [
        under(keys.attempts(occurrence)),
        *(RangeRequest(key=key) for key in (keys.open(occurrence), keys.done(occurrence))),
        RangeRequest(key=keys.schedule(found.job)),
    ]
    claimed, opened, done, schedule = read(client, asked, stale=stale).ranges
    claimed = tuple(sorted(claimed, key=lambda kv: kv.create_revision))
    attempts = list(readable(claimed, Attempt))
    last = attempts[-1] if attempts and output else None
    arguments, note = _arguments(attempts, schedule, (*claimed, *opened, *done))
    request = _request(client, found, stale) if found.trigger in ("manual", "backfill") else None
    repeat = latest_repeat(client, occurrence, stale=stale)
    return msgspec.structs.replace(
        full,
        repeated=f"as the run of {stamp(repeat.nominal_time)} ({repeat.shown_as})" if repeat else "",
        arguments=arguments,
        arguments_note=note,
        started_by=request.by if request else "",
        started_because=request.reason if request else "",
        result=last.returned if last else None,
        log=last.log if last else None,
    )


def _hanging(client: Client, found: Run, health: Callable[..., Page[JobHealth]], stale: bool) -> str:
    now = client.store_time()
    if not found.is_at_work or now - (found.started_at or now) < SHORTEST_HANG:
        return ""
    jobs = health(client, stale=stale).items
    return next((each.why for each in jobs if each.state == Kind.HANGING and each.run_id == found.id), "")


def _arguments(
    attempts: list[Attempt], schedule: tuple[KeyValue, ...], of_run: tuple[KeyValue, ...]
) -> tuple[str | None, str]:
    """Return a run's arguments, and a note if it has not recorded them. `of_run` has all its records."""
    if recorded := [each.arguments for each in attempts if each.arguments is not None]:
        changed = len(set(recorded)) > 1
        return recorded[-1], "Earlier attempts had other arguments." if changed else ""
    job = next(readable(schedule, StoredSchedule), None)
    if job is None:
        return None, "Not recorded, and the job no longer exists."
    if schedule[0].mod_revision > min((kv.create_revision for kv in of_run), default=0):
        return None, "Not recorded, and the job has been changed or redeployed since."
    if not (arguments := arguments_text(job.args, job.kwargs)) and not job.portable:
        return None, "Not recorded."
    return arguments, "From the job, because the run has not recorded them." if arguments else ""


def _request(client: Client, found: Run, stale: bool) -> Audit | None:
    """Return the entry of the audit log by which an operator started this run, if it is still there."""
    keys, occurrence = Keys(client.namespace), occurrence_of(found.id)
    starts = (each.started_at for each in found.history or ())
    latest = min(starts, default=found.finished_at or datetime.now(UTC))
    start = keys.audit(max(latest - _LONGEST_WAIT, found.nominal_time) - _CLOCKS_OFF, "")
    asked = last_keys(
        keys.prefix("audit"), _AUDITS_PAGE, start=start, end=keys.audit(latest + _CLOCKS_OFF, "")
    )
    for _ in range(_PAGES_MAX):
        (page,) = read(client, [asked], stale=stale).ranges
        entries = readable(page, Audit)
        entry = next((each for each in entries if _has_started(each, occurrence)), None)
        if entry or len(page) < _AUDITS_PAGE:
            return entry
        asked = msgspec.structs.replace(asked, range_end=page[-1].key)
    return None


def _has_started(entry: Audit, occurrence: Occurrence) -> bool:
    if entry.target != f"schedule {occurrence.job}":
        return False
    if entry.action == "backfill":
        with suppress(ValueError):
            first, last = map(moment, entry.after.rpartition(": ")[2].split(" to "))
            # Two backfills of one window differ in their microseconds.
            return first <= occurrence.nominal <= last and first.microsecond == occurrence.nominal.microsecond
    return entry.action in ("trigger", "run again") and entry.after.partition(",")[0] == occurrence.stamp
