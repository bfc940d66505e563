"""The pages of the locks: who holds and who waits, and the forms that release a lock or stop a run."""

import shlex
from collections.abc import Mapping

from flask import Blueprint, flash, g, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.inputs.harmful_text import without_controls
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.operate import release_holders
from jobguard.runs.keys import stamp
from jobguard.runs.records.alarm import NOTIFY, WEBHOOK
from jobguard_webui.auth import by_form
from jobguard_webui.hidden_fields import hidden_number
from jobguard_webui.reading import first_page, read, stale_because, store

bp = Blueprint("locks", __name__, url_prefix="/locks")

IDLE = ("gone", "waiting")
"""In these states no process works under the lock, so the operator need not type its name to confirm."""


@bp.get("/")
def index() -> ResponseReturnValue:
    name = request.args.get("name", "").strip()
    cursor = request.args.get("cursor")
    page = read(observe.locks, containing=name or None, cursor=cursor, arguments=g.visitor.may_change)
    elections = [
        leader
        for leader in read(observe.leaders).items
        if leader.election not in ("beat", NOTIFY, WEBHOOK) and name.casefold() in leader.election.casefold()
    ]
    waiting = {run.id: run for run in read(first_page).open_runs if run.verdict != "running"}
    return render_template(
        "locks/index.html",
        page=page,
        waiting=waiting,
        backlogs=read(observe.waiting_calls, containing=name, arguments=g.visitor.may_change),
        elections=elections,
        hanging=_hanging(),
        filter=name,
        cursor=cursor,
    )


@bp.get("/<id>")
def show(id: str) -> ResponseReturnValue:
    return _page(read(observe.lock, id), {"then": request.args.get("then", "")})


@bp.post("/<id>")
def release(id: str) -> ResponseReturnValue:
    form = request.form
    lock = read(observe.lock, id)
    revision = hidden_number(form, "revision")
    if lock.revision != revision:
        return _page(lock, form), 412
    # A lapse does not change the revision, but it changes what a stop does.
    if lock.lapsed and "lapsed" not in form:
        why = "its worker has stopped answering since you opened this page. Look again before you continue"
        return _page(lock, form, refused=f"Nothing was stopped, because {why}."), 412
    # Nor does a stop that starts the run again. A second one would use up that rerun.
    if "claimed" in form and not lock.lease_id:
        why = "this attempt has ended since you opened this page. Look again before you continue"
        return _page(lock, form, refused=f"Nothing was stopped, because {why}."), 412
    if wrong := _objection(lock, form):
        return _page(lock, form, refused=wrong), 422
    try:
        release_holders.release(
            store().client,
            id,
            revision=revision,
            actor=by_form(),
            then=release_holders.Then(form["then"] if lock.kind == "run" else "end"),
        )
    except release_holders.HolderChanged as changed:
        return _page(changed.now, form), 412
    if lock.run_id:
        outcome = "starts again" if form["then"] == "rerun" else "has ended"
        flash(f"The run {outcome}. {release_holders.effect_on_process(lock)}", "good")
        return redirect(url_for("runs.show", id=lock.run_id), code=303)
    flash(f"{lock.name} was released. {lock.where} no longer holds it.", "good")
    return redirect(url_for("locks.index"), code=303)


def _objection(lock: observe.Lock, form: Mapping[str, str]) -> str:
    nothing, noun = ("Nothing was stopped", "job") if lock.kind == "run" else ("Nothing was released", "lock")
    if stale_because():
        return f"{nothing}: the store has no leader, so this page may be out of date."
    if not form.get("reason", "").strip():
        return f"{nothing}: a reason is needed."
    if lock.kind == "run" and form.get("then") not in ("end", "rerun"):
        return f"{nothing}: choose whether the run ends or runs again."
    # A page shows line breaks and tabs as blanks, and the form's field cannot take them.
    typed, shown = (
        "".join(without_controls(text).split()) for text in (form.get("confirmation", ""), lock.name)
    )
    if lock.liveness not in IDLE and typed != shown:
        return f"{nothing}: the name typed to confirm is not the {noun}'s name."
    return ""


def _page(lock: observe.Lock, given: Mapping[str, str], *, refused: str = "") -> str:
    return render_template(
        "runs/stop.html" if lock.kind == "run" else "locks/show.html",
        lock=lock,
        hanging=_hanging().get(lock.run_id) if lock.run_id else None,
        command=_command(lock, given.get("then", "")),
        effect=release_holders.effect_on_process(lock),
        successor=release_holders.effect_on_successor(lock),
        given=given,
        refused=refused,
        idle=lock.liveness in IDLE,
    )


def _command(lock: observe.Lock, then: str) -> str:
    """Return the command that does the same as the form."""
    if lock.nominal_time is None:
        return f'jobguard locks release --token {lock.fencing_token} --reason "…" --lock-id {lock.id}'
    run = f"{shlex.quote(lock.name)} {stamp(lock.nominal_time)}"
    rerun = " --then rerun" * (then == "rerun")
    return f'jobguard runs stop {run}{rerun} --reason "…"'


def _hanging() -> dict[str, JobHealth]:
    """Return the jobs that hang, by the id of the run."""
    return {job.run_id: job for job in read(first_page).troubled.values() if job.state == "hanging"}
