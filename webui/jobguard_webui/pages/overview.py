"""The first page, Now: what is wrong and what fixes it, what is running, and what is due next."""

from collections.abc import Callable
from threading import Lock

from flask import Blueprint, current_app, flash, g, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from markupsafe import Markup
from msgspec.structs import replace

from jobguard import observe
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.locks import as_shown
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.operate.acknowledge import acknowledge, close, unacknowledge
from jobguard.operate.silence import ProblemChanged
from jobguard_webui.auth import by_form
from jobguard_webui.formats import in_viewer_zone, viewer_zone
from jobguard_webui.hidden_fields import seen_digest
from jobguard_webui.reading import first_page, read, sentence, stale_because, store
from jobguard_webui.schedule_form import end_of_silence, in_words, pause_ends

bp = Blueprint("overview", __name__)

_RENDERING = Lock()


@bp.get("/")
def show() -> ResponseReturnValue:
    view = read(first_page)
    return render_template("overview.html", view=view, is_new=_is_new(view), content=_content(view))


def _is_new(view: observe.Overview) -> bool:
    """Return whether no app uses this namespace yet. Then it is no problem that no beat leads."""
    return not view.jobs and [concern.kind for concern in view.attention] == [Kind.NO_LEADER]


def _content(view: observe.Overview) -> Markup:
    def content() -> str:
        shown = replace(in_viewer_zone(view), locks=as_shown(view.locks, arguments=g.visitor.may_change))
        # The timeline is read less often than the rest, and has most of the page's elements.
        timeline = _shared(
            "timeline", view.past, lambda: render_template("overview_timeline.html", view=view)
        )
        return render_template("overview_content.html", view=shown, is_new=_is_new(view), timeline=timeline)

    # Without the lock, each request that comes during the rendering would render the page again.
    with _RENDERING:
        return _shared("first_page", view, content)


def _shared(name: str, reading: object, render: Callable[[], str]) -> Markup:
    """Render a reading once for all visitors with one time zone and the same rights."""
    about = (request.script_root, stale_because(), viewer_zone(), g.visitor.may_change)
    last, rendered = current_app.extensions.get(f"jobguard_{name}", (None, {}))
    if last is not reading:
        rendered = {}
        current_app.extensions[f"jobguard_{name}"] = (reading, rendered)
    if about not in rendered:
        rendered[about] = render()
    return Markup(rendered[about])


# --- acknowledge a card, or take that back --------------------------------------------------------


@bp.get("/problems/<cause>")
def ask(cause: str) -> ResponseReturnValue:
    return _problem_page(cause)


@bp.post("/problems/<cause>/acknowledge")
def take_on(cause: str) -> ResponseReturnValue:
    def act() -> str:
        concern = acknowledge(store().client, cause, actor=by_form(), revision=seen_digest())
        if has_trait(concern.kind, Trait.WITHDRAWN):
            return f"Closed: {concern.headline}."
        return f"Acknowledged: {concern.headline}. Its alarm is not repeated."

    return _answer(cause, act)


@bp.post("/problems/<cause>/silence")
def mute(cause: str) -> ResponseReturnValue:
    def act() -> str:
        until = end_of_silence(request.form)
        concern = acknowledge(store().client, cause, actor=by_form(), until=until, revision=seen_digest())
        return f"{concern.headline} {in_words(until)}."

    return _answer(cause, act)


@bp.post("/problems/<cause>/close")
def end(cause: str) -> ResponseReturnValue:
    def act() -> str:
        concern = close(store().client, cause, actor=by_form(), revision=seen_digest())
        return f"Closed: {concern.headline}."

    return _answer(cause, act)


@bp.post("/problems/<cause>/unacknowledge")
def give_back(cause: str) -> ResponseReturnValue:
    def act() -> str:
        concern = unacknowledge(store().client, cause, actor=by_form(), revision=seen_digest())
        return f"Not acknowledged any more: {concern.headline}."

    return _answer(cause, act)


def _answer(cause: str, act: Callable[[], str]) -> ResponseReturnValue:
    """Carry out a form of a problem's page. `act` returns what to report."""
    try:
        return _back(act(), "good")
    except observe.NotFound:
        return _over()
    except ProblemChanged:
        return _problem_page(cause, 412)
    except ConfigurationError as wrong:
        return _problem_page(cause, 422, refused=sentence(f"Nothing was changed: {wrong}"))


def _problem_page(cause: str, status: int = 200, *, refused: str = "") -> ResponseReturnValue:
    view = in_viewer_zone(read(observe.overview))
    concern = next((concern for concern in view.attention if concern.cause == cause), None)
    if concern is None:
        return _over()
    jobs = view.jobs_of(concern)
    page = render_template(
        "alarms/acknowledge.html", concern=concern, jobs=jobs, refused=refused, **pause_ends()
    )
    return page, status


def _over() -> ResponseReturnValue:
    return _back("That problem is not on this page any more. Nothing was changed.", "warn")


def _back(text: str, tone: str) -> ResponseReturnValue:
    flash(text, tone)
    return redirect(url_for("overview.show"), code=303)
