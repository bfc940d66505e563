"""The page Audit: who changed what, when and why."""

from itertools import groupby

from flask import Blueprint, render_template, request
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.observe.facts.schedules import existing_jobs
from jobguard_webui.reading import read

bp = Blueprint("audit", __name__, url_prefix="/audit")

# The old and the new value share this room in a row.
VALUES_MAX = 190
_JOB = "schedule "


@bp.get("/")
def index() -> ResponseReturnValue:
    about = request.args.get("about", "").strip()
    by = request.args.get("by", "").strip()
    cursor = request.args.get("cursor")
    page = read(observe.audit, about=about or None, by=by or None, longest=VALUES_MAX, cursor=cursor)
    rows = [list(together) for _, together in groupby(page.items, _row)]
    jobs = {entry.target.removeprefix(_JOB) for entry in page.items if entry.target.startswith(_JOB)}
    existing = read(existing_jobs, jobs)
    return render_template(
        "audit/index.html", page=page, rows=rows, existing=existing, about=about, by=by, cursor=cursor
    )


def _row(entry: observe.Entry) -> object:
    """Return what is equal for entries that share a row, as the jobs of one deploy do."""
    if entry.action in ("install", "withdraw"):
        return entry.action, entry.by, entry.reason, entry.at.replace(second=0, microsecond=0)
    return entry.revision if entry.action == "config" else entry
