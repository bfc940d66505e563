"""The admin's columns with the state and the last verdict of each periodic task."""

from collections.abc import Callable
from functools import cache
from typing import Any

from django.templatetags.static import static
from django.utils.formats import localize
from django.utils.html import format_html
from django.utils.timezone import template_localtime

from jobguard.django import links, project
from jobguard.errors import JobguardError
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.runs.keys import Occurrence

_STATE = '<span class="nowrap" title="{}"><img src="{}" alt=""> {}</span>'


def columns() -> list[Callable[[Any], Any]]:
    """Return the columns for one page. They ask the store once, when its first row is shown."""

    @cache
    def read() -> tuple[dict[str, JobHealth], bool, str]:
        try:
            return *project.web_ui().health(), ""
        except JobguardError as error:
            return {}, False, str(error)

    def job_state(row: Any) -> Any:
        jobs, beat_leads, error = read()
        if error:
            return _state("unknown", "unknown", error)
        if (job := jobs.get(row.name)) is None:
            return (
                _state("unknown", "not planned", "No beat has read this row.") if row.enabled else "disabled"
            )
        if row.enabled and not (beat_leads or job.troubled or job.paused):
            return _state("no", links.to_now("no beat leads"), "No job is planned until a beat runs.")
        return _state(_icon(job), links.to_job(job.job, project.web_ui().state_of(job)), job.why)

    def last_verdict(row: Any) -> Any:
        job = read()[0].get(row.name)
        if job is None or job.last_run is None:
            return None
        verdict = links.to_run(Occurrence(job.job, job.last_run), job.last_verdict)
        return format_html("{}, {}", verdict, localize(template_localtime(job.last_run)))

    return [job_state, last_verdict]


def _icon(job: JobHealth) -> str:
    if job.troubled or job.paused:
        return "no" if job.urgent else "alert"
    return "yes" if job.state == "well" else "unknown"


def _state(icon: str, text: str, why: str) -> Any:
    return format_html(_STATE, why, static(f"admin/img/icon-{icon}.svg"), text)
