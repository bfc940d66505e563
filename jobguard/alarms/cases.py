"""Define the answers of rules.py: which message people get about a problem, or why they get none.

A failed digest may end as `Send.FIRST`, and in the next round as `Quiet.RAISED`. The values are sentences,
which a job's page shows to say why no alarm has come. The reasons are in the order of the tables in `rules`,
and "The rules" in decision 140 has the same words in the same order.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from jobguard.alarms.memory import Gathering
from jobguard.observe.health.concern import Concern


class Quiet(Enum):
    """Why people get no message now."""

    # The first table has found that the problem is worth no alarm.
    SILENCED = "No alarm, because the job is silenced."
    CAN_WAIT = "No alarm, because the problem can wait."
    STOPPED_LATELY = "No alarm yet, because the job has had no success for less than three hours."
    ALERT_AFTER = "No alarm, because alert_after tolerates these bad runs."
    REPLACED = "No alarm, because a newer run follows."
    ROUTINE = "No alarm, because the job has recovered from such failures before."
    BEHIND_OTHER = "No alarm of its own, because the job that it waits for has one."
    HELD = "No alarm, because a deploy may restart the beats or the broker in its hold."
    NO_JOBS = "No alarm, because there are no jobs yet."

    # The second table has found that it is no news, or that it is too early.
    CHANGING = "No message yet, because other jobs with this cause have just recovered."
    UNSETTLED = "No alarm yet, because a hold or a new beat explains the delay."
    WORKERS_RESTART = "No alarm yet, because the workers may be restarting."
    LATE_ALREADY = "No further alarm, because an open alarm says that the job is late."
    OTHER_ALARM = "No further alarm, because an open alarm has named the job with another cause."
    GATHERING = "No alarm yet, because the problem is new, and more jobs may join it."
    OFTEN = "An alarm was raised, and no reminder follows, because the daily report counts the failures."
    ACKNOWLEDGED = "An alarm was raised, and no reminder follows, because the problem is acknowledged."
    PAUSED = "An alarm was raised, and no reminder follows, because the job is paused."
    RAISED = "An alarm was raised, and no reminder is due, because the last message is less than a day old."


class Send(Enum):
    """Which message people get now."""

    FIRST = "An alarm comes shortly, if the problem lasts."
    JOINED = "An alarm comes shortly, in addition to the one about other jobs with this cause."
    REMINDER = "An alarm was raised, and a reminder comes shortly."


@dataclass(frozen=True, slots=True)
class Case:
    """A concern on its way through the tables of rules.py.

    - `jobs` are those that a message would name.
    - `left_out` says why it would not name the others.
    - `gathering` is kept for the next round.
    - `outcome` is None until a row fits.

    A problem of the store, the beats or the schedule has neither `jobs` nor `left_out`.
    """

    concern: Concern
    jobs: Sequence[str] = ()
    left_out: Mapping[str, Quiet] = field(default_factory=dict)
    gathering: Gathering | None = None
    outcome: Send | Quiet | None = None

    def ends(self, outcome: Send | Quiet) -> Case:
        return replace(self, outcome=outcome)

    def without(self, names: Iterable[str], reason: Quiet) -> Case:
        """Leave out some jobs. If none remains, the case ends for this reason."""
        reasons = dict.fromkeys(names, reason)
        if not reasons:
            return self
        rest = [name for name in self.jobs if name not in reasons]
        return replace(
            self, jobs=rest, left_out={**self.left_out, **reasons}, outcome=None if rest else reason
        )

    def outcome_for(self, job: str) -> Send | Quiet | None:
        return self.left_out.get(job, self.outcome)
