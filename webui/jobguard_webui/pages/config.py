"""The pages of the live configuration. A form is rejected if the value has changed since it was shown."""

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import BadRequest

from jobguard import observe
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.config import records_of_change, value_with_history
from jobguard.observe.facts.config_readers import keys_status
from jobguard.observe.wording import named
from jobguard.operate.config import delete_config, put_config, roll_back_change, roll_back_value
from jobguard.operate.config_changes import TypedText, ValueChanged
from jobguard.operate.config_readers import Superseded, dismiss_reader
from jobguard_webui.auth import by_form
from jobguard_webui.hidden_fields import hidden_number
from jobguard_webui.reading import read, sentence, store

bp = Blueprint("config", __name__, url_prefix="/config")

PAGE = 100
HISTORY = 20
VALUE_MAX = 200


@bp.get("/")
def index() -> ResponseReturnValue:
    name = request.args.get("name", "").strip()
    cursor = request.args.get("cursor")
    page = read(observe.config, containing=name or None, limit=PAGE, cursor=cursor)
    return render_template("config/index.html", page=page, name=name, cursor=cursor)


@bp.get("/status")
def status() -> ResponseReturnValue:
    return _status_page()


@bp.post("/status/dismiss")
def dismiss() -> ResponseReturnValue:
    revision = hidden_number(request.form, "revision")
    try:
        report = dismiss_reader(store().client, request.args["reader"], actor=by_form(), revision=revision)
    except (Superseded, observe.NotFound) as wrong:
        return _status_page(refused=sentence(str(wrong))), 412
    flash(f"{report.host} pid {report.pid} is dismissed.", "good")
    return redirect(url_for("config.status", prefix=request.args.get("prefix") or None), code=303)


def _status_page(*, refused: str = "") -> str:
    """List the readers. If the query names a `reader`, offer to dismiss it."""
    prefix = request.args.get("prefix", "").strip()
    followers = read(observe.config_status, prefix)
    asked = request.args.get("reader")
    chosen = next(((host, reader) for host, reader in followers.readers if reader.id == asked), None)
    return render_template(
        "config/status.html", followers=followers, prefix=prefix, chosen=chosen, refused=refused
    )


# The key is in the query, because it may have any character.
@bp.get("/value")
def show() -> ResponseReturnValue:
    """Show the value of `key`, or of the `new` key that the operator has typed."""
    asked = request.args
    return _page(asked["key"] if "key" in asked else asked.get("new", "").strip())


@bp.post("/value")
def put() -> ResponseReturnValue:
    form = request.form
    # Pages put the key in the query, because browsers change the line ends in a form's fields. Programs may
    # still send it in the form.
    key = request.args.get("key", form.get("key", ""))
    text = form.get("value", "").strip()
    revision = hidden_number(form, "revision")
    try:
        put_config(
            store().client, key, TypedText(text.replace("\r\n", "\n")), actor=by_form(), revision=revision
        )
    except ValueChanged, observe.NotFound:
        return _page(key), 412
    except ConfigurationError as wrong:
        return _page(key, refused=sentence(f"Nothing was set: {wrong}")), 422
    flash(f"{key} is set.", "good")
    return redirect(url_for("config.show", key=key), code=303)


@bp.post("/value/delete")
def delete() -> ResponseReturnValue:
    key = request.args["key"]
    try:
        delete_config(store().client, key, actor=by_form(), revision=hidden_number(request.form, "revision"))
    except ValueChanged, observe.NotFound:
        return _page(key, refused="Nothing was deleted, because someone else has changed the value."), 412
    flash(f"{key} is no longer set. Programs that read it get their default.", "good")
    return redirect(url_for("config.show", key=key), code=303)


@bp.post("/value/roll-back")
def roll_back() -> ResponseReturnValue:
    """Give the value what it had `before` the change of that revision, or undo that whole change."""
    key = request.args["key"]
    to = hidden_number(request.args, "before") - 1
    revision = hidden_number(request.form, "revision")
    try:
        if "whole" in request.form:
            done = roll_back_change(store().client, to + 1, actor=by_form())
        else:
            done = roll_back_value(store().client, key, actor=by_form(), to=to, revision=revision)
    except ValueChanged, observe.NotFound:
        return _page(key, refused="Nothing was rolled back, because someone else has changed the value."), 412
    if done.undone:
        keys = [change.key for change in done.undone]
        flash(f"{named(keys)} {'are' if keys[1:] else 'is'} rolled back.", "good")
    else:
        flash(f"Nothing was changed, because {key} already has that value.", "warn")
    return redirect(url_for("config.show", key=key), code=303)


def _page(key: str, *, refused: str = "") -> str:
    entry, history = read(value_with_history, key, longest=VALUE_MAX, limit=HISTORY)
    if not (entry or key):
        raise BadRequest("a value needs a key, such as digest/sender")
    before = request.args.get("before", type=int)
    undone = next((change for change in history if change.revision == before), None)
    together = read(records_of_change, undone.revision) if undone else []
    return render_template(
        "config/show.html",
        key=key,
        entry=entry,
        history=history,
        undone=undone,
        others=named(record.target for record in together if record.target != key),
        group=key.rpartition("/")[0],
        followers=read(keys_status, key),
        refused=refused,
    )
