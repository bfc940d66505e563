"""A small model of what docs/policies.md, its reference and docs/runs.md promise of each run.

It is told how a run went, and says which promise was broken. All times are seconds of the history.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from jobguard.runs.records.run import Done, Open
from tests.simulation.fleet.ledger import Body
from tests.simulation.fleet.project import SESSION_TTL_S, PlannedJob

DAY = 86_400.0
MOMENT = 3.0  # what a beat or worker needs to do what it has decided
STANDS_STILL_S = 16.0  # the longest that a process does
SOON = 10.0  # in which a run starts if nothing is in trouble and nothing in its way


@dataclass(eq=False)
class Use:
    """A call's place in the queue for a key, or the window after a call of a task with the option `once`."""

    key: str
    task_id: str
    began: float
    ended: float = float("inf")
    token: int = 0


@dataclass(eq=False)
class PlannedRun:
    """A run, and what became of it."""

    job: PlannedJob
    every_s: float
    nominal: float  # when it was due
    planned: float  # when a leading beat found that out
    recorded: float  # when the store heard of it: later, if the beat has sent it without the store
    together: int  # so many runs of the job were due by then, and had not been planned
    newer: int  # so many of them were due later than this one
    trigger: str  # manual or backfill, if an operator has started it
    paused: bool  # the job was paused when it was due
    reruns_by_default: bool
    left_behind: bool = False  # its job got new times before any beat had planned it
    saw_pause: bool = False  # its job was paused after it was planned
    restored: float = 0.0  # when the store was, if the run may have happened before
    claims: list[tuple[float, float]] = field(default_factory=list)  # when it ran, or was about to run again
    lapses: list[float] = field(default_factory=list)  # when its worker lost it, because its lease expired
    stranded: list[float] = field(default_factory=list)  # when it gave way, and its message was really gone
    released: int = 0  # how often an operator has taken it from its worker, or perhaps has
    lost_at_progress: int | None = None  # how many attempts it had lost at its last checkpoint
    unguarded: bool = False  # a worker without jobguard may have had its message
    may_die_first: bool = False  # its process may have died between its last report and the body
    may_wait_first: bool = False  # after its claim: for a key, or because a process stood still
    recording_s: float = MOMENT  # what its process may need from the end of a body to its record
    expires_early_s: float = 0.0  # Celery expires a message by the worker's clock
    ran_unguarded: set[tuple[int, int]] = field(default_factory=set)  # attempts and retries, by such a worker
    returned_unclaimed: bool = False  # in a retry whose header such a worker has lost, and which had its key
    without_store: bool = False  # it has run without a claim, by the policy `no_quorum`
    had_no_row: bool = False  # in the table of the scheduler that had to send it
    in_use: list[Use] = field(default_factory=list)  # by other calls: the keys that its task may need
    open: Open | None = None  # its last record before the verdict
    bodies: list[Body] = field(default_factory=list)
    done: Done | None = None
    decided: float = float("inf")  # when a beat or worker knew the verdict, which it then wrote
    ended: float = float("inf")
    replaced: float = float("inf")  # by a workflow, which holds up no other run

    def __str__(self) -> str:
        how = f", {self.done.verdict}: {self.done.reason or self.done.error}" if self.done else ""
        return f"{self.job.name} of {self.nominal:g}, planned at {self.planned:.3f}{how}"

    @property
    def began(self) -> float:
        """When its first body began that has not handed the message back."""
        kept = (each.began for each in self.bodies if each.how != "handed back")
        return next(kept, float("inf"))

    @property
    def started(self) -> float:
        """When a worker claimed it for that body, which may then have waited for a key."""
        return max((begin for begin, _ in self.claims if begin <= self.began), default=self.began)

    @property
    def out_of_the_way(self) -> list[tuple[float, float]]:
        """From when it was stranded until its next body began, because its message came after all."""
        begins = [each.began for each in self.bodies]
        return [(at, next((each for each in begins if each > at), float("inf"))) for at in self.stranded]

    def is_running(self, at: float) -> bool:
        """A run also counts as running while it waits for a retry or rerun, unless that message is gone."""
        gave_way = any(begin <= at < end for begin, end in self.out_of_the_way)
        return self.began < at < min(self.ended, self.replaced) and not (self.restored or gave_way)

    @property
    def by_hand(self) -> bool:
        return self.trigger in ("manual", "backfill")

    @property
    def due(self) -> float:
        return self.nominal + float(self.job.options.get("countdown", 0))

    @property
    def wanted(self) -> int:
        """How many of the runs that are found due together start, by `catch_up`."""
        chosen = self.job.policy.get("catch_up", "last")
        return int(chosen["all"]) if isinstance(chosen, dict) else {"none": 0, "last": 1}[chosen]

    def is_included(self, slack: float) -> bool:
        """Whether `catch_up` lets it start. The latest run also starts if it was due in the last minute."""
        just_due = self.newer == 0 and self.planned - self.nominal <= 60 + slack
        return self.by_hand or self.newer < self.wanted or just_due

    @property
    def extension(self) -> float:
        """For how long its job's `expires` lets it wait for a worker, if that is beyond the default."""
        expires = float(self.job.options.get("expires", 0))
        return expires if "start_deadline" not in self.job.policy and expires > max(self.every_s, 60) else 0.0

    @property
    def waits(self) -> bool:
        """Whether it waits for its turn while another run of the job goes on, instead of being skipped."""
        return self.always_waits or self.in_backlog

    @property
    def in_backlog(self) -> bool:
        """Whether it has lined up behind runs that wait for a worker, or behind work for another period."""
        return self.open is not None and self.open.overlap == "wait"

    @property
    def always_waits(self) -> bool:
        one_of_several = self.trigger == "backfill" or min(self.together, self.wanted) > 1
        overlap = self.job.policy.get("overlap", "skip")
        return overlap == "queue-one" or (overlap == "skip" and one_of_several)

    @property
    def in_the_way(self) -> list[tuple[float, float]]:
        """When it kept runs that wait for their turn from starting.

        If a worker without jobguard may have run it, they wait until it has its verdict, see docs/celery.md.
        """
        unguarded = self.open is not None and self.open.unguarded
        return [*self.claims, (self.planned, self.ended)] if unguarded else self.claims

    @property
    def latest_start(self) -> float:
        chosen, delay = self.job.policy.get("start_deadline"), self.job.options.get("countdown", 0)
        if chosen is not None and self.trigger != "backfill":
            return (self.planned if self.by_hand else self.nominal) + delay + float(chosen)
        has_a_day = self.always_waits or self.by_hand or (self.in_backlog and not self.extension)
        default = self.planned + delay + (DAY if has_a_day else max(self.every_s, 60))
        expires = self.nominal + self.extension
        return expires if expires >= default else max(default, self.planned + self.extension)

    @property
    def reruns(self) -> int:
        """How many lost attempts are followed by another one. The count begins again at a checkpoint."""
        resumable = self.lost_at_progress is not None
        chosen = self.job.policy.get("on_lost", "rerun" if self.reruns_by_default or resumable else "fail")
        allowed = int(chosen["rerun"]) if isinstance(chosen, dict) else {"fail": 0, "rerun": 3}[chosen]
        return allowed and allowed + (self.lost_at_progress or 0)


