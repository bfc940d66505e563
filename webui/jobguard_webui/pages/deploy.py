"""The page that rolls the schedule back to an older version of the code."""

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from jobguard import observe, schedules
from jobguard.operate.schedules import DeployChanged
from jobguard_webui.auth import by_form
from jobguard_webui.hidden_fields import hidden_number, seen_revision
from jobguard_webui.reading import read, store

bp = Blueprint("deploy", __name__, url_prefix="/deploy")

VERSION_DIGITS = 15


@bp.get("/")
def show() -> ResponseReturnValue:
    return _page(request.args.get("version", "").strip())


@bp.post("/")
def roll_back() -> ResponseReturnValue:
    form = request.form
    version = hidden_number(request.form, "version")
    try:
        done = schedules.install(
            store().client, version, actor=by_form(), force=True, revision=seen_revision(form)
        )
    except DeployChanged as changed:
        return _page(str(version), refused=f"Nothing was rolled back, because {changed}."), 412
    if done:
        flash(f"The schedule of version {version} becomes active once one of its beats leads.", "good")
    else:
        flash(f"Nothing had to be changed for version {version}.", "warn")
    return redirect(url_for("deploy.show"), code=303)


def _page(asked: str, *, refused: str = "") -> str:
    now = read(observe.find_deploy)
    newest = max(now.version, now.rolled_back_from or 0) if now else 0
    wrong = _objection(asked, now, newest) if now and asked else ""
    return render_template(
        "deploy.html",
        now=now,
        newest=newest,
        others=[
            installed
            for installed in read(observe.installed_versions)
            if now and installed.version != now.version
        ],
        typed={"version": asked},
        given=request.form,
        wanted=int(asked) if now and asked and not wrong else None,
        wrong=wrong,
        wrong_field="version" if wrong else "",
        refused=refused,
    )


def _objection(asked: str, now: observe.Deploy, newest: int) -> str:
    if not asked.isdecimal() or len(asked) > VERSION_DIGITS:
        return "a whole number is needed"
    if int(asked) == now.version:
        return f"version {now.version} is already active"
    return f"version {asked} becomes active by itself, because it is new" if int(asked) > newest else ""
