"""The pages that add, change and remove a job. They show what would change before anything does."""

from dataclasses import dataclass
from datetime import UTC, datetime

from flask import Blueprint, flash, g, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from markupsafe import Markup
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import Forbidden

from jobguard import observe, schedules
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.jobs.preview import Fire, at_clock_changes, clock_changes, in_words
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import At, Cron, Every, Times, times_of
from jobguard.observe.differences import DST, OVERLAP, FieldChange, differences
from jobguard.observe.facts.schedules import defined, fires_of
from jobguard.operate import actions, warnings
from jobguard.operate.backfills import open_backfills
from jobguard.operate.edits import carry_out
from jobguard.operate.revert import WantedDefinition, revert
from jobguard.operate.schedules import (
    Draft,
    definition_at,
    preview_add,
    preview_change,
    record_at,
    unmasked,
    with_masks,
)
from jobguard.operate.warnings import ActionWarning
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import HOSTS, RUN_TIME, StoredSchedule
from jobguard_webui.auth import by_form, require_choice
from jobguard_webui.formats import in_zone, shortly, viewer_zone, wall
from jobguard_webui.hidden_fields import hidden_number, seen_revision
from jobguard_webui.notices import in_a_banner, warn
from jobguard_webui.reading import read, store
from jobguard_webui.schedule_form import WEEKDAYS, WrongField, empty_fields, fields_of, read_definition

bp = Blueprint("definitions", __name__, url_prefix="/schedules")

NEXT_TIMES = 5
# A new job's task is compared with the tasks of at most this many jobs.
JOBS_MAX = 1000
REJECTED = (ConfigurationError, schedules.ScheduleChanged, schedules.ScheduleExists)

Form = MultiDict[str, str]


@dataclass(frozen=True, slots=True)
class Outlook:
    """When a job is due: in words, as the next times, and what changes of the clocks do."""

    words: str
    zone: str
    fires: list[Fire]
    clocks: list[str]


@bp.get("/new")
def new() -> ResponseReturnValue:
    """Show the form. With `job` and `back`, show how to bring back a job as it was at that revision."""
    require_choice("add")
    if "back" in request.args:
        _require_operator()
    return _preview(None, request.args) if "back" in request.args else _form(None, empty_fields())


@bp.post("/new")
def add() -> ResponseReturnValue:
    require_choice("add")
    return _answer(None, request.form)


@bp.get("/<id>/edit")
def edit(id: str) -> ResponseReturnValue:
    """Show the form. With `back`, show how to revert the first edit after that revision."""
    plan = read(observe.schedule, observe.job_of(id))
    if plan.source != RUN_TIME:
        return render_template("schedules/of_code.html", plan=plan)
    if "back" in request.args:
        _require_operator()
        return _preview(plan, request.args)
    # The definition is read after its revision. So if it has changed in between, saving is rejected.
    return _form(plan, fields_of(with_masks(schedules.get(store().client, plan.job))))


@bp.post("/<id>/edit")
def change(id: str) -> ResponseReturnValue:
    job = observe.job_of(id)
    form = request.form
    try:
        plan = observe.schedule(store().client, job)
    except observe.NotFound:
        gone = WrongField("job", f"{job} was removed meanwhile; if you continue, you add it again")
        return _form(None, MultiDict([*form.items(multi=True), ("job", job)]), wrong=gone), 412
    return _answer(plan, form)


@bp.get("/<id>/remove")
def ask_to_remove(id: str) -> ResponseReturnValue:
    plan = read(observe.schedule, observe.job_of(id))
    if plan.source not in (RUN_TIME, HOSTS):
        return render_template("schedules/of_code.html", plan=plan)
    return _ask_to_remove(plan)


def _ask_to_remove(plan: observe.Schedule) -> str:
    return render_template("schedules/remove.html", plan=plan, backfills=read(open_backfills, plan.job))


@bp.post("/<id>/remove")
def remove(id: str) -> ResponseReturnValue:
    client = store().client
    form = request.form
    plan = observe.schedule(store().client, observe.job_of(id))
    job = plan.job
    revision = _revision(plan, form)
    try:
        outcome = actions.remove(client, job, actor=by_form(), revision=revision)
    except schedules.ScheduleChanged as changed:
        return _ask_to_remove(changed.now), 412
    warn(outcome.warnings)
    if plan.source == HOSTS:
        flash(f"{job} is removed, until a host starts it again.", "good")
        return redirect(url_for("schedules.index"), code=303)
    back = url_for("definitions.new", job=job, back=revision)
    flash(Markup('{} is removed. <a href="{}">Restore…</a>').format(job, back), "good")
    return redirect(url_for("schedules.index"), code=303)


def _answer(plan: observe.Schedule | None, form: Form) -> ResponseReturnValue:
    """Show what would change, show the form again, or save. `plan` is None for a new job."""
    match form.get("step"):
        case "save":
            return _save(plan, form)
        case "edit":
            return _form(plan, form)
    return _preview(plan, form)


def _preview(plan: observe.Schedule | None, form: Form) -> ResponseReturnValue:
    client = store().client
    try:
        draft, raised = _draft(plan, form)
    except REJECTED as error:
        return _rejected(plan, form, error)
    edited = carry_out(client, draft, actor=by_form(), dry_run=True)
    known = {schedule.task for schedule in observe.schedules(client, limit=JOBS_MAX).items}
    return render_template(
        "schedules/preview.html",
        plan=plan,
        job=edited.job,
        edited=edited,
        after=_outlook(draft.after),
        before=_outlook(draft.before) if draft.before else None,
        warnings=map(in_a_banner, raised),
        new_task="" if edited.task in known else edited.task,
        form=form,
        revision=draft.revision,
        viewer=viewer_zone(),
        zone=zone_name(viewer_zone()),
    )


