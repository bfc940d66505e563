"""Show one run with what it was sent with, who started it, whether it hangs, and what came of it.

A list of runs reads only their verdicts. The page of one run asks more, such as "ann started this by hand" or
"a repeat has succeeded since". Each of these facts costs a reading of its own, so only that page gets them.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.inputs.masking import arguments_text
from jobguard.inputs.tracebacks import last_place, parsed
from jobguard.observe.facts.runs import (
    Run,
    ended_runs,
    finished_late,
    run,
    unended,
    verdicts_of_repeats,
    with_subtasks,
)
from jobguard.observe.facts.workers import route
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.health.jobs.hanging import may_hang
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.ids import NotFound, run_id
from jobguard.observe.paging import Page
from jobguard.observe.problems import Kind
from jobguard.observe.reader import KeyValues, Reader, last_keys, under
from jobguard.runs.keys import REPEATS, Occurrence, moment, stamp
from jobguard.runs.periods import is_of_same_backfill
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import BY_HAND, Attempt, Outcome
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.worker import Worker
from jobguard.runs.state import Phase

# The search reads many pages, because a program may have changed thousands of schedules at that time.
_AUDITS_PAGE = 500
_PAGES_MAX = 20
_CLOCKS_OFF = timedelta(minutes=5)


def run_in_full(
    client: Client,
    id: str,
    *,
    output: bool,
    health: Callable[..., Page[JobHealth]] = job_health,
    stale: bool = False,
) -> Run:
    """Return one run. Raises NotFound.

    `output` says whether the caller may see its result, log lines and output. A server passes its shared
    reading of all jobs as `health`.
    """
    reader = Reader(client, stale)
    shown = run(client, id, stale=stale)
    keys = reader.keys
    occurrence = shown.occurrence
    full = msgspec.structs.replace(
        shown, hanging=_hanging(reader, shown, health), output=shown.output if output else ""
    )
    has_finished = bool(finished_late(reader, [shown]))
    finished = "subtasks have succeeded" if shown.subtasks_at_end else "task has finished"
    after_all = f" Its {finished} after all, so do not repeat the run." if has_finished else ""
    full = msgspec.structs.replace(full, why=shown.why + after_all, finished_late=has_finished)
    repeat = latest_repeat(reader, occurrence)
    repeated = f"as the run of {stamp(repeat.nominal_time)} ({repeat.shown_as})" if repeat else ""
    if shown.trigger == "host":
        return msgspec.structs.replace(full, repeated=repeated) if repeated else full
    claimed, opened, done, schedule = reader.read(
        under(keys.attempts(occurrence)),
        keys.open(occurrence),
        keys.done(occurrence),
        keys.schedule(shown.job),
    ).ranges
    claimed = tuple(sorted(claimed, key=lambda kv: kv.create_revision))
    attempts = list(readable(claimed, Attempt))
    last = attempts[-1] if attempts and output else None
    arguments, note = _arguments(attempts, schedule, (*claimed, *opened, *done))
    request = _request(reader, shown) if shown.trigger in BY_HAND else None
    # If the verdict has no `failed_in`, the traceback names the line.
    traceback = attempts[-1].traceback if attempts else ""
    return msgspec.structs.replace(
        _with_workers(reader, full, attempts),
        failed_in=shown.failed_in or last_place(parsed(traceback, shown.task)),
        repeated=repeated,
        arguments=arguments,
        arguments_note=note,
        started_by=request.by if request else "",
        started_because=request.reason if request else "",
        result=last.returned if last else None,
        log=last.log if last else None,
    )


def _with_workers(reader: Reader, shown: Run, attempts: Sequence[Attempt]) -> Run:
    """Add what only the workers know: that a stopped task keeps running, or why none can start the run."""
    stopped = [attempt for attempt in attempts if attempt.outcome == Outcome.RELEASED]
    is_queued = shown.verdict == Phase.WAITING and shown.sent_at is not None
    workers = reader.records("workers", Worker) if stopped or is_queued else []
    sentences = [shown.why]
    if is_queued and (way := route(shown.task, shown.queue, workers)).problem:
        sentences.append(way.text)
    unstopped = {nonce for worker in workers for nonce in worker.unstopped}
    running = [attempt for attempt in stopped if attempt.nonce in unstopped]
    sentences += [
        f"The task of attempt {attempt.n} is still running, because {attempt.worker} cannot interrupt it."
        for attempt in running
    ]
    return msgspec.structs.replace(shown, why=" ".join(sentences), still_running=bool(running))


def _hanging(reader: Reader, shown: Run, health: Callable[..., Page[JobHealth]]) -> str:
    if not may_hang(shown, reader.client.store_time()):
        return ""
    jobs = health(reader.client, stale=reader.stale).items
    return next((job.why for job in jobs if job.state == Kind.HANGING and job.run_id == shown.id), "")


def _arguments(attempts: list[Attempt], schedule: KeyValues, of_run: KeyValues) -> tuple[str | None, str]:
    """Return a run's arguments, and a note if it has not recorded them. `of_run` has all its records."""
    if recorded := [attempt.arguments for attempt in attempts if attempt.arguments is not None]:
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


def _request(reader: Reader, shown: Run) -> Audit | None:
    """Return the entry of the audit log by which an operator started this run, if it is still there."""
    keys = reader.keys
    starts = (attempt.started_at for attempt in shown.history or ())
    latest = min(starts, default=shown.finished_at or datetime.now(UTC))
    start = keys.audit(shown.nominal_time - _CLOCKS_OFF, "")
    asked = last_keys(
        keys.prefix("audit"), _AUDITS_PAGE, start=start, end=keys.audit(latest + _CLOCKS_OFF, "")
    )
    for _ in range(_PAGES_MAX):
        page = reader.read_one(asked)
        entries = readable(page, Audit)
        entry = next((candidate for candidate in entries if _has_started(candidate, shown.occurrence)), None)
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
            return first <= occurrence.nominal <= last and is_of_same_backfill(first, occurrence.nominal)
    return entry.action in ("trigger", "run again") and entry.after.partition(",")[0] == occurrence.stamp


# --- its repeats, which an operator has started, each a microsecond after the one before ----------


def run_at(client: Client, job: str, due: datetime, *, stale: bool = False) -> str:
    """Return the id of the run that was due at a time, or else of that period's latest repeat."""
    asked = Occurrence(job, due)
    try:
        return run(client, run_id(asked), stale=stale).id
    except NotFound:
        last = latest_repeat(Reader(client, stale), asked) if asked == asked.original else None
        return last.id if last else run_id(asked)


def latest_repeat(reader: Reader, run: Occurrence) -> Run | None:
    """Return the last repeat of a run, whether it has ended or not. None if the run was not repeated."""
    # Read the open runs before the verdicts, so that a repeat that ends between the two reads is found.
    opened, _ = unended(reader, run.job)
    known = [*ended_runs(reader.read_one(verdicts_of_repeats(reader.keys, run))), *opened]
    repeats = (other for other in known if run.nominal < other.nominal_time < run.nominal + REPEATS)
    last = max(repeats, key=lambda repeat: repeat.nominal_time, default=None)
    return last and with_subtasks(reader, [last])[0]