def broken_promises(
    run: PlannedRun, others: Sequence[PlannedRun], clocks_ahead: float, calm: tuple[float, float]
) -> Iterator[str]:
    """Yield what the documentation does not allow.

    `others` are the other runs of the job. `clocks_ahead` is how far the clocks of two hosts may differ. In
    the time `calm` nothing is in trouble.
    """
    if run.without_store:
        return  # it may run more than once, and the first verdict stays
    if run.restored:
        if not run.released and any(body.began > run.restored + MOMENT for body in run.bodies):
            yield "a restored store repeats nothing, and it started again"
        return
    if run.began < float("inf"):
        yield from _wrong_start(run, others, clocks_ahead)
    asked = {(each.run.attempt, each.retry + 1) for each in run.bodies if each.how in _ASKS_FOR_RETRY}
    asked |= {(attempt, retry + 1) for attempt, retry in run.ran_unguarded}
    handed_over = sum(each.how == "handed over" for each in run.bodies)
    for body in run.bodies:
        if body.retry and (body.run.attempt, body.retry) not in asked:
            yield f"nothing has asked for {body}"
        if body.run.attempt > 1 + run.reruns + run.released + handed_over:
            yield f"on_lost allows {run.reruns} reruns, and there was {body}"
    if run.done is not None and not _is_true(run, run.done, others, MOMENT + clocks_ahead):
        yield f"its verdict is not true, {[(str(each), each.how) for each in run.bodies[-2:]]}"
    if calm[0] <= run.nominal < calm[1] and not run.by_hand:
        yield from _missing_start(run, others)


