"""What a process does when it meets many other writers in the database.

It shares its flushes with them, as `sql/commits.sql` describes. That costs a second transaction, so a process
that writes alone does not.

A writer that waits in the database occupies a connection, perhaps of a pooler that the application needs too.
So if the line is long, each process pauses between its writes, until about `LINE` writers are left in it. No
request is refused or repeated for that. A pause fades with time, so a process that seldom writes has none.
"""

from dataclasses import dataclass

SHARE_FROM = 4
"""With fewer other writers than this, sharing would cost more than it saves."""
SHARE_S = 5.0
LINE = 8
"""PgBouncer's default pool has 20 connections."""
PAUSE_MAX_S = 2.0
_HALF_LIFE_S = 5.0

_may_pause = True


def never_pause() -> None:
    """Let this process write without pauses, because all jobs wait for it. Few processes may do so."""
    global _may_pause
    _may_pause = False


@dataclass(frozen=True, slots=True)
class WritePace:
    """How this process sends its next write. Times are on the monotonic clock.

    `answered` is when the last write was answered. `usual_others` is a moving average of the number of other
    writers that its writes have met.
    """

    answered: float = 0.0
    pause_s: float = 0.0
    shares_until: float = 0.0
    usual_others: float = 0.0

    def wait_s(self, now: float, deadline: float) -> float:
        """Return how long to wait before a write. The write keeps most of its time."""
        wait_s = min(self.answered + self.pause_s - now, (deadline - now) / 4)
        return max(wait_s, 0.0) if _may_pause else 0.0

    def after(self, others: int, *, sent: float, now: float) -> WritePace:
        """Return the pace after a write that has met so many other writers."""
        pause_s = self.pause_s * 0.5 ** (max(now - self.answered, 0.0) / _HALF_LIFE_S)
        # Move the excess wait from the line to the pause, in small steps, because all others do so too.
        pause_s += (now - sent) * (min(others / LINE, 2.0) - 1) / 2
        # The crowd may have gone.
        if not others:
            pause_s /= 2
        # A line also forms now and then behind one large write. Sharing would then only cost CPU time.
        usual_others = self.usual_others + (others - self.usual_others) / 8
        is_crowded = others >= SHARE_FROM and usual_others >= SHARE_FROM - 1
        shares_until = now + SHARE_S if is_crowded else self.shares_until
        return WritePace(now, min(max(pause_s, 0.0), PAUSE_MAX_S), shares_until, usual_others)
