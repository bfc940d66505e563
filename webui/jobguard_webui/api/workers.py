"""`/workers`: the workers that guard their tasks."""

from flask import Blueprint

from jobguard import observe
from jobguard_webui.api.endpoint import operation
from jobguard_webui.reading import read

bp = Blueprint("workers", __name__)


@bp.get("/workers")
@operation()
def index() -> observe.Page[observe.WorkerAtWork]:
    """List the workers that guard their tasks, with the runs and locks that they hold."""
    return read(observe.workers)
