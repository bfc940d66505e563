"""A beat schedule that is due once: `"schedule": jobguard.at(datetime(2026, 12, 1, 6, tzinfo=UTC))`.

It also works under Celery's own beat.
"""

from datetime import UTC, datetime, timedelta
from typing import Any

from celery.schedules import BaseSchedule, schedstate

_LOOK_AGAIN_S = timedelta(days=1).total_seconds()


class at(BaseSchedule):  # type: ignore[misc]
    """Due at `moment`, which must have a time zone, and never again."""

    def __init__(self, moment: datetime, **options: Any) -> None:
        if moment.tzinfo is None:
            raise ValueError(
                f"{moment.isoformat()} needs a time zone, or it would mean a different time on each host"
            )
        self.moment = moment.astimezone(UTC)
        super().__init__(**options)

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        remaining: timedelta = self.moment - self.now()
        return remaining

    def is_due(self, last_run_at: datetime) -> Any:
        """Tell Celery's own beat whether the moment has come, and in how many seconds to ask again."""
        left = self.remaining_estimate(last_run_at).total_seconds()
        # For an entry that never ran, `last_run_at` is the time when this beat first saw the entry.
        if self.maybe_make_aware(last_run_at) >= self.moment:
            return schedstate(is_due=False, next=_LOOK_AGAIN_S)
        return schedstate(is_due=left <= 0, next=left if left > 0 else _LOOK_AGAIN_S)

    def __repr__(self) -> str:
        return f"<at: {self.moment.isoformat()}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, at) and other.moment == self.moment

    def __hash__(self) -> int:
        return hash(self.moment)

    def __reduce__(self) -> tuple[type, tuple[datetime]]:
        return type(self), (self.moment,)
