"""`/refusals`: the deliveries that workers rejected."""

from typing import Annotated

import msgspec
from flask import Blueprint

from jobguard import observe
from jobguard_webui.api.endpoint import Cursor, JobName, Limit, operation
from jobguard_webui.reading import read

bp = Blueprint("refusals", __name__, url_prefix="/refusals")


@bp.get("")
@operation()
def index(
    job: JobName | None = None,
    run: Annotated[str, msgspec.Meta(description="Only deliveries for the run with this id.")] | None = None,
    limit: Limit = 50,
    cursor: Cursor | None = None,
) -> observe.Page[observe.Refusal]:
    """List the deliveries that workers rejected, the latest first.

    Each worker remembers its latest ones until it stops.
    """
    return read(observe.refusals, job=job, run=run, limit=limit, cursor=cursor)
