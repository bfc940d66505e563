"""The page on which people sign in with the server's token, and the button to sign out."""

from flask import Blueprint, current_app, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable
from jobguard_webui import auth
from jobguard_webui.auth import safe_target
from jobguard_webui.errors import STORE_IS_DOWN

bp = Blueprint("session", __name__)

ONLY_HERE = (
    "You are signed out in this browser. But the store could not be written, so any copy of this session's "
    "cookie remains valid."
)


@bp.get("/sign-in")
def sign_in() -> ResponseReturnValue:
    return render_template("session/sign_in.html", next=request.args.get("next", ""), name="")


@bp.post("/sign-in")
def open_session() -> ResponseReturnValue:
    form = request.form
    try:
        if not auth.sign_in(form.get("token", ""), form.get("name", "")):
            return _refuse("This token is not valid here."), 403
    except Unavailable, OutcomeUnknown:
        return _refuse(f"{STORE_IS_DOWN} Personal tokens cannot be checked until it is back."), 503
    return redirect(safe_target(form.get("next")), code=303)


def _refuse(why: str) -> str:
    form = request.form
    return render_template(
        "session/sign_in.html", next=form.get("next", ""), name=form.get("name", ""), refused=why
    )


@bp.get("/sign-out")
def ask() -> ResponseReturnValue:
    return render_template("session/sign_out.html")


@bp.post("/sign-out")
def close() -> ResponseReturnValue:
    try:
        auth.sign_out()
    except JobguardError as error:
        current_app.logger.warning("a session was ended only in its browser: %s", error)
        flash(ONLY_HERE, "warn")
    return redirect(url_for("session.sign_in"), code=303)
