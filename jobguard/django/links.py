"""Link from the admin to the pages of the web UI."""

from django.utils.html import format_html

from jobguard import observe
from jobguard.django.rights import url_of
from jobguard.runs.keys import Occurrence


def to_now(text: str) -> str:
    return _link("", text)


def to_job(job: str, text: str) -> str:
    return _link(f"schedules/{observe.job_id(job)}", text)


def to_run(run: Occurrence, text: str) -> str:
    return _link(f"runs/{observe.run_id(run)}", text)


def _link(path: str, text: str) -> str:
    """Return only the text if the project has not included our URLs."""
    url = url_of("jobguard:page", path)
    return format_html('<a href="{}">{}</a>', url, text) if url else text
