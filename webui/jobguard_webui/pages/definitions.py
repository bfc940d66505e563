"""The pages that add, change and remove a job. They show what would change before anything does.

Adding and changing have the same three steps: the form, its preview, and saving. `_Adding` and `_Changing`
have the parts that differ.

A link with `back=REVISION` skips the form, and previews an earlier definition. That restores a removed job,
or reverts an edit. If the operator then edits that definition, the form has the revision as `edited_from`.
"""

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
from jobguard.operate.definition import Definition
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


class _Adding:
    """Adds a job that does not exist, or not any more."""

    plan = None

    def job(self, form: Form) -> str:
        return form.get("job", "")

    def earlier(self, job: str, revision: int) -> WantedDefinition:
        """Return what a removed job was."""
        return WantedDefinition(definition_at(store().client, job, revision))

    def changed_since(self, seen: int | None) -> list[FieldChange]:
        return []

    def draft(self, job: str, definition: Definition, form: Form) -> Draft:
        return preview_add(store().client, job, definition, actor=by_form())

    def confirmation(self, edited: observe.Schedule) -> str:
        return f"{edited.job} was added. A deploy does not remove it."


@dataclass(frozen=True, slots=True)
class _Changing:
    """Changes the job whose present schedule is `plan`."""

    plan: observe.Schedule

    def job(self, form: Form) -> str:
        return self.plan.job

    def earlier(self, job: str, revision: int) -> WantedDefinition:
        """Return what a revert would bring back."""
        return revert(store().client, job, revision)

    def changed_since(self, seen: int | None) -> list[FieldChange]:
        """Return what others have changed since the revision `seen`, as far as the audit log has it."""
        if seen is None or seen == self.plan.revision:
            return []
        client = store().client
        job = self.plan.job
        before = record_at(client, Keys(client.namespace), job, seen)
        return differences(before, defined(client, job).record, arguments=True) if before else []

    def draft(self, job: str, definition: Definition, form: Form) -> Draft:
        return preview_change(
            store().client, job, definition, actor=by_form(), revision=_revision(self.plan, form)
        )

    def confirmation(self, edited: observe.Schedule) -> str:
        back = url_for("definitions.edit", id=edited.id, back=edited.revision - 1)
        return Markup('{} is changed. <a href="{}">Revert…</a>').format(edited.job, back)


type _Mode = _Adding | _Changing


@bp.get("/new")
def new() -> ResponseReturnValue:
    """Show the form. With `job` and `back`, show how to bring back a job as it was at that revision."""
    require_choice("add")
    if "back" in request.args:
        _require_operator()
        return _preview(_Adding(), request.args)
    return _form(_Adding(), empty_fields())


@bp.post("/new")
def add() -> ResponseReturnValue:
    require_choice("add")
    return _answer(_Adding(), request.form)


@bp.get("/<id>/edit")
def edit(id: str) -> ResponseReturnValue:
    """Show the form. With `back`, show how to revert the first edit after that revision."""
    plan = read(observe.schedule, observe.job_of(id))
    if plan.source != RUN_TIME:
        return render_template("schedules/of_code.html", plan=plan)
    if "back" in request.args:
        _require_operator()
        return _preview(_Changing(plan), request.args)
    # The definition is read after its revision. So if it has changed in between, saving is rejected.
    return _form(_Changing(plan), fields_of(with_masks(schedules.get(store().client, plan.job))))


@bp.post("/<id>/edit")
def change(id: str) -> ResponseReturnValue:
    job = observe.job_of(id)
    form = request.form
    try:
        plan = observe.schedule(store().client, job)
    except observe.NotFound:
        gone = WrongField("job", f"{job} was removed meanwhile; if you continue, you add it again")
        return _form(_Adding(), MultiDict([*form.items(multi=True), ("job", job)]), wrong=gone), 412
    return _answer(_Changing(plan), form)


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


def _answer(mode: _Mode, form: Form) -> ResponseReturnValue:
    """Show what would change, show the form again, or save."""
    match form.get("step"):
        case "save":
            return _save(mode, form)
        case "edit":
            return _form(mode, form)
    return _preview(mode, form)


