"""The page of the workers and beats: which are connected, what they do, and which runs wait for one."""

from flask import Blueprint, g, render_template
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.observe.facts.locks import leading_beat
from jobguard.observe.problems import Trait, has_trait
from jobguard_webui.reading import first_page, late_runs, read

bp = Blueprint("workers", __name__, url_prefix="/workers")


@bp.get("/")
def index() -> ResponseReturnValue:
    # List only the runs that wait for a worker. Others wait for their turn, or for a time that their job
    # sets.
    waiting = [late for late in read(late_runs).items if late.state == "not started"]
    beat = leading_beat(read(observe.leaders).items)
    stuck = [
        concern
        for concern in read(first_page).attention
        if concern.route and (concern.route.problem or not has_trait(concern.kind, Trait.VERDICT))
    ]
    return render_template(
        "workers/index.html",
        page=read(observe.workers, arguments=g.visitor.may_change),
        waiting=waiting,
        stuck=stuck,
        beat=beat,
    )
