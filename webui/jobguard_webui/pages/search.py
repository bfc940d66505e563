"""The page that finds things by their names, and runs also by their task ids and errors."""

from collections.abc import Callable, Iterable

from flask import Blueprint, g, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from jobguard import observe
from jobguard.observe.facts.locks import as_shown
from jobguard.observe.facts.runs import runs_with_error, runs_with_failed_subtask
from jobguard.observe.views.jobs import jobs_with_task, run_with_task_id
from jobguard_webui.reading import first_page, read

bp = Blueprint("search", __name__, url_prefix="/search")

SHOWN = 20


@bp.get("/")
def show() -> ResponseReturnValue:
    text = request.args.get("q", "").strip()
    if not text:
        return render_template("search.html", text="", found={})
    if run_id := read(run_with_task_id, text.rpartition("[")[2].removesuffix("]")):
        return redirect(url_for("runs.show", id=run_id))
    view = read(first_page)
    tasks = read(jobs_with_task, text)
    jobs = _matches(text, view.health, lambda job: (job.job, job.error, tasks.get(job.job, "")))
    runs = _matches(text, view.open_runs, lambda run: (run.job, run.worker, run.host))
    locks = _matches(
        text,
        (lock for lock in as_shown(view.held, arguments=g.visitor.may_change) if lock.kind == "lock"),
        lambda lock: (lock.name, lock.worker, lock.host),
    )
    elections = _matches(text, view.leaders, lambda leader: (leader.election,))
    keys = read(observe.config, containing=text).items
    ended = read(runs_with_error, text, limit=SHOWN, cursor=request.args.get("cursor"))
    by_subtasks = [] if "cursor" in request.args else read(runs_with_failed_subtask, text, limit=SHOWN)
    failed = list({run.id: run for run in (*by_subtasks, *ended.items)}.values())
    is_one_job = len(jobs) == 1 and all(run.job == jobs[0].job for run in failed)
    if is_one_job and not (runs or locks or elections or keys or "cursor" in request.args):
        return redirect(url_for("schedules.show", id=observe.job_id(jobs[0].job)))
    results = {
        "jobs": jobs,
        "runs": runs,
        "locks": locks,
        "elections": elections,
        "keys": keys,
        "ended": failed,
    }
    return render_template(
        "search.html",
        text=text,
        found=results,
        tasks=tasks,
        troubled=view.troubled,
        shown=SHOWN,
        older=ended.next_cursor,
    )


def _matches[T](text: str, items: Iterable[T], texts: Callable[[T], tuple[str, ...]]) -> list[T]:
    """Return the items with `text` in one of their texts: first those whose name is it or begins with it."""
    wanted = text.casefold()
    ranked = []
    for item in items:
        name, *more = (item_text.casefold() for item_text in texts(item))
        if wanted in name or any(wanted in other for other in more):
            ranked.append(((name != wanted, not name.startswith(wanted), wanted not in name, name), item))
    return [item for _, item in sorted(ranked, key=lambda row: row[0])]
