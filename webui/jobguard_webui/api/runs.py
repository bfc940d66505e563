"""`/runs`: the runs of all jobs."""

from collections.abc import Iterable
from datetime import datetime
from typing import Annotated

import msgspec
from flask import Blueprint, g, url_for
from msgspec.structs import replace

from jobguard import observe
from jobguard.observe.ids import occurrence_of
from jobguard.operate import actions, manual_runs, stacks, warnings
from jobguard.operate.audited import IdempotentRequest, KeyReused
from jobguard.operate.manual_runs import NotConfirmed
from jobguard.operate.release_holders import HolderChanged, stop_waiting
from jobguard.operate.warnings import ActionWarning, texts
from jobguard.runs.keys import Occurrence
from jobguard_webui.api.endpoint import Cursor, Id, JobName, Limit, RequestKey, Why, operation
from jobguard_webui.api.schedules import Reason, Started
from jobguard_webui.auth import by_api, own_key
from jobguard_webui.reading import jobs_health, read, store

bp = Blueprint("runs", __name__, url_prefix="/runs")

Verdict = Annotated[
    str,
    msgspec.Meta(
        pattern=f"^({'|'.join(observe.FILTERS)})$", extra_json_schema={"enum": list(observe.FILTERS)}
    ),
]

BadVerdict = Annotated[
    str,
    msgspec.Meta(
        pattern=f"^({'|'.join(observe.WENT_WRONG)})$", extra_json_schema={"enum": list(observe.WENT_WRONG)}
    ),
]


Since = Annotated[datetime, msgspec.Meta(tz=True, description="Only runs due at or after this time.")]
Until = Annotated[datetime, msgspec.Meta(tz=True, description="Only runs due before this time.")]
StartOver = Annotated[bool, msgspec.Meta(description="Do not resume at the last checkpoint.")]


class AllAgain(manual_runs.Wanted, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which runs to start again, their number in the preview, and the reason."""

    count: Annotated[int, msgspec.Meta(ge=1)]
    reason: str = ""
    start_over: StartOver = False


class StartedAgain(msgspec.Struct, frozen=True, kw_only=True):
    """The new runs. The leading beat publishes them."""

    started: list[Started]


class Stop(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for ending a run, which its verdict shows."""

    reason: Why


class ProceedRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for starting a run without the jobs that it follows."""

    reason: Why


@bp.get("")
@operation()
def index(
    job: JobName | None = None,
    containing: Annotated[str, msgspec.Meta(description="Only runs of jobs with this in their name.")]
    | None = None,
    verdict: Annotated[
        list[Verdict],
        msgspec.Meta(description="Only runs with this verdict or state, or with one of several."),
    ]
    | None = None,
    since: Since | None = None,
    until: Until | None = None,
    limit: Limit = 50,
    cursor: Cursor | None = None,
) -> observe.Page[observe.Run]:
    """List runs.

    The first page has all runs that have not ended. After them come the others, the latest first.
    """
    page = read(
        observe.runs,
        job=job,
        containing=containing,
        verdict=verdict,
        since=since,
        until=until,
        cursor=cursor,
        limit=limit,
    )
    if g.visitor.may_change:
        return page
    return replace(page, items=[replace(run, output="") for run in page.items])


@bp.get("/again")
@operation()
def preview_again(
    job: JobName = "",
    containing: Annotated[str, msgspec.Meta(description="Only jobs with this in their name.")] = "",
    verdict: Annotated[list[BadVerdict], msgspec.Meta(description="Only runs with one of these verdicts.")]
    | None = None,
    error: Annotated[str, msgspec.Meta(description="Only runs with this in their error.")] = "",
    since: Since | None = None,
    until: Until | None = None,
) -> manual_runs.BadRuns:
    """List the runs that would start again. This starts nothing.

    These are the latest runs of the jobs that are unhealthy because that run went wrong.
    """
    wanted = manual_runs.Wanted(
        job=job, containing=containing, verdict=list(verdict or ()), error=error, since=since, until=until
    )
    return read(manual_runs.bad_runs, wanted)


@bp.post("/again")
@operation(status=201, raises=(NotConfirmed, KeyReused))
def start_all_again(asked: AllAgain, key: RequestKey | None = None) -> StartedAgain:
    """Rerun the latest runs of several jobs, where they did not succeed.

    `count` is the number of runs that `GET` has shown for the same filter.
    """
    wanted = manual_runs.Wanted(
        **{name: getattr(asked, name) for name in manual_runs.Wanted.__struct_fields__}
    )
    outcome = actions.repeat_all(
        store().client,
        wanted,
        count=asked.count,
        actor=by_api(asked.reason),
        key=own_key(key),
        start_over=asked.start_over,
    )
    return StartedAgain(started=[_started(run, outcome.warnings) for run in outcome.result])


@bp.post("/<id>/again")
@operation(
    status=201, location=lambda started: url_for("api.runs.show", id=started.run_id), raises=(KeyReused,)
)
def start_again(id: Id, why: Reason, start_over: StartOver = False, key: RequestKey | None = None) -> Started:
    """Rerun a run that has ended. The repeat has its planned time, plus a microsecond.

    If it was started again before, you get the run that repeats it. If that one has ended, `warning` says so.
    """
    asked = f"run again {id} {why.reason}{' from scratch' * start_over}"
    (original,) = IdempotentRequest(store().client, own_key(key), asked).same_runs(lambda: [id])
    repeat = manual_runs.repeat_of(store().client, original, actor=by_api(why.reason), start_over=start_over)
    run = observe.run(store().client, observe.run_id(repeat))
    ended = f"The repeat has already ended as {run.verdict}. To run it once more, send its run_id."
    return _started(
        repeat, [ActionWarning(ended)] if run.ended else warnings.of_repeat(store().client, repeat)
    )


@bp.post("/<id>/stop")
@operation(raises=(HolderChanged,))
def stop(id: Id, asked: Stop) -> observe.Run:
    """End a run that is still waiting, as `released`. A worker with jobguard no longer starts it.

    A run that has started is left alone. To stop that one, release the lock that its `lock_id` names.
    """
    stop_waiting(store().client, id, actor=by_api(asked.reason))
    return observe.run(store().client, id)


@bp.post("/<id>/proceed")
@operation()
def proceed(id: Id, asked: ProceedRequest) -> Started:
    """Start a run that waits for the runs in its `after`, although they have not succeeded."""
    outcome = actions.proceed(store().client, id, actor=by_api(asked.reason))
    return _started(occurrence_of(id), outcome.warnings)


def _started(run: Occurrence, raised: Iterable[ActionWarning]) -> Started:
    warning = " ".join(texts(raised))
    return Started(job=run.job, nominal_time=run.nominal, run_id=observe.run_id(run), warning=warning)


@bp.get("/<id>")
@operation()
def show(id: Id) -> observe.Run:
    """Get one run, with its arguments, attempts and rejected deliveries."""
    return read(observe.run_in_full, id, output=g.visitor.may_change, health=jobs_health)


@bp.get("/<id>/stack")
@operation()
def stack(id: Id) -> stacks.Stack:
    """Get the current Python stack of a running body. This needs the role operator."""
    return stacks.stack(store().client, id)