_ASKS_FOR_RETRY = (
    "Retry",
    "asked for a retry",
    "Ignore",
    "ValueError",
)  # by `replace`, and by `autoretry_for`


_LEASE_ENDED = ("was not renewed", "lease was lost", "before the body began")


def _missing_start(run: PlannedRun, others: Sequence[PlannedRun]) -> Iterator[str]:
    """Without trouble, each run starts soon and returns, unless another one goes on or has its key."""
    # The broker may have lost a retry that no beat can send again. It keeps its job for a day.
    blocked = run.waits and any(
        begin < run.nominal and run.ended <= end for each in others for begin, end in each.in_the_way
    )
    # A backfill goes first, even if it takes longer than the run may wait.
    blocked |= run.waits and any(
        each.trigger == "backfill" and each.planned < run.nominal and run.ended <= each.ended
        for each in others
    )
    # A time limit also counts while the task waits for its key.
    at_limit = run.done is not None and "TimeLimitExceeded" in run.done.error
    waited = at_limit and any(
        run.claims[-1][0] <= each.ended and each.began <= run.ended for each in run.in_use
    )
    if run.done is not None and run.done.verdict not in ("ran", "skipped") and not (blocked or waited):
        yield "nothing was in trouble, and it did not run"
    free = max((end for each in others for begin, end in each.in_the_way if begin < run.began), default=0.0)
    if run.done is None or run.done.verdict == "ran":
        late = run.started - max(run.due, free if run.waits else 0.0)
        if late > SOON:
            yield f"nothing was in trouble, and it started after {late:.3f} s"


def _wrong_start(run: PlannedRun, others: Sequence[PlannedRun], clocks_ahead: float) -> Iterator[str]:
    if run.paused:
        yield "its job was paused, and it started"
    if not run.is_included(MOMENT + clocks_ahead):
        yield "catch_up does not include it, and it started"
    is_late = run.started > run.latest_start + (run.recorded - run.planned) + MOMENT + clocks_ahead
    if "start_deadline" not in run.job.policy and "expires" not in run.job.options:
        # It gets a day if an earlier run has waited for busy workers for half a minute.
        is_late &= not any(
            each.nominal + 30 - clocks_ahead < run.planned < min(each.began, each.ended) + MOMENT
            for each in others
        )
    # If a worker without jobguard began the run, its first body here may be a retry, which has no deadline.
    # Nor has the rerun of an attempt that was lost just as it was claimed, see docs/policy-reference.md.
    if is_late and not (run.bodies[0].retry and run.ran_unguarded) and run.bodies[0].run.attempt == 1:
        yield f"it started after its start_deadline, at {run.started:.3f}"
    # Celery counts down by the worker's clock, which may be much further ahead than a leading beat's.
    if run.began < (run.nominal - clocks_ahead if clocks_ahead else run.due):
        yield f"it started before it was due, at {run.began:.3f}"
    starts = run.began, *(end for _, end in run.out_of_the_way)
    for other in others:
        if any(map(other.is_running, starts)) and run.job.policy.get("overlap") != "allow":
            yield f"it started while another went on: {other}"


