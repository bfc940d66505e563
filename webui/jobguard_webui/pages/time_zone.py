"""The page on which viewers choose the time zone of all pages."""

from zoneinfo import available_timezones

from flask import Blueprint, redirect, render_template, request
from flask.typing import ResponseReturnValue

from jobguard.jobs.time_zones import zone_called
from jobguard_webui.auth import safe_target
from jobguard_webui.formats import remember_zone
from jobguard_webui.reading import sentence

bp = Blueprint("time_zone", __name__, url_prefix="/time-zone")


@bp.get("/")
def show() -> ResponseReturnValue:
    return _page(request.args.get("next", ""))


@bp.post("/")
def choose() -> ResponseReturnValue:
    name = request.form.get("zone", "").strip()
    target = request.form.get("next", "")
    try:
        zone = zone_called(name) if name else None
    except ValueError as wrong:
        return _page(target, given=name, refused=sentence(f"Nothing has changed: {wrong}")), 422
    answer = redirect(safe_target(target), code=303)
    remember_zone(answer, zone)
    return answer


def _page(target: str, *, given: str = "", refused: str = "") -> str:
    known = sorted(available_timezones())
    return render_template("time_zone.html", next=target, given=given, refused=refused, known=known)
