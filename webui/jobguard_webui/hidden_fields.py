"""Read the hidden fields of a form: numbers such as the revision that its page has shown, and its key.

Invariant: a form acts on the state that its user saw, or not at all. So a form carries the revision of what
it overwrites, and the action refuses another one. The macro `seen` writes that field. If a refused form comes
back with a newer revision, for whatever reason it was refused, the macro also shows what has changed. Forms
have autocomplete="off", or the Back button would put old text into a form with a new revision.

Each page gives its form a key of its own. So it is carried out once, although a double click or the browser's
history may send it again. A form without a key, as programs send it, is always carried out.
"""

import secrets
from collections.abc import Mapping

from flask import request
from werkzeug.exceptions import BadRequest

from jobguard.operate.audited import IdempotentRequest
from jobguard_webui.auth import own_key
from jobguard_webui.reading import store

# A number with this many digits fits into 64 bits.
DIGITS_MAX = 18
SENT_BEFORE = (
    "Nothing was started this time, because this form has been sent before. See which runs it has started."
)


def hidden_number(form: Mapping[str, str], name: str) -> int:
    text = form.get(name, "")
    if not text.isdecimal() or len(text) > DIGITS_MAX:
        raise BadRequest(f"the form has no {name}")
    return int(text)


def seen_revision(form: Mapping[str, str]) -> int | None:
    """Return the revision that the page showed, or None if the form has none."""
    return hidden_number(form, "revision") if form.get("revision") else None


def seen_digest() -> str | None:
    """Return the revision that the page showed, for a state whose revision is a digest."""
    return request.form.get("revision") or None


def sent_to(endpoint: str) -> Mapping[str, str]:
    """Return what was typed into the form for `endpoint`, if this page is the answer to that form."""
    return request.form if request.endpoint == endpoint else {}


def form_key() -> str:
    return secrets.token_hex(8)


def is_sent_first() -> bool:
    """Note that this form has been sent, and return whether that is the first time."""
    return IdempotentRequest(store().client, own_key(request.form.get("form")), request.path).is_first()