def _save(plan: observe.Schedule | None, form: Form) -> ResponseReturnValue:
    try:
        draft, raised = _draft(plan, form)
        edited = carry_out(store().client, draft, actor=by_form())
    except REJECTED as error:
        return _rejected(plan, form, error)
    if plan:
        back = url_for("definitions.edit", id=edited.id, back=edited.revision - 1)
        flash(Markup('{} is changed. <a href="{}">Revert…</a>').format(edited.job, back), "good")
    else:
        flash(f"{edited.job} was added. A deploy does not remove it.", "good")
    if edited.catch_up:
        flash(f"The run due {shortly(edited.catch_up)} starts at once.", "warn")
    warn(raised)
    return redirect(url_for("schedules.show", id=edited.id), code=303)


def _draft(plan: observe.Schedule | None, form: Form) -> tuple[Draft, list[ActionWarning]]:
    """Decide what the form would change. Its preview and its saving both begin here."""
    client = store().client
    job, wanted = _wanted(plan, form)
    if plan:
        draft = preview_change(
            client, job, wanted.definition, actor=by_form(), revision=_revision(plan, form)
        )
    else:
        draft = preview_add(client, job, wanted.definition, actor=by_form())
    _require_rights_for(draft)
    discards = [ActionWarning(wanted.warning)] if wanted.warning else []
    return draft, [*discards, *warnings.of_definition(client, job, wanted.definition)]


def _require_operator() -> None:
    if not g.visitor.may_change:
        raise Forbidden("only operators may see a job's earlier arguments")


def _require_rights_for(draft: Draft) -> None:
    """Require the right to choose a task if the call changes. Options count, as `link` names a task."""
    before = draft.before
    after = draft.after
    if before and not (after.calls_the_same(before) and after.options == before.options):
        require_choice("change")


def _rejected(plan: observe.Schedule | None, form: Form, error: JobguardError) -> ResponseReturnValue:
    match error:
        case schedules.ScheduleChanged():
            return _form(error.now, form), 412
        case schedules.ScheduleExists():
            return _form(plan, form, wrong=WrongField("job", str(error))), 409
    return _form(plan, form, wrong=error), 422


def _revision(plan: observe.Schedule | None, form: Form) -> int | None:
    """Return the revision that the operator has seen, or the present one if the first page is a preview."""
    return seen_revision(form) or (plan.revision if plan else None)


def _wanted(plan: observe.Schedule | None, form: Form) -> tuple[str, WantedDefinition]:
    job = plan.job if plan else form.get("job", "")
    if "back" in form:
        return job, _earlier(plan, job, hidden_number(form, "back"))
    if not (job := job.strip()):
        raise WrongField("job", "a job needs a name")
    typed = read_definition(form)
    if "edited_from" in form:
        # The masks in the form stand for the secrets of the definition that was to be brought back.
        source = _earlier(plan, form.get("edited_job", job), hidden_number(form, "edited_from"))
        typed = unmasked(typed, source.definition)
    return job, WantedDefinition(typed)


def _earlier(plan: observe.Schedule | None, job: str, revision: int) -> WantedDefinition:
    """Return what a revert would bring back, or for a removed job, what it was."""
    client = store().client
    return revert(client, job, revision) if plan else WantedDefinition(definition_at(client, job, revision))


def _changed_since(plan: observe.Schedule | None, form: Form) -> list[FieldChange]:
    """Return what others have changed since the form's revision, as far as the audit log has it."""
    seen = seen_revision(form)
    if plan is None or seen in (None, plan.revision):
        return []
    client = store().client
    before = record_at(client, Keys(client.namespace), plan.job, seen or 0)
    return differences(before, defined(client, plan.job).record, arguments=True) if before else []


def _form(plan: observe.Schedule | None, form: Form, *, wrong: JobguardError | None = None) -> str:
    """Render the form with everything that was typed."""
    theirs = _changed_since(plan, form)
    if "back" in form:
        job, wanted = _wanted(plan, form)
        kept = {"job": job, "reason": form.get("reason", ""), "edited_job": job, "edited_from": form["back"]}
        form = MultiDict([*kept.items(), *fields_of(with_masks(wanted.definition)).items(multi=True)])
    return render_template(
        "schedules/form.html",
        plan=plan,
        typed=form,
        wrong=wrong,
        wrong_field=wrong.field if isinstance(wrong, WrongField) else "",
        theirs=theirs,
        weekdays=WEEKDAYS,
        OVERLAP=OVERLAP,
        DST=DST,
    )


def _outlook(schedule: StoredSchedule) -> Outlook:
    times = times_of(schedule.fingerprint)
    now = datetime.now(UTC)
    words = f"Once, on {wall(times.moment)}" if isinstance(times, At) else in_words(times, schedule.text)
    if until := times.window.until:
        words += f" until {wall(in_zone(until, times.zone if isinstance(times, Cron) else viewer_zone()))}"
    return Outlook(
        words=words[:1].lower() + words[1:],
        zone="" if isinstance(times, Every) else schedule.zone,
        fires=fires_of(schedule, NEXT_TIMES),
        clocks=[f"When the clocks change: {note}." for note in at_clock_changes(times, now)] or _kept(times),
    )


def _kept(times: Times) -> list[str]:
    """Say which zone's clock a job follows, if no change of the clocks skips or repeats its times."""
    if not isinstance(times, Cron) or times.wildcard:
        return []
    now = datetime.now(UTC)
    zone = zone_name(times.zone)
    if any(clock_changes(times.zone, now)):
        return [f"When the clocks change, it keeps its time in {zone}."]
    if any(clock_changes(viewer_zone(), now)):
        return [f"When your clocks change, its time changes for you, because it keeps its time in {zone}."]
    return []
