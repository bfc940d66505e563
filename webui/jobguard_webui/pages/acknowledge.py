"""The forms with which an operator acknowledges a card of the first page, or takes that back."""

from flask import Blueprint, flash, redirect, render_template, url_for
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.operate.acknowledge import acknowledge, unacknowledge
from jobguard_webui.auth import by_form
from jobguard_webui.reading import read, store

bp = Blueprint("acknowledge", __name__, url_prefix="/problems")


@bp.get("/<cause>")
def ask(cause: str) -> ResponseReturnValue:
    found = [each for each in read(observe.overview).attention if each.cause == cause]
    return render_template("alarms/acknowledge.html", concern=found[0]) if found else _over()


@bp.post("/<cause>/acknowledge")
def take_on(cause: str) -> ResponseReturnValue:
    try:
        concern = acknowledge(store().client, cause, actor=by_form())
    except observe.NotFound:
        return _over()
    return _back(f"Acknowledged: {concern.headline}. Its alarm is not repeated.", "good")


@bp.post("/<cause>/unacknowledge")
def give_back(cause: str) -> ResponseReturnValue:
    try:
        concern = unacknowledge(store().client, cause, actor=by_form())
    except observe.NotFound:
        return _over()
    return _back(f"Not acknowledged any more: {concern.headline}.", "good")


def _over() -> ResponseReturnValue:
    return _back("That problem is not on this page any more. Nothing was changed.", "warn")


def _back(text: str, tone: str) -> ResponseReturnValue:
    flash(text, tone)
    return redirect(url_for("overview.show"), code=303)
