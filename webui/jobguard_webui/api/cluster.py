"""`/status`, `/cluster`, `/leaders` and `/doctor`: whether all is well, and what to do if it is not."""

from flask import Blueprint

from jobguard import observe
from jobguard.doctor.findings import Diagnosis, diagnosis
from jobguard.doctor.store import check_store
from jobguard_webui.api.endpoint import operation
from jobguard_webui.reading import first_page, read, store

bp = Blueprint("cluster", __name__)


@bp.get("/status")
@operation()
def status() -> observe.Status:
    """Get the overall health, and what needs attention, with the reason and what to do.

    This is the verdict of the first page and of `jobguard status`.
    """
    return observe.status_of(read(first_page))


@bp.get("/cluster")
@operation()
def cluster() -> observe.Cluster:
    """Show the store's health and its members."""
    return observe.cluster(store().client)


@bp.get("/leaders")
@operation()
def leaders() -> observe.Page[observe.Leader]:
    """List the leader of each election, and its standby candidates."""
    return read(observe.leaders)


@bp.get("/doctor")
@operation()
def doctor() -> Diagnosis:
    """Find what is wrong with the store, clocks, beats and run-time schedules, or soon will be.

    The checks run on the host of this server. Only `celery -A proj jobguard doctor` also checks the settings,
    tasks and workers of an app.
    """
    return diagnosis(check_store(store().client))
