"""Find time zones by the names that people write and that the store keeps."""

import re
from collections.abc import Mapping
from datetime import UTC, timedelta, timezone, tzinfo
from difflib import get_close_matches
from functools import lru_cache
from zoneinfo import ZoneInfo, available_timezones

_OFFSET = re.compile(r"UTC([+-])(\d\d):(\d\d)(?::(\d\d))?")
"""How Python writes a fixed offset: `str(timezone(timedelta(hours=3)))`."""
_LOOSE_OFFSET = re.compile(r"(?:utc|gmt)?_?([+-])([01]?\d)(?::?([0-5]\d))?")


def zone_called(name: str) -> tzinfo:
    """Return the time zone with a name such as Europe/Berlin, europe/berlin or UTC+03:00.

    Raises ValueError, which may suggest the nearest name.
    """
    if not isinstance(name, str):
        raise ValueError("a name such as Europe/Berlin is needed")
    if name.upper() == "UTC":
        return UTC
    if offset := _OFFSET.fullmatch(name):
        sign, hours, minutes, seconds = offset.groups("0")
        east = timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds))
        return timezone(-east if sign == "-" else east)
    try:
        return ZoneInfo(name)
    # ZoneInfoNotFoundError is a KeyError.
    except OSError, KeyError, ValueError:
        return _spelled_otherwise(name)


def zone_name(zone: tzinfo) -> str:
    """Return the name by which `zone_called` finds a time zone."""
    return getattr(zone, "key", None) or str(zone)


def _spelled_otherwise(name: str) -> ZoneInfo:
    known = {zone.lower(): zone for zone in available_timezones()}
    if spelling := known.get(name.strip().lower().replace(" ", "_")):
        return ZoneInfo(spelling)
    meant = _meant(name.strip().lower().replace(" ", "_"), known)
    hint = f"did you mean {meant!r}?" if meant else "a name such as Europe/Berlin is needed"
    raise ValueError(f"no such time zone here: {name!r}; {hint}") from None


def _meant(name: str, known: Mapping[str, str]) -> str:
    """Guess the zone for an offset or a misspelt city. Not for PST, which looks like MST but is another."""
    if offset := _LOOSE_OFFSET.fullmatch(name):
        return f"UTC{offset[1]}{offset[2]:0>2}:{offset[3] or '00'}"
    cities = {
        short.rpartition("/")[2]: zone
        for short, zone in sorted(known.items())
        if "/" in short and not short.startswith("etc/")
    }
    close = get_close_matches(name.rpartition("/")[2], cities, n=1, cutoff=0.8)
    return cities[close[0]] if close and len(name) > len("CEST") else cities.get(name, "")


@lru_cache(maxsize=256)
def zone_or_utc(name: str) -> tzinfo:
    """Return the zone of a stored job, or UTC if this host does not know it."""
    try:
        return zone_called(name)
    # The beat's host has a newer time zone database than this one.
    except ValueError:
        return UTC
