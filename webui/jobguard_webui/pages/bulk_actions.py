"""The pages that pause, resume or start many jobs at once, for example for maintenance."""

from collections.abc import Callable, Iterable, Mapping

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import BadRequest

from jobguard import observe, schedules
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.skipped_runs import skipped_lately
from jobguard.operate import actions
from jobguard.operate.audited import KeyReused
from jobguard.operate.warnings import ActionWarning
from jobguard_webui.auth import by_form, own_key
from jobguard_webui.hidden_fields import seen_revision
from jobguard_webui.notices import warn
from jobguard_webui.reading import read, sentence, store
from jobguard_webui.schedule_form import end_of_pause, in_words, pause_ends

bp = Blueprint("maintenance", __name__, url_prefix="/maintenance")

AT_ONCE = 200


@bp.get("/")
def show() -> ResponseReturnValue:
    return _page()


@bp.post("/ticked")
def ask() -> ResponseReturnValue:
    """Say what happens to the jobs that were selected in the list of jobs. This changes nothing yet."""
    act = request.form.get("act")
    if act not in ("pause", "resume", "start"):
        raise BadRequest("the form does not say what to do with the jobs")
    page = read(observe.jobs, among={observe.job_of(id) for id in request.form.getlist("job")})
    return render_template("ticked.html", page=page, act=act, given={}, **pause_ends())


@bp.post("/start")
def start() -> ResponseReturnValue:
    who = by_form()
    form = request.form.get("form")

    def trigger(job: str) -> Iterable[ActionWarning]:
        # With a key for each job, a form that is sent again starts only what it has not started before.
        return actions.trigger(store().client, job, actor=who, key=own_key(form and f"{form} {job}")).warnings

    if done := _each(trigger):
        flash(f"{_jobs(done)} started by hand.", "good")
    return redirect(url_for("runs.index"), code=303)


@bp.post("/pause")
def pause() -> ResponseReturnValue:
    form = request.form
    who = by_form()
    seen = seen_revision(request.form)

    def pause_one(job: str) -> Iterable[ActionWarning]:
        return actions.pause(
            store().client, job, actor=who, until=until, revision=seen, keeps_resume=True
        ).warnings

    try:
        if "job" not in form:
            raise ConfigurationError("no job is selected")
        until = end_of_pause(form)
        done = _each(pause_one)
    except ConfigurationError as wrong:
        return _page(form, refused=sentence(f"Nothing was paused: {wrong}")), 422
    if done:
        flash(f"{_jobs(done)} paused {in_words(until)}.", "good")
    return redirect(url_for("maintenance.show", name=request.args.get("name")), code=303)


@bp.post("/resume")
def resume() -> ResponseReturnValue:
    who = by_form()
    seen = seen_revision(request.form)

    def resume_one(job: str) -> Iterable[ActionWarning]:
        return actions.resume(store().client, job, actor=who, revision=seen).warnings

    if done := _each(resume_one):
        flash(f"{_jobs(done)} resumed.", "good")
    return redirect(url_for("maintenance.show"), code=303)


def _each(act: Callable[[str], Iterable[ActionWarning]]) -> int:
    """Call `act` for each job that was selected, and return how many it has changed.

    Show the warnings that it returns. Say how many jobs were left alone, because they were removed or
    paused after the page was read.
    """
    done = gone = newer = 0
    raised = []
    for id in request.form.getlist("job"):
        try:
            job = observe.job_of(id)
            raised += [ActionWarning(f"{job}: {warning.text}") for warning in act(job)]
            done += 1
        except observe.NotFound:
            gone += 1
        except schedules.PauseChanged:
            newer += 1
        # The form was sent before with another reason, and this job was started then.
        except KeyReused:
            done += 1
    warn(raised)
    if gone:
        flash(f"{_jobs(gone)} no longer there.", "warn")
    if newer:
        keep = "One job keeps" if newer == 1 else f"{newer} jobs keep"
        flash(f"{keep} a newer pause or resume, which this page had not shown.", "warn")
    return done


def _jobs(count: int) -> str:
    return "One job is" if count == 1 else f"{count} jobs are"


def _page(given: Mapping[str, str] | None = None, *, refused: str = "") -> str:
    name = request.args.get("name", "").strip()
    planned = read(observe.schedules, containing=name or None, paused=False, limit=AT_ONCE)
    paused = read(observe.schedules, paused=True, limit=AT_ONCE)
    together: dict[tuple[object, ...], list[observe.Schedule]] = {}
    for schedule in paused.items:
        together.setdefault((schedule.paused_by, schedule.paused_why, schedule.paused_until), []).append(
            schedule
        )
    return render_template(
        "maintenance.html",
        name=name,
        planned=planned,
        paused=paused,
        pauses=together.values(),
        skipped=read(skipped_lately),
        ticked=request.form.getlist("job"),
        given=given or {},
        refused=refused,
        **pause_ends(),
    )
