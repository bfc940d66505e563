"""An ordinary day of a Celery project: its jobs, how it is deployed, and the one event that happens to it.

Times are seconds since the day began. A seed draws the same day whatever jobguard's code is.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from random import Random
from typing import Any

from tests.simulation.fleet.partings import family

DAILY = 86400
MORNING_S = 25.0
"""No drawn event comes sooner. So days with the same project are one until then, which saves time."""
DAILY_TIMES = (60, 120, 180)


@dataclass(frozen=True, slots=True)
class Job:
    """An entry of `beat_schedule`, with a task of its own. Its body needs the project's database."""

    name: str
    every_s: int
    work_s: float
    crontab: bool = False  # each minute or `DAILY`; otherwise an interval
    at: int = 0  # of a daily job
    expires: int | None = None
    acks_late: bool = False
    retries: bool = False  # if the database is down; otherwise the task fails
    tries_twice: bool = False  # its first try always asks for a retry, as when it waits for an export


ADDED = Job("added", 30, 2.3)
"""The job that an edit may add. Workers know its task all day."""


@dataclass(frozen=True, slots=True)
class Project:
    jobs: tuple[Job, ...]
    pool: str = "prefork"
    workers: int = 1
    beats: int = 1  # with jobguard; plain Celery can have only one
    broker: str = "redis"
    prefetch: int = 4
    remote_control: bool = True
    all_workers_guarded: bool = False  # the setting
    policy: Mapping[str, Any] = field(default_factory=dict)  # of all jobs
    session_ttl: float = 15.0
    scheduler: str = "jobguard"  # or one of fleet/own_schedulers.py, whose table has the jobs

    @property
    def concurrency(self) -> int:
        return 1 if self.pool == "solo" else 2


class Kind(StrEnum):
    CALM = "nothing happens"
    BUSY_QUEUE = "a busy queue"
    OVERLOAD = "overloaded workers"
    NO_WORKERS = "workers scaled to zero"
    DEPLOY = "a rolling deploy"
    STORE = "the store restarts"
    BROKER = "the broker restarts"
    DATABASE = "the database restarts"
    EDIT = "an edited schedule"


@dataclass(frozen=True, slots=True)
class Event:
    """What happens, when, and for how long. `events.py` has what each kind does."""

    kind: Kind
    at: float = MORNING_S
    lasts_s: float = 0.0
    # A deploy kills what has not stopped in time, the broker forgets its messages, the store's host does not
    # answer at all, or the database also holds Celery's results.
    harsh: bool = False
    jobs: tuple[Job, ...] = ()  # after an edit


@dataclass(frozen=True, slots=True)
class Day:
    project: Project
    event: Event
    settles_s: float = 35.0  # from the end of the event to the end of the day

    @property
    def end(self) -> float:
        return self.event.at + self.event.lasts_s + self.settles_s

    def job(self, name: str) -> Job:
        """Return a job of the schedule. An edit changes only when a job is due."""
        return next(each for each in (*self.project.jobs, ADDED) if each.name == name)


# --- drawing a day ---

# The manual offers these to keep the old behaviour. A day that has one must do without its exception.
_POLICIES = (
    {"overlap": "allow"},
    {"start_deadline": 604800},
    {"on_suspect": "continue"},
    {"no_quorum": "run-unguarded"},
)
_LASTS_S = {
    Kind.BUSY_QUEUE: (20, 50, 100),
    Kind.OVERLOAD: (60, 130),
    Kind.NO_WORKERS: (20, 50, 100),
    Kind.DEPLOY: (10, 45, 90),
    Kind.STORE: (3, 20, 60),
    Kind.BROKER: (3, 20, 45),
    Kind.DATABASE: (3, 20, 45),
    Kind.EDIT: (40,),
}


def draw(seed: int) -> Day:
    project, random = _some_project(Random(f"project {family(seed)}")), Random(f"event {seed}")
    kind = random.choice(list(_LASTS_S))
    event = Event(
        kind,
        at=round(MORNING_S + random.uniform(0, 50 if kind is Kind.EDIT else 35), 1),
        lasts_s=round(random.choice(_LASTS_S[kind]) * random.uniform(0.8, 1.2)),
        harsh=random.random() < 0.4,
        jobs=_edited(random, project.jobs) if kind is Kind.EDIT else (),
    )
    return Day(project, event)


def _some_project(random: Random) -> Project:
    daily = replace(_some_job(random, "nightly"), every_s=DAILY, crontab=True, at=random.choice(DAILY_TIMES))
    frequent = [_some_job(random, name) for name in ("poll", "sync")[: random.choice((1, 1, 2))]]
    project = Project(
        jobs=(daily, *frequent),
        pool=random.choice(("prefork", "prefork", "threads", "solo")),
        workers=random.choice((1, 1, 2)),
        beats=random.choice((1, 1, 1, 2)),
        broker=random.choice(("redis", "amqp")),
        prefetch=random.choice((1, 4)),
        remote_control=random.random() < 0.7,
        policy=random.choice(_POLICIES) if random.random() < 0.3 else {},
        all_workers_guarded=random.random() < 0.5,
    )
    jobs = tuple(replace(job, tries_twice=random.random() < 0.2) for job in project.jobs)
    return replace(project, jobs=jobs, scheduler=random.choice(("reads", "sends", *4 * ["jobguard"])))


def _some_job(random: Random, name: str) -> Job:
    every_s = random.choice((20, 30, 60))
    return Job(
        name,
        every_s,
        work_s=random.choice((0.3, 2.3, 7.3, 23.3 if every_s > 20 else 13.3)),
        crontab=every_s == 60 and random.random() < 0.7,
        expires=random.choice((None, None, 15, 50, 600)),
        acks_late=random.random() < 0.4,
        retries=random.random() < 0.5,
    )


def _edited(random: Random, jobs: tuple[Job, ...]) -> tuple[Job, ...]:
    daily, frequent, *others = jobs
    moved = replace(daily, at=random.choice([each for each in DAILY_TIMES if each != daily.at]))
    every_s = random.choice([each for each in (20, 30, 60) if each != frequent.every_s])
    return random.choice(
        (
            (moved, frequent, *others),
            (moved, frequent, *others),
            (daily, replace(frequent, every_s=every_s, crontab=False), *others),
            (daily, *others),
            (*jobs, ADDED),
        )
    )
