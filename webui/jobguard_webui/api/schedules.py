"""`/schedules`, `/schedule-changes` and `/late`: the jobs, what was changed, and overdue runs."""

from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import msgspec
from flask import Blueprint, url_for
from werkzeug.exceptions import BadRequest

from jobguard import observe, schedules
from jobguard.jobs.preview import Fire
from jobguard.observe.facts.schedules import resumed_schedule
from jobguard.operate import actions, warnings
from jobguard.operate.audited import Actor, KeyReused
from jobguard.operate.definition import Definition
from jobguard.operate.edits import carry_out
from jobguard.operate.schedules import (
    Draft,
    definition_of,
    preview_add,
    preview_change,
    sent_back,
    with_masks,
)
from jobguard.operate.warnings import texts
from jobguard_webui.api.endpoint import (
    Cursor,
    Id,
    IfMatch,
    JobName,
    Limit,
    Moment,
    RequestKey,
    Why,
    operation,
)
from jobguard_webui.auth import by_api, own_key
from jobguard_webui.reading import read, store

bp = Blueprint("schedules", __name__)

Revision = Annotated[int, IfMatch("schedule")]
SeenRevision = Annotated[int | None, IfMatch("schedule", optional=True)]
Name = Annotated[str, msgspec.Meta(min_length=1)]
DryRun = Annotated[bool, msgspec.Meta(description="Change nothing, and answer as the change would.")]


