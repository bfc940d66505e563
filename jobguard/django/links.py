"""Link from the admin to the pages of the web UI."""

from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html

from jobguard import observe
from jobguard.runs.keys import Occurrence


def to_job(job: str, text: str) -> str:
    return _link(f"schedules/{observe.job_id(job)}", text)


def to_run(run: Occurrence, text: str) -> str:
    return _link(f"runs/{observe.run_id(run)}", text)


def _link(path: str, text: str) -> str:
    try:
        return format_html('<a href="{}">{}</a>', reverse("jobguard:page", args=[path]), text)  # type: ignore[no-any-return]
    except NoReverseMatch:  # the project has not included our URLs
        return text
