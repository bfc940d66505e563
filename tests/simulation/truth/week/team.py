"""One ordinary team: its 27 jobs, and a week of theirs that is drawn from a seed.

A week is a script. It says how each run goes if it starts, and what happens to the beat, the workers and the
store. It does not depend on any message, so all builds live through the same week. `people.py` has what the
team does about its messages.

Times are seconds since Monday, 00:00 in the team's zone. An eighth day follows, for the last day's news.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import Enum, StrEnum, auto
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

MINUTE, HOUR, DAY, WEEK = 60, 3600, 86400, 7 * 86400
MONTH = 30 * DAY
END = WEEK + DAY + HOUR
ZONE = ZoneInfo("Europe/Berlin")
MONDAY = datetime(2026, 9, 28, tzinfo=ZONE)  # Thursday is the first of a month, and no clock changes

MAIN, MAIL, SLOW, PARTNERS = QUEUES = ("celery", "mail", "slow", "partners")
"""Each queue has one worker. That of MAIN shares its host with the only beat."""
RETRY_S = 180  # Celery's default
APP_TIME_LIMIT_S = DAY
TIMED_OUT = "SoftTimeLimitExceeded: the task took too long"
HOLD_TIMEOUT_S, MIGRATION_S = 180, 90  # together less than the five minutes between two events


def moment(at: float) -> datetime:
    return MONDAY + timedelta(seconds=at)


@dataclass(frozen=True, slots=True)
class Job:
    name: str
    every_s: int
    at_s: int = 0  # its first planned time
    queue: str = MAIN
    work_s: tuple[float, float] = (0.5, 3.0)
    fails: float = 0.0  # this share of its runs, or some subtasks in them
    error: str = ""  # of those failures, or of its retries
    retries: float = 0.0  # this share of its runs needs a retry or two
    uneven: float = 0.0  # this share of its runs works for minutes
    time_limit: int | None = None
    subtasks: int = 0
    other_errors: tuple[str, ...] = ()

    def times(self, start: float, end: float) -> range:
        """Return the planned times from `start` on, and before `end`."""
        return range(int(start + (self.at_s - start) % self.every_s), int(end), self.every_s)


_OF_PARTNER = ("HTTPError: Service Unavailable", "HTTPError: Gateway Timeout", "ConnectTimeout: no answer")
JOBS = (
    Job("send-outbox", MINUTE),
    Job("check-payments", 5 * MINUTE),
    Job("sync-stock", 5 * MINUTE, fails=0.02, error="ReadTimeout: the warehouse did not answer"),
    Job("expire-carts", 10 * MINUTE),
    Job("push-orders", 10 * MINUTE, retries=0.03, error="RateLimited: too many requests"),
    Job("poll-feeds", 15 * MINUTE, fails=0.2, error="HTTPError: Bad Gateway", other_errors=_OF_PARTNER),
    Job("make-thumbnails", 30 * MINUTE),
    Job("pay-sellers", 15 * MINUTE),
    Job("clear-sessions", HOUR),
    Job("refresh-rates", HOUR, fails=0.02, error="JSONDecodeError: Expecting value"),
    Job("fetch-reviews", HOUR, fails=0.2, error="RemoteDisconnected: no response"),
    Job("renew-plans", DAY, 4 * HOUR, work_s=(20, 40)),
    Job("settle-cards", DAY, 6 * HOUR + 15 * MINUTE, retries=0.3, error="BankBusy: try again later"),
    Job("send-reminders", HOUR, queue=MAIL, subtasks=40),
    Job("send-offers", HOUR, queue=MAIL, subtasks=25, fails=0.02, error="SMTPDataError: mailbox full"),
    Job("send-digest", DAY, 7 * HOUR + 30 * MINUTE, MAIL, subtasks=150),
    Job("send-newsletter", WEEK, DAY + 10 * HOUR, MAIL, subtasks=300),
    Job("send-invoices", MONTH, 3 * DAY + 5 * HOUR, MAIL, subtasks=200),
    Job("import-catalog", 10 * MINUTE, queue=SLOW, uneven=0.03, time_limit=900),
    Job("update-search", 15 * MINUTE, queue=SLOW, work_s=(40, 100)),
    Job("resize-images", 30 * MINUTE, queue=SLOW, uneven=0.08),
    Job("build-stats", HOUR, queue=SLOW, work_s=(300, 480)),
    Job("dump-database", DAY, 2 * HOUR + 30 * MINUTE, SLOW, (600, 1200)),
    Job("sum-sales", DAY, 3 * HOUR + 15 * MINUTE, SLOW, (60, 120), 0.02, "DeadlockDetected: try again"),
    Job("rank-products", WEEK, 8 * HOUR, SLOW, (900, 1800)),
    Job("export-orders", 15 * MINUTE, queue=PARTNERS, work_s=(3, 10)),
    Job("export-ledger", DAY, 12 * HOUR, PARTNERS, (30, 60)),
)
BY_NAME = {job.name: job for job in JOBS}


class Run(NamedTuple):
    job: str
    due: int


class Fate(NamedTuple):
    """How a run goes if a worker starts it."""

    work_s: float
    error: str = ""  # the run fails with it, unless it is that of its retries or subtasks
    retries: int = 0  # after which it succeeds
    failed_subtasks: int = 0
    is_long: bool = False  # far longer than most runs of its job


class Act(Enum):
    STOP_BEAT = auto()
    START_BEAT = auto()
    START_BEAT_WITHOUT_JOBS = auto()
    STOP_WORKER = auto()  # it finishes the tasks that it is running
    KILL_WORKER = auto()
    START_WORKER = auto()
    # The new worker starts only after the old one has finished its tasks, as with systemd or Compose.
    RESTART_WORKER = auto()
    # An ordinary task takes one of the worker's processes for some minutes.
    BEGIN_TASK = auto()
    END_TASK = auto()
    FILL_QUEUE = auto()  # with ordinary tasks, which occupy its worker
    FREE_QUEUE = auto()
    STOP_STORE = auto()
    START_STORE = auto()
    PAUSE = auto()  # all jobs
    RESUME = auto()
    STOP_RUN = auto()
    SILENCE = auto()
    HOLD = auto()  # all jobs, for a migration. A build without holds migrates beside its jobs


class Step(NamedTuple):
    at: float
    act: Act
    of: str = ""  # a queue or a job
    takes_s: float = 0.0  # from a worker's exit until its successor is ready


class Kind(StrEnum):
    """The incidents that each week has."""

    BROKEN = "a healthy job fails for good"
    NIGHTLY = "a nightly job fails once"
    RETRYING = "a task retries endlessly"
    HANG = "a run hangs"
    DEAD_QUEUE = "a queue has no worker"
    NO_BEAT = "the only beat is down"
    NO_JOBS = "a deploy loses all jobs"
    SUBTASKS = "subtasks fail, and a later run succeeds"
    KILL = "a worker is killed"
    NEW_IN_FLAKY = "a flaky job fails for a new reason"
    NEW_IN_BROKEN = "a broken job fails for a new reason"
    NEGLECTED = "a job stays broken all week"
    SHARED = "a job fails like the one that stays broken"
    SHARED_AGAIN = "that job fails so again, days later"


@dataclass(frozen=True, slots=True)
class Incident:
    """From `at` on, a person has something to fix. It is fixed at `until`."""

    kind: Kind
    at: float
    until: float
    jobs: tuple[str, ...]
    error: str = ""


@dataclass
class Week:
    jobs: tuple[Job, ...] = JOBS
    end: float = END
    past: dict[Run, Fate] = field(default_factory=dict)  # runs that succeeded before Monday
    runs: dict[Run, Fate] = field(default_factory=dict)
    steps: list[Step] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)
    has_people: bool = False

    def periods(self, begins: Act, *ends: Act) -> Iterator[tuple[float, float]]:
        """Yield the time of each step that `begins` something, and that of the next one that `ends` it."""
        for step in self.steps:
            if step.act is begins:
                yield step.at, min(each.at for each in self.steps if each.act in ends and each.at > step.at)


def draw(seed: int) -> Week:
    return _Draw(Random(seed)).week()


class _Draw:
    def __init__(self, chance: Random) -> None:
        self._chance, self._week = chance, Week(has_people=True)
        self._taken: list[tuple[float, float]] = []

    def week(self) -> Week:
        week = self._week
        for job in JOBS:
            lately = max(WEEK if job.uneven else 0, min(16 * job.every_s, 2 * WEEK), 4 * job.every_s)
            week.past |= {Run(job.name, due): self._work(job) for due in job.times(-lately, 0)}
            week.runs |= {Run(job.name, due): self._fate(job) for due in job.times(0, END)}
        self._plant_in_jobs()
        self._plant_in_processes()
        self._add_routine()
        week.steps.sort(key=lambda step: step.at)
        week.incidents.sort(key=lambda incident: incident.at)
        return week

    # --- runs ---

    def _work(self, job: Job) -> Fate:
        if job.uneven and self._chance.random() < job.uneven:
            return Fate(self._chance.uniform(85, 300), is_long=True)
        return Fate(self._chance.uniform(*job.work_s))

    def _fate(self, job: Job) -> Fate:
        fate, chance = self._work(job), self._chance
        if job.fails and chance.random() < job.fails:
            error = chance.choice((job.error, *job.other_errors))
            return fate._replace(error=error, failed_subtasks=chance.randint(1, 3) if job.subtasks else 0)
        if job.retries and chance.random() < job.retries:
            return fate._replace(error=job.error, retries=chance.choice((1, 1, 2)))
        return fate

    # --- times ---

    def _minutes(self, least: float, most: float) -> float:
        return self._chance.uniform(least, most) * MINUTE

    def _reserve(self, lasts_s: float, job: str = "", start: float = HOUR, end: float = WEEK - HOUR) -> float:
        """Return when something begins that nothing else disturbs for so long. With a `job`, that is due."""
        for _ in range(10_000):
            at = self._chance.uniform(start, end)
            if job:
                at = self._chance.choice(BY_NAME[job].times(start, end))
            if all(
                at + lasts_s + 5 * MINUTE < since or until + 5 * MINUTE < at for since, until in self._taken
            ):
                self._taken.append((at, at + lasts_s))
                return at
        raise AssertionError("the week is full")

    def _in_office_hours(self, day: int, lasts_s: float) -> float:
        return self._reserve(lasts_s, start=day * DAY + 7 * HOUR, end=day * DAY + 20 * HOUR)

    # --- incidents ---

    def _plant(self, kind: Kind, at: float, until: float, *jobs: str, error: str = "") -> None:
        self._week.incidents.append(Incident(kind, at, until, jobs, error))

    def _fail(self, kind: Kind, job: str, at: float, until: float, error: str, **how: int) -> None:
        self._plant(kind, at, until, job, error=error)
        for run in (Run(job, due) for due in BY_NAME[job].times(at, until)):
            self._week.runs[run] = self._week.runs[run]._replace(error=error, **how)

    def _plant_in_jobs(self) -> None:
        chance, soon = self._chance, 30 * MINUTE
        at = self._reserve(soon, "make-thumbnails", end=6 * HOUR)
        self._fail(Kind.NEGLECTED, "make-thumbnails", at, END, TIMED_OUT)
        for kind, day in ((Kind.SHARED, 1), (Kind.SHARED_AGAIN, 4)):
            at = self._reserve(soon, "pay-sellers", day * DAY, (day + 1) * DAY)
            self._fail(kind, "pay-sellers", at, at + self._minutes(1, 90), TIMED_OUT)

        job = chance.choice(("send-outbox", "check-payments", "expire-carts", "clear-sessions"))
        at = self._reserve(soon, job, end=WEEK - 2 * DAY)
        change = self._reserve(soon, job, at + 35 * MINUTE, at + chance.choice((4, 4, 36)) * HOUR)
        self._fail(Kind.BROKEN, job, at, change, "KeyError: 'currency'")
        until = change + self._minutes(30, 240)  # the repair has brought another fault
        self._fail(Kind.NEW_IN_BROKEN, job, change, until, "UndefinedColumn: no column vat_rate")

        job = chance.choice(("renew-plans", "dump-database"))
        at = self._reserve(soon, job, end=WEEK - DAY)
        self._fail(Kind.NIGHTLY, job, at, at + 1, "OSError: No space left on device")

        at, retries = self._reserve(2 * HOUR, "settle-cards"), chance.randint(40, 200)
        error = "ConnectionError: the bank is unreachable"
        self._plant(Kind.RETRYING, at, at + retries * RETRY_S, "settle-cards", error=error)
        self._week.runs[Run("settle-cards", int(at))] = Fate(1.0, error, retries)

        job = chance.choice(("send-reminders", "send-digest"))
        at, error = self._reserve(soon, job, end=WEEK - DAY), "GatewayError: the text was refused"
        self._fail(Kind.SUBTASKS, job, at, at + 1, error, failed_subtasks=chance.randint(5, 32))

        job = chance.choice(("poll-feeds", "sync-stock", "fetch-reviews"))
        at = self._reserve(soon, job, start=DAY)
        self._fail(
            Kind.NEW_IN_FLAKY, job, at, at + self._minutes(1, 240), "SSLError: certificate has expired"
        )

        at, lasts_s = self._reserve(3 * HOUR, "update-search"), self._minutes(45, 180)
        self._plant(Kind.HANG, at, at + lasts_s, "update-search")
        self._week.runs[Run("update-search", int(at))] = Fate(lasts_s + 5, is_long=True)
        self._week.steps.append(Step(at + lasts_s, Act.STOP_RUN, "update-search"))

    def _plant_in_processes(self) -> None:
        steps, every_job = self._week.steps, tuple(BY_NAME)
        at = self._reserve(15 * MINUTE, "build-stats") + self._minutes(2, 4)
        self._plant(Kind.KILL, at, at + 30, "build-stats")
        steps += Step(at, Act.KILL_WORKER, SLOW), Step(at + 30, Act.START_WORKER, SLOW)

        lasts_s = self._minutes(45, 240)
        at = self._reserve(lasts_s)
        self._plant(Kind.DEAD_QUEUE, at, at + lasts_s, "export-orders", "export-ledger")
        steps += Step(at, Act.STOP_WORKER, PARTNERS), Step(at + lasts_s, Act.START_WORKER, PARTNERS)

        lasts_s = self._minutes(30, 180)
        at = self._reserve(lasts_s + 5 * MINUTE)
        self._plant(Kind.NO_BEAT, at, at + lasts_s, *every_job)
        steps += Step(at, Act.STOP_BEAT), Step(at + lasts_s, Act.START_BEAT)

        lasts_s = self._minutes(20, 90)
        at = self._in_office_hours(self._chance.randrange(7), lasts_s + MINUTE)
        self._plant(Kind.NO_JOBS, self._deploy(at, Act.START_BEAT_WITHOUT_JOBS), at + lasts_s, *every_job)
        self._deploy(at + lasts_s)

    # --- what is no incident ---

    def _deploy(self, at: float, start: Act = Act.START_BEAT) -> float:
        """Migrate in a hold, and restart the beat and all workers. Return when the beat is back."""
        self._week.steps.append(Step(at - 1, Act.HOLD))
        return self._restart(at, start)

    def _restart(self, at: float, start: Act = Act.START_BEAT) -> float:
        back = at + self._chance.uniform(5, 40)
        self._week.steps += Step(at, Act.STOP_BEAT), Step(back, start)
        for queue in QUEUES:
            self._week.steps.append(Step(at, Act.RESTART_WORKER, queue, self._chance.uniform(10, 45)))
        return back

    def _add_routine(self) -> None:
        chance, steps = self._chance, self._week.steps
        for day in range(8):
            self._deploy(self._in_office_hours(day, MINUTE))
        job = chance.choice(("refresh-rates", "make-thumbnails"))
        steps.append(Step(self._in_office_hours(chance.randrange(1, 6), MINUTE), Act.SILENCE, job))

        lasts_s = self._minutes(3, 20)
        at = self._in_office_hours(chance.randrange(7), lasts_s)
        steps += Step(at, Act.PAUSE), Step(at + lasts_s, Act.RESUME)

        lasts_s = self._minutes(1.5, 4)  # the beat's host reboots
        at = self._reserve(lasts_s)
        steps += Step(at, Act.STOP_BEAT), Step(at, Act.KILL_WORKER, MAIN)
        steps += Step(at + lasts_s, Act.START_WORKER, MAIN), Step(at + lasts_s, Act.START_BEAT)

        at = self._reserve(MINUTE)
        steps += Step(at, Act.STOP_STORE), Step(at + chance.uniform(5, 25), Act.START_STORE)

        for day in range(8):
            for _ in range(chance.randint(1, 2)):
                lasts_s, queue = self._minutes(1, 8), chance.choice((MAIN, MAIN, MAIL, SLOW))
                at = self._in_office_hours(day, lasts_s)
                steps += Step(at, Act.FILL_QUEUE, queue), Step(at + lasts_s, Act.FREE_QUEUE, queue)

        # This release has no migration, so no hold excuses the wait for a worker that is in a long task.
        lasts_s = self._minutes(3, 8)
        at = self._in_office_hours(chance.randrange(7), lasts_s + MINUTE)
        steps += Step(at - 1, Act.BEGIN_TASK, MAIN), Step(at + lasts_s, Act.END_TASK, MAIN)
        self._restart(at)
