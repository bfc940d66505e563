"""The page Cluster, which shows the store's members, and the page Doctor, which says what is wrong."""

from flask import Blueprint, render_template
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.doctor.findings import diagnosis
from jobguard.doctor.store import check_store
from jobguard_webui.reading import store

bp = Blueprint("cluster", __name__, url_prefix="/cluster")


@bp.get("/")
def show() -> ResponseReturnValue:
    # Each member describes itself, so this needs no leader.
    return render_template("cluster/show.html", cluster=observe.cluster(store().client))


@bp.get("/doctor")
def examine() -> ResponseReturnValue:
    result = diagnosis(check_store(store().client))
    return render_template("cluster/doctor.html", diagnosis=result)