def _preview(mode: _Mode, form: Form) -> ResponseReturnValue:
    client = store().client
    try:
        draft, raised = _draft(mode, form)
    except REJECTED as error:
        return _rejected(mode, form, error)
    edited = carry_out(client, draft, actor=by_form(), dry_run=True)
    known = {schedule.task for schedule in observe.schedules(client, limit=JOBS_MAX).items}
    return render_template(
        "schedules/preview.html",
        plan=mode.plan,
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


def _save(mode: _Mode, form: Form) -> ResponseReturnValue:
    try:
        draft, raised = _draft(mode, form)
        edited = carry_out(store().client, draft, actor=by_form())
    except REJECTED as error:
        return _rejected(mode, form, error)
    flash(mode.confirmation(edited), "good")
    if edited.catch_up:
        flash(f"The run due {shortly(edited.catch_up)} starts at once.", "warn")
    warn(raised)
    return redirect(url_for("schedules.show", id=edited.id), code=303)


def _draft(mode: _Mode, form: Form) -> tuple[Draft, list[ActionWarning]]:
    """Decide what the form would change. Its preview and its saving both begin here."""
    job, wanted = _brought_back(mode, form) if "back" in form else _typed(mode, form)
    draft = mode.draft(job, wanted.definition, form)
    _require_rights_for(draft)
    discards = [ActionWarning(wanted.warning)] if wanted.warning else []
    return draft, [*discards, *warnings.of_definition(store().client, job, wanted.definition)]


def _require_operator() -> None:
    if not g.visitor.may_change:
        raise Forbidden("only operators may see a job's earlier arguments")


def _require_rights_for(draft: Draft) -> None:
    """Require the right to choose a task if the call changes. Options count, as `link` names a task."""
    before = draft.before
    after = draft.after
    if before and not (after.calls_the_same(before) and after.options == before.options):
        require_choice("change")


def _rejected(mode: _Mode, form: Form, error: JobguardError) -> ResponseReturnValue:
    match error:
        case schedules.ScheduleChanged():
            return _form(_Changing(error.now), form), 412
        case schedules.ScheduleExists():
            return _form(mode, form, wrong=WrongField("job", str(error))), 409
    return _form(mode, form, wrong=error), 422


def _revision(plan: observe.Schedule, form: Form) -> int:
    """Return the revision that the operator has seen, or the present one if the first page is a preview."""
    return seen_revision(form) or plan.revision


def _brought_back(mode: _Mode, form: Form) -> tuple[str, WantedDefinition]:
    """Return the job, and the earlier definition that `back` asks for."""
    job = mode.job(form)
    return job, mode.earlier(job, hidden_number(form, "back"))


def _typed(mode: _Mode, form: Form) -> tuple[str, WantedDefinition]:
    """Return the job, and the definition in the form's fields."""
    job = mode.job(form).strip()
    if not job:
        raise WrongField("job", "a job needs a name")
    typed = read_definition(form)
    if "edited_from" in form:
        # The masks in the form stand for the secrets of the definition that was to be brought back.
        source = mode.earlier(form.get("edited_job", job), hidden_number(form, "edited_from"))
        typed = unmasked(typed, source.definition)
    return job, WantedDefinition(typed)


def _filled_with_earlier(mode: _Mode, form: Form) -> Form:
    """Turn a form with `back` into one whose fields have that definition, so that it can be edited."""
    job, wanted = _brought_back(mode, form)
    kept = {"job": job, "reason": form.get("reason", ""), "edited_job": job, "edited_from": form["back"]}
    return MultiDict([*kept.items(), *fields_of(with_masks(wanted.definition)).items(multi=True)])


def _form(mode: _Mode, form: Form, *, wrong: JobguardError | None = None) -> str:
    """Render the form with everything that was typed."""
    theirs = mode.changed_since(seen_revision(form))
    if "back" in form:
        form = _filled_with_earlier(mode, form)
    return render_template(
        "schedules/form.html",
        plan=mode.plan,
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
