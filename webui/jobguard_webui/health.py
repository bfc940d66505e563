"""Answer probes: whether this process lives, and whether it can serve.

Everyone may ask, so the answers say nothing else. Liveness does not depend on the store, because restarting
this process would not fix the store.
"""

from flask import Blueprint
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.errors import JobguardError
from jobguard_webui.reading import store

bp = Blueprint("health", __name__)
PLAIN = {"Content-Type": "text/plain; charset=utf-8"}


@bp.get("/livez")
def livez() -> ResponseReturnValue:
    """Check that this process is alive."""
    return "ok\n", PLAIN


@bp.get("/readyz")
def readyz() -> ResponseReturnValue:
    """Check that the store has a leader that confirms a read."""
    try:
        observe.confirm(store().client)
    except JobguardError:
        return "the store has no leader or does not answer\n", 503, PLAIN
    return "ok\n", PLAIN