class ChangedSchedule(Definition, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The complete new definition of a schedule, and the reason for the change."""

    task: Name
    reason: str = ""

    def definition(self) -> Definition:
        return Definition(**{name: getattr(self, name) for name in Definition.__struct_fields__})


class NewSchedule(ChangedSchedule, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The name of a new job, its complete definition, and the reason for it."""

    job: Name


class Reason(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for a change, which the audit log keeps."""

    reason: str = ""


class Removed(msgspec.Struct, frozen=True, kw_only=True):
    """The name of the job, and the definition that was removed."""

    job: str
    removed: Definition
    warnings: list[str] = []


class Pause(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for a pause, and when it ends. Without `until`, it lasts until the job is resumed."""

    reason: Why
    until: Moment | None = None


class Started(msgspec.Struct, frozen=True, kw_only=True):
    """The run that was started. The leading beat publishes it.

    If another run of the job is running, `warning` says whether this one is skipped, waits or also runs.
    It also mentions a hold.
    """

    job: str
    nominal_time: datetime
    run_id: str
    warning: str = ""


class Fires(msgspec.Struct, frozen=True, kw_only=True):
    """The times at which a job is due next. There may be fewer than asked for, if its schedule ends."""

    job: str
    fires: list[Fire]


NoAfter = Annotated[bool, msgspec.Meta(description="Do not wait for the jobs in the policy after.")]


class Backfill(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The window from `start` until just before `end`, and the number of runs that its preview counted."""

    start: Moment
    end: Moment
    count: int
    reason: str = ""
    no_after: NoAfter = False
    identity: Annotated[
        str | None, msgspec.Meta(description="Start nothing unless the preview still has this identity.")
    ] = None


class CancelBackfill(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason, and when the backfill was started. That time is needed only if the job has several."""

    reason: Why
    started: Moment | None = None


class CancelledBackfill(msgspec.Struct, frozen=True, kw_only=True):
    """The number of runs that were stopped."""

    job: str
    stopped: int
    warnings: list[str] = []


class Backfilled(msgspec.Struct, frozen=True, kw_only=True):
    """The planned times of the new runs."""

    job: str
    planned: list[datetime]
    warnings: list[str] = []


@bp.get("/schedules")
@operation()
def index(limit: Limit = 50, cursor: Cursor | None = None) -> observe.Page[observe.Schedule]:
    """List the jobs, by name."""
    return read(observe.schedules, limit=limit, cursor=cursor)


@bp.post("/schedules")
@operation(
    status=201,
    etag=True,
    location=lambda made: url_for(".show", id=made.id),
    raises=(schedules.ScheduleExists,),
)
def add(new: NewSchedule) -> observe.Schedule:
    """Create a schedule. The leading beat plans it within a second, and no deploy removes it."""
    actor = by_api(new.reason)
    return _carry_out(preview_add(store().client, new.job, new.definition(), actor=actor), actor)


@bp.get("/schedules/<id>")
@operation(etag=True)
def show(id: Id) -> observe.Schedule:
    """Get one schedule."""
    return read(observe.schedule, observe.job_of(id))


@bp.put("/schedules/<id>")
@operation(etag=True, raises=(schedules.ScheduleChanged,))
def change(id: Id, revision: Revision, wanted: ChangedSchedule, dry_run: DryRun = False) -> observe.Schedule:
    """Replace a schedule that was created at run time. `If-Match` names the revision that you saw.

    Secrets are masked when you read them. A mask that you send back leaves the secret as it is. A whole
    `policy` that you send back keeps `spread`.
    """
    job = observe.job_of(id)
    definition = partial(sent_back, wanted.definition())
    actor = by_api(wanted.reason)
    draft = preview_change(store().client, job, definition, actor=actor, revision=revision)
    return _carry_out(draft, actor, dry_run=dry_run)


def _carry_out(draft: Draft, actor: Actor, *, dry_run: bool = False) -> observe.Schedule:
    client = store().client
    edited = carry_out(client, draft, actor=actor, dry_run=dry_run)
    raised = warnings.of_definition(client, edited.job, definition_of(draft.after))
    return msgspec.structs.replace(edited, warnings=texts(raised))


@bp.delete("/schedules/<id>")
@operation(raises=(schedules.ScheduleChanged,))
def remove(id: Id, revision: Revision, why: Reason) -> Removed:
    """Remove a schedule that was created at run time. `If-Match` names the revision that you saw.

    Runs that are already planned still start.
    """
    job = observe.job_of(id)
    outcome = actions.remove(store().client, job, actor=by_api(why.reason), revision=revision)
    return Removed(job=job, removed=with_masks(outcome.result), warnings=texts(outcome.warnings))


@bp.get("/schedules/<id>/backfills")
@operation()
def preview_backfill(id: Id, start: Moment, end: Moment) -> schedules.Window:
    """Count the runs of a backfill from `start` until just before `end`."""
    return schedules.preview_backfill(store().client, observe.job_of(id), utc(start), utc(end))


@bp.post("/schedules/<id>/backfills")
@operation(status=201, raises=(schedules.NotConfirmed,))
def plan_backfill(id: Id, asked: Backfill) -> Backfilled:
    """Run a job for each time of its schedule in a past window, whether or not it ran then.

    `count` is the number of runs that the preview counted.
    """
    job = observe.job_of(id)
    window = (utc(asked.start), utc(asked.end))
    outcome = actions.backfill(
        store().client,
        job,
        *window,
        count=asked.count,
        actor=by_api(asked.reason),
        no_after=asked.no_after,
        identity=asked.identity,
    )
    planned = [run.nominal for run in outcome.result]
    return Backfilled(job=job, planned=planned, warnings=texts(outcome.warnings))


@bp.post("/schedules/<id>/backfills/cancel")
@operation()
def cancel_backfill(id: Id, asked: CancelBackfill) -> CancelledBackfill:
    """Stop all runs of a backfill that have not started."""
    job = observe.job_of(id)
    started = asked.started and utc(asked.started)
    outcome = actions.cancel_backfill(store().client, job, started, actor=by_api(asked.reason))
    return CancelledBackfill(job=job, stopped=outcome.result, warnings=texts(outcome.warnings))


@bp.get("/schedules/<id>/fires")
@operation()
def fires(id: Id, count: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 5) -> Fires:
    """List when a job is due next. A note is about business days, other jobs or a change of the clocks."""
    job = observe.job_of(id)
    return Fires(job=job, fires=read(observe.upcoming_fires, job, count))


@bp.post("/schedules/<id>/pause")
@operation(etag=True, raises=(schedules.PauseChanged,))
def pause(id: Id, asked: Pause, revision: SeenRevision = None) -> observe.Schedule:
    """Pause a job. Runs that are due meanwhile are skipped, and not caught up.

    This replaces another pause. With `If-Match`, it does not replace a pause that is newer than the schedule
    you saw.
    """
    job = observe.job_of(id)
    until = asked.until and utc(asked.until)
    client = store().client
    outcome = actions.pause(client, job, actor=by_api(asked.reason), until=until, revision=revision)
    return msgspec.structs.replace(observe.schedule(client, job), warnings=texts(outcome.warnings))


@bp.post("/schedules/<id>/resume")
@operation(etag=True, raises=(schedules.PauseChanged,))
def resume(id: Id, why: Reason, revision: SeenRevision = None) -> observe.Schedule:
    """Resume a paused job with its next planned time. `skipped` names the runs that its pause has skipped.

    With `If-Match`, this does not end a pause that is newer than the schedule you saw.
    """
    job = observe.job_of(id)
    outcome = actions.resume(store().client, job, actor=by_api(why.reason), revision=revision)
    resumed = resumed_schedule(store().client, job)
    return msgspec.structs.replace(resumed, warnings=texts(outcome.warnings)) if outcome.warnings else resumed


@bp.post("/schedules/<id>/trigger")
@operation(
    status=201, location=lambda started: url_for("api.runs.show", id=started.run_id), raises=(KeyReused,)
)
def trigger(id: Id, why: Reason, key: RequestKey | None = None) -> Started:
    """Start one more run of a job now, even if the job is paused."""
    job = observe.job_of(id)
    outcome = actions.trigger(store().client, job, actor=by_api(why.reason), key=own_key(key))
    run = outcome.result
    warning = " ".join(texts(outcome.warnings))
    return Started(job=job, nominal_time=run.nominal, run_id=observe.run_id(run), warning=warning)


@bp.get("/late")
@operation()
def late() -> observe.Page[observe.Late]:
    """List overdue runs, which should have been planned, published or started by now."""
    return read(observe.late)


@bp.get("/schedule-changes")
@operation()
def changes(
    job: JobName | None = None, limit: Limit = 50, cursor: Cursor | None = None
) -> observe.Page[observe.Change]:
    """List the changes of schedules by deploys and operators, the latest first."""
    return read(observe.schedule_changes, job=job, limit=limit, cursor=cursor)


def utc(moment: datetime) -> datetime:
    try:
        return moment.astimezone(UTC)
    except OverflowError:
        raise BadRequest(f"{moment.isoformat()} is not between the years 1 and 9999 in UTC") from None
