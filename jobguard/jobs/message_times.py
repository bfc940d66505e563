"""Read Celery's `countdown`, `eta` and `expires` from a schedule's message options.

A countdown counts from the time at which the run is due. Celery counts it from the moment of sending, so a
message that is sent again would start its run later than the first one.

A relative `expires` counts from that time too, because tasks such as Superset's derive their minute from it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from numbers import Real
from typing import Any

# Any date of today plus this is still a date that Python knows.
_LONGEST_S = 100 * 366 * 86400.0


@dataclass(frozen=True, slots=True)
class Timing:
    countdown: timedelta = timedelta()
    eta: datetime | None = None
    expires: timedelta | datetime | None = None

    def start(self, nominal: datetime) -> datetime | None:
        """Return when a run that is due at `nominal` may start, or None if it may start at once."""
        start = nominal + self.countdown if self.countdown else self.eta
        return start if start and start > nominal else None

    def delay(self, nominal: datetime) -> timedelta:
        return (self.start(nominal) or nominal) - nominal

    def expiry(self, sent: datetime) -> datetime | None:
        return sent + self.expires if isinstance(self.expires, timedelta) else self.expires

    def planned_expiry(self, nominal: datetime, deadline: datetime) -> datetime | None:
        """Return when a run expires, counted from its planned time.

        Returns None if the run could then expire before its `deadline`. `expires` then counts from the
        sending.
        """
        if isinstance(self.expires, timedelta) and nominal + self.expires >= deadline:
            return nominal + self.expires
        return None


AT_ONCE = Timing()


def timing_of(options: Mapping[str, Any], zone: tzinfo = UTC) -> Timing:
    """Read the times in the options of `apply_async`, and ignore those that Celery would not accept.

    `zone` is the time zone of times without an offset.
    """
    countdown = options.get("countdown")
    expires = options.get("expires")
    return Timing(
        countdown=_seconds(countdown) or timedelta(),
        eta=_moment(options.get("eta"), zone),
        expires=_seconds(expires) or _moment(expires, zone),
    )


def _seconds(value: object) -> timedelta | None:
    try:
        seconds = float(value) if isinstance(value, Real) else None
        return None if seconds is None else timedelta(seconds=max(min(seconds, _LONGEST_S), -_LONGEST_S))
    # These come from values such as float('nan') and 10**400.
    except ValueError, OverflowError:
        return None


def _moment(value: object, zone: tzinfo) -> datetime | None:
    try:
        moment = datetime.fromisoformat(value) if isinstance(value, str) else value
        if not isinstance(moment, datetime):
            return None
        return (moment if moment.tzinfo else moment.replace(tzinfo=zone)).astimezone(UTC)
    # The value is no time, or it is before the year 1 in UTC.
    except ValueError, OverflowError:
        return None
