"""`/config`: the live configuration."""

from typing import Annotated, Any

import msgspec
from flask import Blueprint, g
from werkzeug.routing import PathConverter

from jobguard import observe
from jobguard.operate.config import ValueChanged, put_config
from jobguard_webui.api.endpoint import IfMatch, operation
from jobguard_webui.auth import by_api
from jobguard_webui.reading import read, store

bp = Blueprint("config", __name__, url_prefix="/config")


class KeyConverter(PathConverter):
    """Accept any text as a key. Werkzeug's own converter redirects `/a` to `a`, and finds no newline."""

    regex = r"[\s\S]+"
    # A key may contain slashes.
    part_isolating = False


bp.record(lambda state: state.app.url_map.converters.update(key=KeyConverter))

Key = Annotated[str, msgspec.Meta(description="A name, which may have slashes.")]


class NewValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The new value, which may be any JSON value, and the reason for the change."""

    value: Any
    reason: str = ""


@bp.get("")
@operation()
def index() -> observe.Page[observe.ConfigEntry]:
    """List all values of the live configuration. A viewer gets them with their secrets `masked`."""
    page = read(observe.config)
    return msgspec.structs.replace(page, items=list(map(_for_caller, page.items)))


@bp.get("/<key:key>")
@operation(etag=True)
def show(key: Key) -> observe.ConfigEntry:
    """Get one value of the live configuration. A viewer gets it with its secrets `masked`."""
    return _for_caller(read(observe.config_value, key))


def _for_caller(entry: observe.ConfigEntry) -> observe.ConfigEntry:
    return entry if g.visitor.may_change else entry.without_secrets()


@bp.put("/<key:key>")
@operation(etag=True, raises=(ValueChanged,))
def put(
    key: Key, revision: Annotated[int, IfMatch("value", or_new=True)], new: NewValue
) -> observe.ConfigEntry:
    """Set a value of the live configuration. Every host sees it at once.

    `If-Match` names the revision of the value that you saw. To create one, send `If-None-Match: *` instead.
    """
    put_config(store().client, key, new.value, actor=by_api(new.reason), revision=revision)
    return observe.config_value(store().client, key)
