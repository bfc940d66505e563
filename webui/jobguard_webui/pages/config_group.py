"""The page on which the values of a group, such as `db`, are edited together.

The form carries each text as it was shown, so only the edited ones are written. If it is refused, it comes
back with those texts, and with the current values in the other fields.
"""

from dataclasses import dataclass
from hashlib import sha256

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import BadRequest

from jobguard import observe
from jobguard.errors import ConfigurationError
from jobguard.live_config.storage import VALUES_MAX
from jobguard.observe.facts.config import ConfigGroup, config_group
from jobguard.observe.ids import opaque, transparent
from jobguard.observe.wording import named
from jobguard.operate.config_changes import TypedText, ValueChanged, WantedChange, change_config
from jobguard_webui.auth import by_form
from jobguard_webui.formats import unless_secret
from jobguard_webui.hidden_fields import seen_digest
from jobguard_webui.reading import read, sentence, store

bp = Blueprint("config_group", __name__, url_prefix="/config/group")


@dataclass(frozen=True, slots=True)
class Field:
    """One key of the form. `shown` is its current text, which is empty if it is not set."""

    key: str
    id: str
    shown: str
    typed: str | None


@bp.get("")
def show() -> ResponseReturnValue:
    return _page(read(config_group, _prefix(), limit=VALUES_MAX))


@bp.post("")
def change() -> ResponseReturnValue:
    group = config_group(store().client, _prefix(), limit=VALUES_MAX)
    if seen_digest() != _digest(group):
        return _page(group), 412
    edited = _edited()
    if emptied := [key for key, text in edited.items() if not text]:
        why = f"Nothing was set, because {named(emptied)} has no value. To delete a key, open its own page."
        return _page(group, refused=why), 422
    wanted = WantedChange(
        {key: TypedText(text) for key, text in edited.items()},
        seen=dict.fromkeys(edited, 0) | {entry.key: entry.revision for entry in group.entries},
        is_declared=True,
    )
    try:
        done = change_config(store().client, wanted, actor=by_form())
    except ValueChanged, observe.NotFound:
        return _page(config_group(store().client, group.prefix, limit=VALUES_MAX)), 412
    except ConfigurationError as wrong:
        return _page(group, refused=sentence(f"Nothing was set: {wrong}")), 422
    if done.edits:
        flash(f"Set in one change: {named(edit.key for edit in done.edits)}.", "good")
    else:
        flash("Nothing was changed, because no value differs.", "warn")
    return redirect(url_for("config_group.show", prefix=group.prefix), code=303)


def _prefix() -> str:
    if not (prefix := request.args.get("prefix", "")):
        raise BadRequest("a group needs a prefix, such as db")
    return prefix


def _digest(group: ConfigGroup) -> str:
    return sha256(repr([(entry.key, entry.revision) for entry in group.entries]).encode()).hexdigest()[:16]


def _edited() -> dict[str, str]:
    """Return the texts that differ from what the form has shown, by their keys."""

    def text(name: str) -> str:
        return request.form.get(name, "").strip().replace("\r\n", "\n")

    ids = [name.removeprefix("value-") for name in request.form if name.startswith("value-")]
    try:
        return {
            transparent(id): text(f"value-{id}") for id in ids if text(f"value-{id}") != text(f"shown-{id}")
        }
    except ValueError:
        raise BadRequest("the form has a field that names no key") from None


def _page(group: ConfigGroup, *, refused: str = "") -> str:
    edited = _edited()
    shown = dict.fromkeys((*group.unset, *edited), "") | {
        entry.key: unless_secret(entry) for entry in group.entries
    }
    return render_template(
        "config/group.html",
        prefix=group.prefix,
        is_whole=group.is_whole,
        fields=[Field(key, opaque(key), shown[key], edited.get(key)) for key in sorted(shown)],
        revision=_digest(group),
        followers=read(observe.config_status, group.prefix),
        refused=refused,
    )
