"""Read what users say about a job for whoever gets its alarms: its purpose, its owner, its runbook.

None of this changes how a job runs. It is stored next to a job's policy and not in it, because released
builds ignore a field of a schedule that they do not know, but refuse such a policy.
"""

from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.jobs.host_times import seconds_in

_FAILURES_MAX, _DESCRIPTION_MAX = 1000, 500
_WAIT_MIN_S, _WAIT_MAX_S = 30, 30 * 86400


class About(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job does, who owns it, a link to its runbook, and when it raises an alarm."""

    description: str = ""
    owner: str = ""
    runbook: str = ""
    alert_after: int = 1
    alert_if_waiting: float | None = None  # seconds

    @classmethod
    def of(cls, holder: object) -> "About":
        """Collect the attributes of these names, unchecked."""
        return cls(**{name: getattr(holder, name) for name in READERS})

    def checked(self) -> "About":
        """Raises ConfigurationError if a value cannot be used."""
        found = {}
        for name, read in READERS.items():
            try:
                found[name] = read(getattr(self, name))
            except ValueError as error:
                raise ConfigurationError(f"{name} cannot be used: {error}") from None
        return About(**found)


def shortened(description: str) -> str:
    """Fit a description from another scheduler, whose length is no reason to refuse a job."""
    return " ".join(description.split())[:_DESCRIPTION_MAX]


def _line(most: int) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if not isinstance(value, str) or len(value) > most:
            raise ValueError(f"a string of at most {most} characters is needed")
        return " ".join(value.encode(errors="replace").decode().split())

    return read


def _link(value: Any) -> str:
    url = _line(500)(value)
    parts = urlsplit(url)
    is_web = parts.scheme in ("http", "https") and parts.hostname
    if url and (not is_web or " " in url or not url.isprintable()):
        raise ValueError("the link must begin with https:// or http://, and have no spaces")
    if "@" in parts.netloc:
        raise ValueError("a link without a user or password is needed, because every viewer sees it")
    return url


def _failures(value: Any) -> int:
    if type(value) is not int or not 1 <= value <= _FAILURES_MAX:
        raise ValueError(f"a whole number from 1 to {_FAILURES_MAX} is needed")
    return value


def _wait(value: Any) -> float | None:
    if value is None:
        return None
    seconds = (int(value) if value.isdecimal() else seconds_in(value)) if isinstance(value, str) else value
    if not isinstance(seconds, int | float) or not _WAIT_MIN_S <= seconds <= _WAIT_MAX_S:
        raise ValueError('a time from 30 seconds to 30 days is needed, such as 600 or "10m"')
    return float(seconds)


READERS: dict[str, Callable[[Any], Any]] = {
    "description": _line(_DESCRIPTION_MAX),
    "owner": _line(100),
    "runbook": _link,
    "alert_after": _failures,
    "alert_if_waiting": _wait,
}
"""For each field, a function that returns the value to store. It raises ValueError for a wrong one."""

NOTHING = About()
