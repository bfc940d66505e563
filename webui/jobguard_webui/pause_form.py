"""The part of a form that says until when jobs are paused, for one job and for many."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard.errors import ConfigurationError
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard_webui.formats import here, wall
from jobguard_webui.viewer_zone import viewer_zone


def pause_ends() -> dict[str, Any]:
    """Return what the template needs to offer its choices, in the viewer's time zone."""
    zone = viewer_zone()
    today = datetime.now(zone)
    morning = next_morning(today)
    return {"zone": zone_name(zone), "morning": morning, "tomorrow": morning.date() > today.date()}


def next_morning(now: datetime) -> datetime:
    morning = now.replace(hour=8, minute=0, second=0, microsecond=0)
    return morning if morning > now else morning + timedelta(days=1)


def end_of_pause(form: Mapping[str, str]) -> datetime | None:
    """Return when a pause ends, or None if it lasts until the job is resumed.

    Each button of the form sends another `end`: "2h", a time, "resumed", or "until" for the time in the
    field of that name. The Enter key sends "enter", which means that time if there is one, and else "2h".
    Times are in the `zone` that the page had shown.
    """
    end, typed = form.get("end", ""), form.get("until", "").strip()
    if end == "2h" or (end == "enter" and not typed):
        return datetime.now(UTC) + timedelta(hours=2)
    if end == "until" and not typed:
        raise ConfigurationError("enter the time at which the pause ends")
    text = typed if end in ("", "until", "enter") else end
    if text in ("", "resumed"):
        return None
    try:
        zone, found = zone_called(form.get("zone", "") or "UTC"), datetime.fromisoformat(text)
        return (found if found.tzinfo else found.replace(tzinfo=zone)).astimezone(UTC)
    except (ValueError, OverflowError):
        raise ConfigurationError(f"{text} is not a time such as 2026-12-01T06:00") from None


def in_words(until: datetime | None) -> str:
    return f"until {wall(here(until))}" if until else "until you resume it"
