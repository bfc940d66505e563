"""The page that repeats runs that went wrong for one reason. It first shows what will run."""

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from msgspec.structs import replace

from jobguard import observe
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.wording import checks_after_loss
from jobguard.operate import warnings
from jobguard.operate.manual_runs import AT_ONCE, CannotResume, end_of_chain, resumable, run_again
from jobguard.runs.records.run import Verdict
from jobguard_webui.auth import by_form
from jobguard_webui.notices import warn
from jobguard_webui.reading import first_page, read, store

bp = Blueprint("again", __name__, url_prefix="/again")


@bp.get("/")
def preview() -> ResponseReturnValue:
    """Show one run that has ended, or all jobs that have the same problem as one job."""
    if id := request.args.get("run"):
        return _preview_one(read(observe.run, id))
    job = observe.job_of(request.args.get("job", ""))
    view = read(first_page)
    concern = view.problem_of(job)
    jobs = view.jobs_of(concern) if concern else []
    # A job without an error has a run that has not ended yet.
    ended = [job for job in jobs if job.error]
    return _page(job, concern, ended[:AT_ONCE], left=len(ended[AT_ONCE:]))


def _page(job: str, concern: object, jobs: list[JobHealth], left: int = 0) -> str:
    jobs = [replace(job, run_id=read(end_of_chain, job.run_id)) if job.run_id else job for job in jobs]
    resumes = read(resumable, [job.run_id for job in jobs])
    return render_template(
        "again.html", job=job, concern=concern, jobs=jobs, left=left, resumes=resumes, checks=_checks(jobs)
    )


def _checks(jobs: list[JobHealth]) -> str:
    """Say what to check first, if any of the runs was lost itself, and not by its subtasks."""
    hosts = {job.host for job in jobs if job.state == Verdict.LOST and not job.subtasks}
    if not hosts:
        return ""
    return checks_after_loss(hosts.pop() if len(hosts) == 1 else "")


def _preview_one(run: observe.Run) -> str:
    ended = JobHealth(
        job=run.job,
        state=Verdict.LOST.value if run.abandoned else run.shown_as,
        host=run.host,
        subtasks=run.subtasks_at_end,
        run_id=run.id,
        nominal_time=run.nominal_time,
        error=run.error or run.reason,
        repeat_warning=run.subtasks.repeat_warning if run.subtasks else "",
    )
    return _page(run.job, ended, [ended] if run.ended or run.abandoned else [])


@bp.post("/")
def start() -> ResponseReturnValue:
    asked = request.form.getlist("run")
    started = []
    changed = []
    start_over = request.form.get("start_over") == "1"
    for run in asked:
        try:
            if repeat := run_again(store().client, run, actor=by_form(), start_over=start_over):
                started.append(repeat)
        except observe.NotFound:
            # The job was removed meanwhile.
            pass
        except CannotResume as error:
            changed.append(error)
    if changed:
        others = f" The same goes for {len(changed) - 1} more." if changed[1:] else ""
        flash(f"{changed[0]}.{others}", "warn")
    if not asked:
        flash("Nothing was started, because no run was selected.", "warn")
    if left := len(asked) - len(started) - len(changed):
        flash(f"{left} of {len(asked)} runs had already been repeated, or are gone.", "warn")
    if started:
        many = f"{len(started)} runs start" if started[1:] else "The run starts"
        flash(f"{many} again now. Each job leaves this page when its run has succeeded.", "good")
        warn(
            warnings.of_hold(store().client)
            if started[1:]
            else warnings.of_repeat(store().client, started[0])
        )
    return redirect(url_for("overview.show"), code=303)
