"""What the team does about a message: it pastes the command, acknowledges the alarm, or does nothing."""

import re
from collections.abc import Iterator
from datetime import datetime
from random import Random
from typing import NamedTuple

from tests.simulation.truth.week.ledger import Mail
from tests.simulation.truth.week.team import BY_NAME, DAY, HOUR, MINUTE, Job

_AGAIN = re.compile(r"jobguard runs again ([\w-]+) (\d{4}-\S+Z)")


class Paste(NamedTuple):
    after_s: float
    job: str
    due: datetime


class Acknowledge(NamedTuple):
    after_s: float
    cause: str


def answers(mail: Mail) -> Iterator[Paste | Acknowledge]:
    """Draw by the message's kind and hour, so that all builds get much the same answers."""
    job = next((each for each in BY_NAME if each in mail.title), "")
    chance = Random(f"{mail.kind} {job} {mail.at // 3600}")
    pastes, acknowledges = chance.random() < 0.6, chance.random() < 0.3
    if (found := _AGAIN.search(mail.body)) and (pastes or _is_long(BY_NAME[found[1]])):
        yield Paste(chance.uniform(5, 90) * MINUTE, found[1], datetime.fromisoformat(found[2]))
    if acknowledges and job and mail.kind == "failure":
        yield Acknowledge(chance.uniform(5, 40) * MINUTE, mail.thread)


def moments(job: Job, since: float) -> Iterator[float]:
    """Yield when the team would paste a command. A long job's repeat comes just before its next period."""
    if _is_long(job):
        return (due - 2 * MINUTE for due in job.times(since + 3 * MINUTE, since + DAY))
    return (since + 20 * each for each in range(30))


def _is_long(job: Job) -> bool:
    """Whether a run takes a fair part of the job's period, so that a repeat can be in the next run's way."""
    return job.every_s <= HOUR and job.work_s[0] >= 5 * MINUTE
