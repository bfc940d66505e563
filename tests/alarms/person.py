"""A person who gets the alarms of one night, and the states of jobs that cause them."""

from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from jobguard.alarms.changes import Alert, AllClear
from jobguard.alarms.incidents import Causes
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import KINDS
from jobguard.observe.views.overview import Trouble
from jobguard.runs.records.alarm import Alarm
from tests.harness.sample_records import health

NIGHT = datetime(2026, 12, 24, 2, 30, tzinfo=UTC)
HOUR, DAY = 3600, 86400


def at(second: float) -> datetime:
    return NIGHT + timedelta(seconds=second)


def bad(
    name: str, second: float = 0, cause: str = "database", state: str = "failed", **more: Any
) -> JobHealth:
    return health(name, state, error=cause, since=at(second), nominal_time=at(second), **more)


def well(name: str, second: float) -> JobHealth:
    return health(name, "well", last_run=at(second), last_succeeded=True)


def system(cause: str, state: str, subject: str = "The beats", urgent: bool = True) -> Trouble:
    return Trouble(cause=cause, kind=KINDS[state], urgent=urgent, subject=subject, state=state, text="")


class Person:
    def __init__(self) -> None:
        self.causes = Causes()
        self.alarms: dict[str, Alarm] = {}
        self.headlines: list[str] = []

    def gets(self, second: float, *facts: JobHealth | Trouble, **how: Any) -> list[str]:
        jobs = {each.job: each for each in facts if isinstance(each, JobHealth)}
        cards = {each.cause: each for each in facts if isinstance(each, Trouble)}
        for job in (each for each in jobs.values() if each.troubled):
            card = cards.get(job.error, system(job.error, job.state, job.job))
            cards[job.error] = replace(card, jobs=[*card.jobs, job.job])
        found = []
        for step in self.causes.steps([*cards.values()], jobs, self.alarms, at(second), **how):
            self.alarms = {cause: each for cause, each in self.alarms.items() if cause not in step.close}
            self.alarms |= {step.keep.cause: step.keep} if step.keep else {}
            match step.report:
                case Alert(concern, names, again):
                    found.append(f"{'still ' * again}{concern.cause} {len(names)}")
                case AllClear(alarm):
                    found.append(f"recovered {alarm.cause} {len(alarm.jobs)}")
                    self.headlines.append(alarm.headline)
        return found

    def learns(self, second: float, *facts: JobHealth | Trouble) -> list[str]:
        """Return the messages of two looks, which give a new cause its time to gather."""
        return self.gets(second, *facts) + self.gets(second + 30, *facts)
