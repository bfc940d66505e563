"""Link an attempt of a run to its lines in the place where the operators keep their logs."""

from datetime import timedelta
from string import Formatter
from urllib.parse import quote, urlsplit

from jobguard.errors import ConfigurationError
from jobguard.observe import Run, RunAttempt
from jobguard.variables import variable

VARIABLE = "JOBGUARD_WEB_LOG_URL"
_KNOWN = ("job", "task_id", "worker", "host", "started", "ended")
_ROUND_UP = timedelta(seconds=1)  # so that the link includes the lines of the last second


def log_url_from_environment() -> str:
    """Raises ConfigurationError if the address cannot be filled in."""
    url = variable(VARIABLE) or ""
    try:
        names = {name for _, name, _, _ in Formatter().parse(url) if name is not None}
    except ValueError as error:
        raise ConfigurationError(f"{VARIABLE} = {url!r}: {error}") from None
    if url and urlsplit(url).scheme not in ("http", "https"):
        raise ConfigurationError(f"{VARIABLE} = {url!r} does not begin with https:// or http://")
    if unknown := sorted(names - set(_KNOWN)):
        raise ConfigurationError(
            f"{VARIABLE}: {{{unknown[0]}}} is not known; {', '.join(f'{{{name}}}' for name in _KNOWN)} are"
        )
    return url


def log_link(url: str, run: Run, attempt: RunAttempt) -> str:
    """Fill in the address. While the run is running, `ended` is empty."""
    ended = attempt.ended_at or run.finished_at
    facts = {
        "job": run.job,
        "task_id": attempt.task_id,
        "worker": attempt.worker,
        "host": attempt.host,
        "started": f"{attempt.started_at:%Y-%m-%dT%H:%M:%SZ}",
        "ended": f"{ended + _ROUND_UP:%Y-%m-%dT%H:%M:%SZ}" if ended else "",
    }
    return url.format_map({name: quote(text, safe="") for name, text in facts.items()})
