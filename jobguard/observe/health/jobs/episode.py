"""Tell a job that is broken from one that only fails now and then.

An import runs every five minutes, and times out a few times a day. People hear of the first timeout. The
later ones are *routine*, because the next run is likely to succeed. They raise no alarm, and the daily report
counts them.

An *episode* begins with a failed or lost run, and ends when the job has had none for a day. A failure in it
is routine only if the job had succeeded in the three hours before the streak. A new cause is never routine,
and neither is a streak that the job's usual failures do not explain. The same rules hold for runs whose
subtasks have failed.
"""

from datetime import datetime

import msgspec

from jobguard.runs.summary.setbacks import TOO_LONG, Failures, Recent

OFTEN = 2
"""A job fails often once it has recovered and failed again this many times."""
_BY_CHANCE = 1e-5
"""A streak that is less likely than this is not bad luck. A minutely job has one by chance in ten weeks."""


class Episode(msgspec.Struct, frozen=True, kw_only=True):
    """A job's recent failures.

    - `runs` counts its runs from `since` to the latest failure, and `failed` those that failed.
    - `is_routine`: the latest failure is like earlier ones, after which the job recovered by itself.
    - `error` is the one with which the job `fails_often`.
    - `cause` is the same for jobs with a like error.
    - `new_since` is when the latest failure's cause was first seen. If errors vary, their class counts.
    """

    since: datetime
    failed: int
    runs: int
    is_routine: bool = False
    fails_often: bool = False
    error: str = ""
    cause: str = ""
    new_since: datetime | None = None
    of_subtasks: bool = False


def episode_of(
    recent: Recent | None, due_next: datetime | None, now: datetime, *, of_subtasks: bool = False
) -> Episode | None:
    """Return the episode that a job is in, if any."""
    failures = recent.failures if recent else None
    if failures is None or failures.is_over(now):
        return None
    first_seen = failures.new_since
    is_new = first_seen is not None and first_seen >= failures.streak_since
    is_too_long = max(now, due_next or now) - failures.streak_since >= TOO_LONG
    return Episode(
        since=failures.since,
        failed=failures.failed,
        runs=failures.failed + failures.succeeded,
        is_routine=failures.is_frequent and not (is_new or is_too_long or _is_lasting(failures)),
        fails_often=failures.relapses >= OFTEN,
        error=failures.usual_error,
        cause=failures.usual_cause,
        new_since=first_seen,
        of_subtasks=of_subtasks,
    )


def _is_lasting(failures: Failures) -> bool:
    """Whether the latest streak is too long for chance. An earlier outage counts as one failure.

    After two such streaks in a day, the job fails more often than it used to. People know that by then, so a
    further streak must be twice as long.
    """
    if failures.relapses < OFTEN:
        return failures.streak > 1
    share = failures.streaks / (failures.streaks + failures.succeeded)
    second_longest = failures.longest[0][0] if failures.longest[1:] else 0
    if share**second_longest < _BY_CHANCE:
        return failures.streak > 2 * second_longest
    return share**failures.streak < _BY_CHANCE
