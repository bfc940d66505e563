"""`/audit`: the audit log."""

from typing import Annotated

import msgspec
from flask import Blueprint

from jobguard import observe
from jobguard_webui.api.endpoint import Cursor, Limit, operation
from jobguard_webui.reading import read

bp = Blueprint("audit", __name__)


@bp.get("/audit")
@operation()
def index(
    about: Annotated[str, msgspec.Meta(description="Only changes of something with this in its name.")]
    | None = None,
    by: Annotated[
        str, msgspec.Meta(description="Only changes by people or programs with this in their name.")
    ]
    | None = None,
    limit: Limit = 50,
    cursor: Cursor | None = None,
) -> observe.Page[observe.Entry]:
    """List what operators and deploys changed, when and why, the latest first."""
    return read(observe.audit, about=about, by=by, limit=limit, cursor=cursor)
