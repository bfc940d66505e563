"""The page that runs a job for a past window. It first counts the runs, and can cancel them later."""

from datetime import datetime, timedelta

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import BadRequest

from jobguard import observe, schedules
from jobguard.errors import ConfigurationError
from jobguard.jobs.time_zones import zone_name
from jobguard.operate import actions
from jobguard.runs.keys import moment
from jobguard_webui.auth import by_form
from jobguard_webui.formats import field, local_stamps, viewer_zone
from jobguard_webui.hidden_fields import SENT_BEFORE, hidden_number, is_sent_first, seen_digest
from jobguard_webui.notices import warn
from jobguard_webui.reading import read, store
from jobguard_webui.schedule_form import WrongField, read_moment, read_zone

bp = Blueprint("backfill", __name__, url_prefix="/schedules")

Form = MultiDict[str, str]

# The store's time is known only this well, and a window that ends in the future is refused.
_CLOCK_ACCURACY = timedelta(seconds=0.5)


@bp.get("/<id>/backfill")
def preview(id: str) -> ResponseReturnValue:
    """Count the runs of a window, which at first is the last day, or the last hour if a day has too many."""
    return _page(id, request.args or _first_window(observe.job_of(id)))


@bp.post("/<id>/backfill")
def start(id: str) -> ResponseReturnValue:
    form = request.form
    job = observe.job_of(id)
    count = hidden_number(request.form, "count")
    try:
        window = _window(form)
        if not is_sent_first():
            return _page(id, form, refused=SENT_BEFORE)
        outcome = actions.backfill(
            store().client, job, *window, count=count, identity=seen_digest(), actor=by_form()
        )
    except (schedules.NotConfirmed, ConfigurationError) as error:
        return _page(id, form, refused=str(error))
    flash(f"{_runs(len(outcome.result))} of {job} will start.", "good")
    warn(outcome.warnings)
    return redirect(url_for("schedules.show", id=id), code=303)


@bp.post("/<id>/backfill/cancel")
def cancel(id: str) -> ResponseReturnValue:
    job = observe.job_of(id)
    try:
        started = moment(request.form.get("started", ""))
    except ValueError:
        raise BadRequest("the form does not say which backfill to cancel") from None
    try:
        outcome = actions.cancel_backfill(store().client, job, started, actor=by_form())
    except (observe.NotFound, ConfigurationError) as error:
        flash(f"Nothing was cancelled: {local_stamps(str(error))}.", "warn")
    else:
        flash(f"The backfill is cancelled. {_runs(outcome.result)} of {job} will not start.", "good")
        warn(outcome.warnings)
    return redirect(url_for("schedules.show", id=id), code=303)


def _window(form: Form) -> tuple[datetime, datetime]:
    zone = read_zone(form)
    return read_moment(form, "start", zone), read_moment(form, "end", zone)


def _first_window(job: str) -> Form:
    day = _last(timedelta(days=1))
    try:
        schedules.preview_backfill(store().client, job, *_window(day))
    except ConfigurationError:
        return _last(timedelta(hours=1))
    return day


def _last(span: timedelta) -> Form:
    """Return the window that ends at this second, so that it includes a run of the current minute."""
    now = store().client.store_time() - _CLOCK_ACCURACY
    start = field(now - span)
    end = field(now)
    return MultiDict({"start": start, "end": end, "zone": zone_name(viewer_zone())})


def _page(id: str, form: Form, *, refused: str = "") -> ResponseReturnValue:
    plan = read(observe.schedule, observe.job_of(id))
    window = None
    wrong = None
    try:
        window = schedules.preview_backfill(store().client, plan.job, *_window(form))
    except ConfigurationError as error:
        wrong = error
    page = render_template(
        "schedules/backfill.html",
        plan=plan,
        typed=form,
        window=window,
        zone=viewer_zone() if wrong else read_zone(form),
        wrong=wrong,
        wrong_field=wrong.field if isinstance(wrong, WrongField) else "end" if wrong else "",
        refused=refused,
    )
    return page, 409 if refused else 422 if wrong else 200


def _runs(count: int) -> str:
    return "One run" if count == 1 else f"{count} runs"