def _is_true(run: PlannedRun, done: Done, others: Sequence[PlannedRun], slack: float) -> bool:
    """Whether docs/runs.md has this verdict for what happened."""
    last = run.bodies[-1] if run.bodies else None
    how = last.how if last is not None else "never began"
    is_last = last is not None and (last.run.attempt, last.retry) == (done.n, done.r)
    unstarted = run.began == float("inf")
    # A body that handed its message back needs the key again.
    has_no_key = _has_no_key(run, slack) and (not is_last or how == "handed back")
    if run.open and run.open.waiting and done.verdict in ("ran", "failed", "lost"):  # see also subtasks.py
        return is_last and how in ("returned", "Ignore")
    match str(done.verdict):
        case "ran":
            return (
                how in ("returned", "Ignore") if is_last and how != "handed back" else run.returned_unclaimed
            )
        case "failed":  # a time limit may strike between the claim and the body, and right after the body
            at_limit = "TimeLimitExceeded" in (done.reason or done.error)
            return has_no_key or at_limit or (is_last and how not in ("returned", "Ignore", "handed over"))
        case "unrecorded":
            at_limit = not is_last and "TimeLimitExceeded" in done.error  # as for "failed"
            return (at_limit or (is_last and how not in ("", "stopped", "Retry", "handed over"))) and bool(
                run.lapses
            )
        case "lost":
            cut_off = any(last is None or last.began < lapse for lapse in run.lapses)
            # A process may die between the end of the body and its record. Or it stands still there.
            died = last is not None and last.process.exited_at < run.recording_s + max(
                last.ended or run.ended, last.process.stopped_until
            )
            # Or it dies between the claim and the body, or its lease does. A first try is then sent again.
            by_lease = any(each in done.reason for each in _LEASE_ENDED) and run.may_wait_first
            by_death = "WorkerLostError" in done.reason and (done.r > 0 or run.may_die_first)
            died |= not is_last and (by_lease or by_death)
            # A body counts as lost if its process did not see that its lease was renewed, however it ended.
            died |= (
                "was not renewed" in done.reason and last is not None and last.stood_still(last.ended or 0.0)
            )
            died |= "was gone, and the body raised" in done.reason and run.lost_at_progress is not None
            return done.lost == run.reruns and (cut_off or has_no_key or died or how in ("", "stopped"))
        case "missed":
            is_too_late = run.planned > run.latest_start - slack
            return unstarted and (not run.is_included(-slack) or is_too_late or run.left_behind)
        case "late":
            latest = run.latest_start
            if run.trigger == "manual":  # it counts from the command, which may have stood still since
                latest -= min(run.planned - run.nominal, STANDS_STILL_S)
            if run.in_backlog and "expires" in run.job.options:
                latest = min(latest, run.planned + run.job.options["expires"] - run.expires_early_s)
            # It keeps others waiting only for a period.
            if (run.waits or run.extension) and run.open and run.open.unguarded:
                latest = min(latest, run.planned + run.job.policy.get("start_deadline", max(run.every_s, 60)))
            return unstarted and run.ended > latest - slack
        case "expired":  # a later attempt's message, or one that a beat sent without the store
            expires = min(run.nominal, run.planned) + run.job.options.get("expires", DAY)
            return (not is_last or how == "handed back") and run.ended > expires - slack - run.expires_early_s
        case "skipped":
            came_late = not run.waits and any(end > run.ended for _, end in run.out_of_the_way)
            overlaps = (unstarted or came_late) and _was_in_the_way(run, others, slack)
            return (
                has_no_key or overlaps or (unstarted and (run.paused or (run.in_backlog and run.saw_pause)))
            )
        case "released":
            return run.released > 0
        case "unclaimed":
            return run.unguarded or (run.had_no_row and unstarted)
    return False


def _has_no_key(run: PlannedRun, slack: float) -> bool:
    return any(each.began <= run.ended and run.decided - slack <= each.ended for each in run.in_use)


def _was_in_the_way(run: PlannedRun, others: Sequence[PlannedRun], slack: float) -> bool:
    """Whether another run of the job went on meanwhile. With `queue-one`, whether one waited already."""
    if not run.waits:
        return run.job.policy.get("overlap") != "allow" and any(
            begin <= run.ended and run.decided - slack <= end
            for other in others
            for begin, end in other.claims
        )
    return run.job.policy.get("overlap") == "queue-one" and any(
        other.planned <= run.planned <= other.ended + SESSION_TTL_S
        and not any(begin + SESSION_TTL_S < run.planned < end for begin, end in other.claims)
        for other in others
    )
