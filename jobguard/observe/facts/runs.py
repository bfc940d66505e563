"""Show which runs have not ended yet, and how and why the others ended.

The runs that have not ended come first, then the ended ones, newest first. These are sorted by the revision
that wrote their verdict, and by key if several verdicts share it. This order never changes, so no run is left
out between two pages.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import KeyValue, RangeRequest, int64
from jobguard.inputs.harmful_text import TooDeep, read_json
from jobguard.inputs.masking import masked
from jobguard.observe.consistent_reads import (
    BadCursor,
    NotFound,
    Page,
    last_keys,
    last_written,
    opaque,
    read,
    read_each,
    run_id,
    transparent,
    under,
)
from jobguard.observe.facts.due_runs import EARLIEST, DueRuns, in_reach, names_in_history
from jobguard.observe.facts.locks import lock_id
from jobguard.observe.facts.rejected_deliveries import Refusal, latest_refusals, read_refusals
from jobguard.observe.facts.subtasks import RunSubtasks, subtasks_of, with_failed_subtasks
from jobguard.runs.host_runs import OnceHolder, OnceJob, OnceRun, holder_key
from jobguard.runs.keys import Keys, Occurrence, moment
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import (
    FINE,
    NOT_STARTED,
    Active,
    Attempt,
    Checkpoint,
    Done,
    Ground,
    Open,
    Verdict,
    is_about_subtasks,
)
from jobguard.runs.recovery import with_send_error
from jobguard.runs.state import Phase, RunState, states_of

UNENDED = tuple(str(phase) for phase in Phase)
VERDICTS = (*UNENDED, *(str(verdict) for verdict in Verdict))
WENT_WRONG = tuple(str(verdict) for verdict in Verdict if verdict not in FINE)
SUBTASKS_FAILED = "subtasks failed"
FILTERS = (*VERDICTS, SUBTASKS_FAILED)  # of lists; the last one finds runs whose verdict is "ran"
REJECTED = NOT_STARTED - {Verdict.UNCLAIMED}
DAY = timedelta(days=1)
SCANNED_MAX = 2000  # verdicts read to fill one filtered page, whose cursor continues from there
_NEAR = 10  # verdicts read on each side of a run, to find its neighbours


class RunAttempt(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt of a run: which process claimed it, with which token, and how it ended."""

    attempt: int
    retry: int = 0
    host: str
    pid: int
    worker: str = ""
    task_id: str = ""
    fencing_token: int
    started_at: datetime
    ended_at: datetime | None = None
    outcome: str = ""
    error: str = ""
    traceback: str = ""

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}"


class RunProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The last checkpoint of a run. `checkpoint` is its value as JSON, and `at` when it last moved.

    If the run is `resumable`, its next attempt continues there.
    """

    checkpoint: str
    at: datetime
    done: int | None = None
    total: int | None = None
    resumable: bool = False

    @classmethod
    def of(cls, last: Checkpoint) -> "RunProgress":
        try:
            shown = masked(read_json(last.value))
        except TooDeep:
            shown = "nested too deeply to show"
        value = json.dumps(shown, ensure_ascii=False, separators=(",", ":"))
        return cls(checkpoint=value, at=last.at, done=last.done, total=last.total, resumable=last.resumable)

    @property
    def percent(self) -> int | None:
        return min(100 * self.done // self.total, 100) if self.done is not None and self.total else None

    @property
    def text(self) -> str:
        """Say in a few words how far the run has come: "412 of 1,000 (41%)", "412 done" or "at 4711"."""
        if self.percent is not None:
            return f"{self.done:,} of {self.total:,} ({self.percent}%)"
        if self.done is not None:
            return f"{self.done:,} done"
        return f"at {self.checkpoint[:40]}{'…' * (len(self.checkpoint) > 40)}"


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """A run of a job. `verdict` says how it ended, or its state until then.

    `attempts` does not count retries. `why` explains the verdict in a sentence. `host`, `pid` and `worker`
    name the process that ran it, or that rejected it if it was skipped, missed, late or expired. `sent_at` is
    when the message of the current attempt was last sent, and is known until the run ends. `blocked_by`
    is the id of the run that was in progress when this one was skipped, or null if that is not known. `queue`
    is where its message went. It is known for a run that has not ended or was late. `waits_for` is
    "subtasks" or "workflow" if its task has ended, and the run stays open for these.

    Only a single run has the fields from `history` on. `arguments` are those that it was sent with, like
    JSON. If they were not recorded, they are the job's, or null if that has changed since, and
    `arguments_note` says so. `started_by` and `started_because` come from the audit log. `repeated` says what
    became of its last repeat, if an operator has started one. `hanging` says why the run counts as hanging,
    if it does. `result` is what the body returned, and `log` has its last log lines if it did not succeed.
    Both are null for viewers, and without the setting `jobguard_record_output`. Secrets are masked, and long
    texts are cut.
    """

    id: str
    job: str
    nominal_time: datetime
    verdict: str
    ended: bool
    why: str
    reason: str = ""
    task: str = ""
    trigger: str = "schedule"
    attempts: int = 0
    retries: int = 0
    lost: int = 0
    host: str = ""
    pid: int = 0
    worker: str = ""
    fencing_token: int | None = None
    sent_at: datetime | None = None
    started_at: datetime | None = None
    finished_at: datetime | None = None
    duration_seconds: float | None = None
    error: str = ""
    output: str = ""
    count: int = 1
    lock_id: str | None = None
    blocked_by: str | None = None
    queue: str = ""
    retry_at: datetime | None = None
    abandoned: bool = False  # its host is gone, and only the job's next start will end it
    progress: RunProgress | None = None
    subtasks: RunSubtasks | None = None
    waits_for: str = ""
    history: list[RunAttempt] | msgspec.UnsetType = msgspec.UNSET
    refusals: list[Refusal] | msgspec.UnsetType = msgspec.UNSET
    hanging: str | msgspec.UnsetType = msgspec.UNSET
    arguments: str | msgspec.UnsetType | None = msgspec.UNSET
    arguments_note: str | msgspec.UnsetType = msgspec.UNSET
    started_by: str | msgspec.UnsetType = msgspec.UNSET
    started_because: str | msgspec.UnsetType = msgspec.UNSET
    repeated: str | msgspec.UnsetType = msgspec.UNSET
    result: str | msgspec.UnsetType | None = msgspec.UNSET
    log: str | msgspec.UnsetType | None = msgspec.UNSET

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, self.nominal_time)

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}" if self.host else ""

    @property
    def moment(self) -> datetime | None:
        """The time that `why` names, if it names one."""
        if self.blocked_by:
            return occurrence_of(self.blocked_by).nominal
        if self.waits_for:
            return None
        return self.retry_at if self.verdict == Phase.RETRYING else None if self.ended else self.started_at

    @property
    def shown_as(self) -> str:
        """The verdict, unless that would make the run look like a success, which its subtasks are not."""
        if self.waits_for:
            return f"waiting for {self.waits_for}"
        return shown_as(self.verdict, self.subtasks)

    @property
    def is_at_work(self) -> bool:
        """Whether its task is running, or the subtasks that it waits for."""
        return self.verdict == Phase.RUNNING or self.waits_for == "subtasks"

    @property
    def rejected(self) -> bool:
        """Whether the process at `where` did not run it, but rejected it."""
        return self.verdict in REJECTED

    @property
    def started(self) -> int:
        """How many attempts have started. The last one has not if it was rejected, or still waits."""
        waits = self.rejected or self.verdict == "waiting" or (self.verdict == "released" and not self.host)
        return max(self.attempts - 1, 0) if waits and not (self.retries or self.waits_for) else self.attempts


def shown_as(verdict: str, subtasks: RunSubtasks | None) -> str:
    if verdict != Verdict.RAN or subtasks is None or subtasks.succeeded == subtasks.sent:
        return verdict
    if subtasks.too_many_failed:
        return SUBTASKS_FAILED
    if subtasks.not_reported:
        return "subtasks not reported"
    return "subtasks outstanding" if subtasks.outstanding else "ran with failures"


# --- asking -------------------------------------------------------------------------------------


def runs(
    client: Client,
    *,
    job: str | None = None,
    containing: str | None = None,
    verdict: str | Iterable[str] | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int = 50,
    cursor: str | None = None,
    stale: bool = False,
) -> Page[Run]:
    """Return a page of runs. The first page has all runs that have not ended.

    `containing` is a part of the job's name. `verdict` may be several of FILTERS. With `since` or `until`,
    only runs count that were due from `since` on and before `until`.
    """
    keys = Keys(client.namespace)
    verdicts = frozenset([verdict] if isinstance(verdict, str) else verdict or ())
    text = (containing or "").casefold()
    window = in_reach(since or EARLIEST), in_reach(until or datetime.now(UTC) + DAY)
    going, revision = ([], 0) if cursor else unended(client, keys, job, stale)
    going = [
        run
        for run in going
        if (not verdicts or run.verdict in verdicts or (run.is_at_work and Phase.RUNNING in verdicts))
        and text in run.job.casefold()
        and window[0] <= run.nominal_time < window[1]
    ]
    if verdicts and verdicts <= {*UNENDED}:
        return Page(items=with_subtasks(client, going, stale=stale), revision=revision, stale=stale)
    failed = with_failed_subtasks(client, job, window[0], stale=stale) if SUBTASKS_FAILED in verdicts else ()

    def is_wanted(done: Done) -> bool:
        return done.verdict in verdicts or (done.verdict is Verdict.RAN and done.occurrence in failed)

    history: EndedRuns | DueRuns
    if text or since or until:
        names = [job] if job else names_in_history(client, stale=stale)
        history = DueRuns(client, [name for name in names if text in name.casefold()], *window, stale)
    else:
        history = EndedRuns(client, keys, job, stale)
    ended, following = history.page(limit, cursor, is_wanted if verdicts else None)
    return Page(
        items=with_subtasks(client, [*going, *map(as_run, ended)], stale=stale),
        next_cursor=following,
        revision=revision or history.revision,
        stale=stale,
    )


def run(client: Client, id: str, *, stale: bool = False) -> Run:
    """Return one run with all its attempts and its latest rejected deliveries.

    Raises NotFound if the run was never planned, or if its history is trimmed.
    """
    keys = Keys(client.namespace)
    occurrence = occurrence_of(id)
    asked = [
        *(RangeRequest(key=of(occurrence)) for of in (keys.open, keys.running, keys.active)),
        *open_ranges(keys, occurrence.job)[3:],
        RangeRequest(key=keys.done(occurrence)),
        under(keys.attempts(occurrence)),
        latest_refusals(keys),
        RangeRequest(key=keys.checkpoint(occurrence)),
    ]
    *unended, done, attempts, refused, checkpoint = read(client, asked, stale=stale).ranges
    known = [each for each in open_runs(client, keys, unended, stale) if each.occurrence == occurrence]
    known += ended_runs(done)
    if not known:
        raise NotFound(f"no run of {occurrence.job} is known for {occurrence.stamp}")
    return msgspec.structs.replace(
        with_subtasks(client, known, stale=stale)[0],
        progress=_progress(known[0], checkpoint),
        history=[read_attempt(kv, each) for kv in attempts for each in readable([kv], Attempt)],
        refusals=[each for each in read_refusals(refused) if each.run_id == known[0].id],
    )


def runs_beside(client: Client, id: str, *, stale: bool = False) -> tuple[Run | None, Run | None]:
    """Return the ended runs of the same job that were due just before and just after this one."""
    keys, run = Keys(client.namespace), occurrence_of(id)
    # Read several, because keys are not quite in the order of their times: "00Z" follows "00.000001Z".
    prefix, own = keys.prefix("done", run.job), keys.done(run)
    later = RangeRequest(key=own + b"\0", range_end=prefix_end(prefix), limit=int64(_NEAR))
    asked = [last_keys(prefix, _NEAR, end=own), later]
    near = [each for kvs in read(client, asked, stale=stale).ranges for each in ended_runs(kvs)]
    near = with_subtasks(client, near, stale=stale)
    near.sort(key=lambda each: each.nominal_time)
    earlier = next((each for each in reversed(near) if each.nominal_time < run.nominal), None)
    return earlier, next((each for each in near if each.nominal_time > run.nominal), None)


def occurrence_of(id: str) -> Occurrence:
    try:
        stamp, _, job = transparent(id).partition(" ")
        return Occurrence(job, moment(stamp))
    except ValueError:
        raise NotFound("there is no run with this id") from None


# --- on their way -------------------------------------------------------------------------------


def open_ranges(keys: Keys, job: str | None = None) -> list[RangeRequest]:
    """Return what to read for `open_runs`."""
    names = (job,) if job else ()
    once = RangeRequest(key=keys.once(job)) if job else under(keys.prefix("once"))
    kinds = ("open", "running", "active", "once-hosts")
    return [*(under(keys.prefix(kind, *names)) for kind in kinds), once]


def unended(client: Client, keys: Keys, job: str | None, stale: bool) -> tuple[list[Run], int]:
    snapshot = read(client, open_ranges(keys, job), stale=stale)
    return open_runs(client, keys, snapshot.ranges, stale), snapshot.revision


def open_runs(client: Client, keys: Keys, ranges: Sequence[Iterable[KeyValue]], stale: bool) -> list[Run]:
    """Return the runs that have not ended, latest first. `ranges` is the answer to `open_ranges`."""
    opened, running, active, hosts, once = ranges
    states = states_of(keys, opened, running, active, unreadable=lambda *_: None)
    unclear = [(run, key) for run, state in states.items() if (key := state.missing_attempt(keys))]
    attempts = read_each(client, [RangeRequest(key=key) for _, key in unclear], stale=stale)
    for (run, _), kvs in zip(unclear, attempts, strict=True):
        with suppress(msgspec.DecodeError):
            states[run] = states[run].with_attempt(next(iter(kvs), None))
    found = [
        *(open_run(keys, state, state.open.record) for state in states.values() if state.open),
        *_runs_of_hosts(keys, hosts, once),
    ]
    found = with_progress(client, found, stale=stale)
    return sorted(found, key=lambda run: (run.nominal_time, run.job), reverse=True)


def with_progress(client: Client, runs: Sequence[Run], *, stale: bool = False) -> list[Run]:
    """Return the runs with their last checkpoints. The store is asked only about those that may have one."""
    keys = Keys(client.namespace)
    begun = [run for run in runs if run.started_at or run.attempts > 1 or run.trigger == "manual"]
    asked = [RangeRequest(key=keys.checkpoint(run.occurrence)) for run in begun]
    answers = zip(begun, read_each(client, asked, stale=stale), strict=True)
    found = {run.id: _progress(run, kvs) for run, kvs in answers}
    return [
        msgspec.structs.replace(run, progress=found[run.id]) if found.get(run.id) else run for run in runs
    ]


def with_subtasks(client: Client, runs: Sequence[Run], *, stale: bool = False) -> list[Run]:
    """Return the runs with their subtasks, which `why` then mentions."""
    found = subtasks_of(client, (run.occurrence for run in runs), stale=stale)

    def with_its(run: Run, its: RunSubtasks) -> Run:
        why = run.why if its.text in run.why else f"{run.why.removesuffix('.')}; {its.text}."
        if (
            why != run.why and run.verdict == Verdict.LOST and is_about_subtasks(run.reason)
        ):  # its counts are old
            why = f"The run gave up waiting for its subtasks. By now, {its.text}."
        return msgspec.structs.replace(run, subtasks=its, why=why)

    return [with_its(run, its) if (its := found.get(run.occurrence)) else run for run in runs]


def _progress(run: Run, kvs: Iterable[KeyValue]) -> RunProgress | None:
    last = first_readable(kvs, Checkpoint)
    if last is None or run.verdict == Verdict.RAN:  # an older worker leaves the checkpoint of a run that ran
        return None
    return RunProgress.of(last)


def open_run(keys: Keys, state: RunState, record: Open) -> Run:
    held, claim = state.active, state.active or state.running
    holder = claim.record if claim else None
    if (waiting := record.waiting) and state.phase is Phase.WAITING:
        what = "subtasks" if waiting.subtasks else "workflow"
        how = "replaced itself with a workflow" if waiting.workflow else "returned"
        return msgspec.structs.replace(
            as_run(waiting.done),
            verdict=str(Phase.WAITING),
            ended=False,
            why=f"Its task has {how}, and the run stays open for its {what}.",
            finished_at=None,
            duration_seconds=None,
            waits_for=what,
        )
    return Run(
        id=run_id(record.occurrence),
        job=record.job,
        nominal_time=record.nominal,
        verdict=str(state.phase),
        ended=False,
        why=standing(record, state.phase, holder),
        task=record.task,
        trigger=record.trigger,
        attempts=record.n,
        retries=record.r,
        lost=record.lost,
        host=holder.host if holder else "",
        pid=holder.pid if holder else 0,
        worker=holder.worker if holder else "",
        fencing_token=int(held.create_revision) if held else None,
        sent_at=record.published_at,
        retry_at=record.retry_at,
        queue=record.queue,
        started_at=holder.since if holder else None,
        lock_id=lock_id(keys, keys.active(record.occurrence)) if holder else None,
    )


def _runs_of_hosts(keys: Keys, hosts: Iterable[KeyValue], once: Iterable[KeyValue]) -> Iterator[Run]:
    there: dict[str, list[KeyValue]] = {}
    for kv in hosts:
        there.setdefault(keys.parts(kv.key)[1], []).append(kv)
    for job in readable(once, OnceJob):
        held = next((kv for kv in there.get(job.job, ()) if kv.key == holder_key(keys, job.job)), None)
        for run in job.runs:
            yield _run_of_host(keys, job, run, held if run is job.runs[0] else None, job.job in there)


def _run_of_host(keys: Keys, job: OnceJob, run: OnceRun, held: KeyValue | None, has_hosts: bool) -> Run:
    holder = first_readable([held], OnceHolder)
    abandoned = bool(not holder and run.holder and not run.gave_up and not has_hosts)
    if holder:
        why = f"{holder.where} has been running it since {clock(holder.since)}."
    elif abandoned:
        why = "Its host died or was shut down, and no other host stood by."
    elif run.holder:
        why = "Its last try has ended; a host that waits for it takes over, or the next start ends it."
    else:
        why = "It waits for the run before."
    return Run(
        id=run_id(Occurrence(job.job, run.nominal)),
        job=job.job,
        nominal_time=run.nominal,
        verdict=str(Phase.RUNNING if holder else Phase.WAITING),
        ended=False,
        why=why,
        abandoned=abandoned,
        task=job.task,
        trigger="host",
        attempts=run.tries + 1,
        lost=run.lost,
        host=holder.host if holder else "",
        pid=holder.pid if holder else 0,
        fencing_token=int(held.create_revision) if held else None,
        started_at=holder.since if holder else None,
        lock_id=lock_id(keys, held.key) if held else None,
    )


def standing(record: Open, phase: Phase, holder: Active | None) -> str:
    """Say in a sentence where an open run stands. `holder` is the process that claimed it last."""
    attempt = f"attempt {record.n}" + (f", retry {record.r}" if record.r else "")
    if phase is Phase.RUNNING and holder:
        return f"{who(holder)} has been running {attempt} since {clock(holder.since)}."
    if phase is Phase.LAPSED and holder:
        return f"{who(holder)} lost its claim on {attempt}; the leading beat decides."
    if phase is Phase.RETRYING and record.retry_at:
        return f"The task asked for a retry; {attempt} is due at {clock(record.retry_at)}."
    if record.unguarded:
        unclaimed = f"No guarded worker has claimed {attempt}; {record.unguarded} may have run it"
        return f"{with_send_error(unclaimed, record)}."
    if record.published:
        return f"Published as {attempt} and not yet started by any worker."
    again = f" after {record.lost} lost" if record.lost else ""
    next_step = "the leading beat publishes it, and keeps trying until the run is late"
    return f"Planned as {attempt}{again}; {with_send_error(next_step, record)}."


# --- ended --------------------------------------------------------------------------------------


Position = tuple[int, bytes]  # where a page ended: the revision and the key of its last verdict


class EndedRuns:
    """Reads the ended runs of one job or of all jobs in parts, the newest first."""

    def __init__(self, client: Client, keys: Keys, job: str | None, stale: bool) -> None:
        self.client, self.stale = client, stale
        self.prefix = keys.prefix("done", *((job,) if job else ()))
        self.revision = 0

    def page(
        self, limit: int, cursor: str | None, is_wanted: Callable[[Done], bool] | None
    ) -> tuple[list[Done], str | None]:
        """Return up to `limit` runs after `cursor`, and the cursor of the next page."""
        position = read_cursor(cursor)
        found: list[Done] = []
        size = max(limit + 1, SCANNED_MAX // 4) if is_wanted else limit + 1
        for _ in range(4):
            piece, last = self.piece(size, position)
            for kv in piece:
                position = (int(kv.mod_revision), kv.key)
                found += filter(is_wanted, readable([kv], Done))
                if len(found) == limit:
                    return found, None if last and kv is piece[-1] else write_cursor(position)
            if last:
                return found, None
        return found, position and write_cursor(position)

    def piece(self, size: int, position: Position | None) -> tuple[list[KeyValue], bool]:
        """Return about `size` verdicts that follow `position`, and whether they are the last."""
        beside: Sequence[KeyValue] = ()
        if position:
            beside = [kv for kv in self.ask(position[0], position[0]) if kv.key > position[1]]
        older = list(self.ask(0, position[0] - 1 if position else 0, size))
        last = len(older) < size
        if not last:
            # Verdicts of one transaction share a revision, and `size` may have cut some of them off.
            # So read all verdicts of the oldest revision again.
            edge = older[-1].mod_revision
            older = [kv for kv in older if kv.mod_revision != edge] + list(self.ask(edge, edge))
        return sorted((*beside, *older), key=lambda kv: (-kv.mod_revision, kv.key)), last

    def ask(self, oldest: int, newest: int, limit: int = 0) -> tuple[KeyValue, ...]:
        """Return the verdicts from revision `oldest` to `newest`, the newest first. 0 sets no limit."""
        asked = last_written(self.prefix, limit, min_mod_revision=oldest, max_mod_revision=newest)
        snapshot = read(self.client, [asked], stale=self.stale)
        self.revision = self.revision or snapshot.revision
        return snapshot.ranges[0]


def read_cursor(cursor: str | None) -> Position | None:
    if cursor is None:
        return None
    try:
        revision, _, key = transparent(cursor).partition(" ")
        return int(revision), key.encode()
    except ValueError:
        raise BadCursor from None


def write_cursor(position: Position) -> str:
    return opaque(f"{position[0]} {position[1].decode()}")


def ended_runs(kvs: Iterable[KeyValue]) -> Iterator[Run]:
    return map(as_run, readable(kvs, Done))


def as_run(done: Done) -> Run:
    duration = (done.finished - done.started).total_seconds() if done.started else None
    blocking = done.run_in_the_way
    return Run(
        id=run_id(done.occurrence),
        job=done.job,
        nominal_time=done.nominal,
        verdict=str(done.verdict),
        ended=True,
        why=ending(done),
        reason=done.reason,
        task=done.task,
        trigger=done.trigger,
        attempts=done.n,
        retries=done.r,
        lost=done.lost,
        host=done.host,
        pid=done.pid,
        worker=done.worker,
        fencing_token=done.token or None,
        started_at=done.started,
        finished_at=done.finished,
        duration_seconds=duration,
        error=done.error,
        output=done.output,
        count=done.count,
        queue=done.queue,
        blocked_by=run_id(blocking) if blocking else None,
    )


def ending(done: Done) -> str:
    at = f" on {done.worker or done.host} pid {done.pid}" if done.host else ""
    because = f": {done.reason}" if done.reason else ""
    lost = f", after {times(done.lost)} lost" if done.lost else ""
    ground, detail = done.read_reason()
    match done.verdict:
        case Verdict.RAN:
            killed = (
                " jobguard had killed an earlier attempt, which may have left a lock behind." * done.killed
            )
            return f"Ran{at} as attempt {done.n}{lost}{because}.{killed}"
        case Verdict.FAILED:
            return (
                f"Failed{at} as attempt {done.n}{lost}: {done.error or done.reason or 'no error recorded'}."
            )
        case Verdict.SKIPPED if blocking := done.run_in_the_way:
            how = detail.partition(" ")[2] if ground is Ground.IN_THE_WAY else "in its way"
            return f"Not started: the run due at {clock(blocking.nominal)} was {how}."
        case Verdict.SKIPPED:
            return f"Not started{because or ': another run of the job was running'}."
        case Verdict.MISSED:
            many = f" {done.count} runs" if done.count > 1 else ""
            # A beat cannot lead without the store, and does not record which was down.
            down = " Either the beats or the store were down." if ground is Ground.NO_BEAT else ""
            return f"Missed{many}: {detail}.{down}"
        case Verdict.LATE:
            return f"Not started{because or ': no worker started it in time'}."
        case Verdict.EXPIRED:
            return f"Not started{because or ': its message expired or was revoked'}."
        case Verdict.LOST:
            return f"{done.reason[:1].upper()}{done.reason[1:]}." if done.reason else "Lost."
        case Verdict.RELEASED if not done.host:
            return f"Ended by an operator while it was waiting{because}."
        case Verdict.RELEASED:
            return f"Stopped{at} by an operator{because}."
        case Verdict.UNCLAIMED if done.is_broadcast:
            return f"Sent to all workers{because}."
        case Verdict.UNCLAIMED:
            return f"Published, and never claimed{because or ': an unguarded worker may have run it'}."
        case Verdict.UNRECORDED:
            return f"The body finished{at}, but its claim was gone by then{because}."


def who(holder: Active) -> str:
    return f"{holder.worker or holder.host} pid {holder.pid}"


def times(count: int) -> str:
    return "one attempt was" if count == 1 else f"{count} attempts were"


def clock(moment: datetime) -> str:
    today = moment.date() == datetime.now(UTC).date()
    return f"{moment:%H:%M:%S} UTC" if today else f"{moment:%Y-%m-%d %H:%M:%S} UTC"


def read_attempt(kv: KeyValue, record: Attempt) -> RunAttempt:
    return RunAttempt(
        attempt=record.n,
        retry=record.r,
        host=record.host,
        pid=record.pid,
        worker=record.worker,
        task_id=record.task_id,
        fencing_token=int(kv.create_revision),  # the claim wrote this key and active/… in one step
        started_at=record.since,
        ended_at=record.ended,
        outcome=record.outcome,
        error=record.error,
        traceback=record.traceback,
    )
