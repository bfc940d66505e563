"""A beat schedule from five cron fields, which can name the end of a month: `jobguard.cron("0 6 L * *")`.

It also works under Celery's own beat. It is no subclass of `crontab`, because schedulers that store a
crontab's fields would keep other days than these.
"""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from celery.schedules import BaseSchedule, schedstate

from jobguard.jobs import times


class cron(BaseSchedule):  # type: ignore[misc]
    """Due at the times that five cron fields name, in the app's time zone.

    The day of the month may be `L` (the last day) or `LW` (the last weekday). The day of the week may be
    `TUE#2` (the second Tuesday) or `5L` (the last Friday). As in Celery's `crontab`, both days must match.

    Raises ValueError if the fields name no time.
    """

    def __init__(self, fields: str, **options: Any) -> None:
        if not isinstance(fields, str):
            raise TypeError(
                f'jobguard.cron takes five fields in one string, as in "0 6 L * *", not {fields!r}'
            )
        self.times = times.cron(fields)
        super().__init__(**options)

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        last = self.maybe_make_aware(last_run_at)
        now = self.maybe_make_aware(self.now())
        remaining: timedelta = next(replace(self.times, zone=self.tz).after(last)) - now
        return remaining

    def is_due(self, last_run_at: datetime) -> Any:
        """Tell Celery's own beat whether a run is due, and in how many seconds the next one is."""
        left = self.remaining_estimate(last_run_at).total_seconds()
        if left > 0:
            return schedstate(is_due=False, next=left)
        return schedstate(is_due=True, next=self.remaining_estimate(self.now()).total_seconds())

    def __repr__(self) -> str:
        return f"<cron: {self.times.spelled}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, cron) and other.times == self.times

    def __hash__(self) -> int:
        return hash(self.times)

    def __reduce__(self) -> tuple[type, tuple[str]]:
        return type(self), (self.times.spelled,)
