"""`/workers` and `/refusals`: the workers that guard their tasks, and the deliveries that they rejected."""

from typing import Annotated

import msgspec
from flask import Blueprint, g

from jobguard import observe
from jobguard_webui.api.endpoint import Cursor, JobName, Limit, operation
from jobguard_webui.reading import read

bp = Blueprint("workers", __name__)
# This needs its own blueprint, because the name is part of the released operationId.
refusals = Blueprint("refusals", __name__)


@bp.get("/workers")
@operation()
def index() -> observe.Page[observe.WorkerAtWork]:
    """List the workers that guard their tasks, with the runs and locks that they hold."""
    return read(observe.workers, arguments=g.visitor.may_change)


@refusals.get("/refusals", endpoint="index")
@operation()
def rejected_deliveries(
    job: JobName | None = None,
    run: Annotated[str, msgspec.Meta(description="Only deliveries for the run with this id.")] | None = None,
    limit: Limit = 50,
    cursor: Cursor | None = None,
) -> observe.Page[observe.Refusal]:
    """List the deliveries that workers rejected, the latest first.

    Each worker remembers its latest ones until it stops.
    """
    return read(observe.refusals, job=job, run=run, limit=limit, cursor=cursor)
