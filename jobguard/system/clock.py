"""This machine's time since boot, by which leases are counted, its time zone, and a time as text in UTC."""

import os
import re
import time
from datetime import UTC, datetime
from pathlib import Path

from jobguard.errors import ConfigurationError
from jobguard.system.posix import IS_POSIX, require_posix

_LINK = Path("/etc/localtime")
_NAME = Path("/etc/timezone")
_UTC = re.compile(r"(Etc/)?(UTC|UCT|Zulu|Universal)")
_RULE = re.compile(r"(?:[A-Za-z]{3,}|<[\w+-]+>)(?P<west>[+-]?\d[\d:]*)(?P<summer>[A-Za-z<].*)?")
"""A zone that POSIX spells out, such as CET-1CEST."""

_NAMED_RULES = re.compile(r"EST5EDT|CST6CDT|MST7MDT|PST8PDT|GMT[+-]?0|UTC[+-]\d\d:\d\d(:\d\d)?")

CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if IS_POSIX else 0
"""The number of the leases' clock, for `time.clock_gettime`."""


def boottime() -> float:
    """Read a clock that never jumps. On systems with CLOCK_BOOTTIME it also runs while the machine sleeps."""
    require_posix()
    return time.clock_gettime(CLOCK)


def utc_seconds(moment: datetime) -> str:
    """Format a time in UTC, without fractions of a second: 2026-12-01T06:00:00Z."""
    return f"{moment.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"


def local_zone() -> str:
    """Return the zone that TZ names, or else the host's. Raises ConfigurationError if that has no name."""
    chosen = os.environ.get("TZ", "").removeprefix(":")
    if chosen.startswith("/"):
        return _name_of(Path(chosen)) or host_zone()
    if (rule := _RULE.fullmatch(chosen)) and not _NAMED_RULES.fullmatch(chosen):
        return host_zone() if rule["summer"] or rule["west"].strip("+-0:") else "UTC"
    return chosen or host_zone()


def host_zone() -> str:
    """Return the zone by which cron starts its lines, whatever TZ says in a crontab or in a profile."""
    if not _LINK.exists():
        return "UTC"
    name = _name_of(_LINK) or (_NAME.read_text().strip() if _NAME.exists() else "")
    if not name:
        raise ConfigurationError(
            f"{_LINK} does not say which time zone this host has: name it (zone, or --zone)"
        )
    return "UTC" if _UTC.fullmatch(name) else name


def same_zone(one: str, other: str) -> bool:
    return one == other or bool(_UTC.fullmatch(one) and _UTC.fullmatch(other))


def _name_of(file: Path) -> str:
    # On some Macs, the folder is called zoneinfo.default.
    name = str(file.resolve()).replace("zoneinfo.default/", "zoneinfo/").partition("zoneinfo/")[2]
    return "UTC" if _UTC.fullmatch(name) else name
