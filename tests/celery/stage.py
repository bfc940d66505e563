"""A leader's term on a real store, with a clock and a broker made of lists."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import msgspec
from celery import Celery

from jobguard import observe
from jobguard.celery.beat.candidates import BeatCandidate
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.namespace import NAMELESS, Project, Registration
from jobguard.celery.beat.plan.offline import OfflineSender
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.entries import Reading, read_entries
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.schedule.job_source import BeatSchedule, JobSource
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.publisher import Publisher
from jobguard.celery.beat.send.sending import PublishRun, RunToSend, SendResult, Sent
from jobguard.celery.beat.term import Lasting, Term
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler
from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.celery.worker.shared import Shared
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import policy_of
from jobguard.jobs.times import Every
from jobguard.observe.problems import Kind
from jobguard.operate.audited import Actor
from jobguard.runs import claim_endings, claims
from jobguard.runs.claims import Claimed, Rejected
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Attempt, Done, Open, Outcome, Verdict
from jobguard.runs.records.schedule import CODE, Control, Cursor, Deploy, StoredSchedule
from jobguard.runs.restore import DatabasePast
from jobguard.runs.transaction_parts import Fence
from jobguard.runs.whereabouts import Workers
from jobguard.settings import Settings

START = datetime(2026, 11, 24, 2, tzinfo=UTC)
ANN = Actor(by="ann", via="test", reason="the mail server moves")


class Fleet:
    """The workers, as the test says."""

    def __init__(self) -> None:
        self.state = Workers.UNKNOWN
        self.unguarded: tuple[str, ...] = ("w9@old",)
        self.asked = 0
        self.jobs_asked_about: list[ScheduledJob | None] = []
        self.a_worker_stops = self.are_busy = False
        self.joined_at: datetime | None = None
        self.queue = ""

    def begin_term(self, fence: Fence) -> None:
        pass

    def state_for(self, record: Open, job: ScheduledJob | None) -> Workers:
        return self.state

    def is_held_up(self, record: Open) -> bool:
        return self.are_busy

    def new_queue(self, record: Open, job: ScheduledJob) -> str:
        return "" if self.queue == record.routed_to else self.queue

    def who_may_have_run(self, record: Open, job: ScheduledJob | None) -> tuple[str, ...]:
        return self.unguarded

    def ask_about(self, jobs: Mapping[str, ScheduledJob], due: Sequence[Open]) -> None:
        self.asked += len(due)
        self.jobs_asked_about = [jobs.get(each.job) for each in due]


def job(name: str = "work", every_s: float = 60, reruns: int = 0, **policy: Any) -> ScheduledJob:
    return ScheduledJob(name, "t", Every(timedelta(seconds=every_s)), policy_of({name: policy}, name), reruns)


def begun_term(
    registration: Registration, jobs: Iterable[ScheduledJob], publish: PublishRun, fleet: Any = None
) -> Term:
    """Return a term that has read the store. It has no threads, so the test takes its steps one by one."""
    source = BeatSchedule(None, Settings(), None)
    source.reading = Reading({each.name: each for each in jobs})
    lasting = Lasting(source, lambda record, job, **_: publish(record, job), fleet or Fleet())  # type: ignore[arg-type]
    term = Term(lasting, registration)
    term.planner.begin()
    return term


def jobs(app: Celery, schedule: Mapping[str, Any], settings: Settings) -> dict[str, ScheduledJob]:
    """Return the jobs of these entries. Raises ConfigurationError with the reason why one is left out."""
    reading = read_entries(app, schedule, settings, {})
    for why in reading.unsent.values():
        raise ConfigurationError(why)
    return reading.jobs


@dataclass
class Stage:
    """One namespace; beats come and go on it."""

    client: Client
    keys: Keys
    now: datetime = START
    sent: list[tuple[str, int, int]] = field(default_factory=list)  # nominal time, n, r
    tried: list[str] = field(default_factory=list)  # jobs, whatever came of it
    broker: Sent = Sent.YES
    error: str = ""  # of the broker
    fleet: Fleet = field(default_factory=Fleet)
    past: DatabasePast = field(default_factory=DatabasePast)
    terms: Iterator[int] = field(default_factory=itertools.count)
    _terms: dict[int, Term] = field(default_factory=dict)

    def term(
        self,
        *jobs: ScheduledJob,
        version: int = 0,
        registered: datetime | None = None,
        project: Project = NAMELESS,
        source: str = CODE,
        standbys: Sequence[Deploy] = (),
    ) -> Planner:
        """Another beat wins the election, and beats with the code of `standbys` wait behind it."""
        registration = self._elect(version=version, registered=registered, project=project, source=source)
        for code in standbys:
            self.stand_by(code)
        term = begun_term(registration, jobs or (job(),), self._publish, self.fleet)
        self._terms[id(term.planner)] = term
        return term.planner

    def stand_by(self, code: Deploy | None, host: str = "app2", pid: int = 7) -> None:
        key = self.keys.key("elections", "beat", str(next(self.terms)), "nonce")
        self.client.put(key, msgspec.json.encode(BeatCandidate(host=host, pid=pid, code=code)))

    def lead(self, source: JobSource) -> Callable[[], None]:
        """A beat with this source wins the election. Return its tick, which has no threads."""
        lasting = Lasting(source, lambda record, job, **_: self._publish(record, job), self.fleet)  # type: ignore[arg-type]
        term = Term(lasting, self._elect(source=source.name))

        def tick() -> None:
            source.refresh()
            term.follow_source()
            if not term.begun:
                term.planner.begin()
                term.begun = True
            term.planner.plan_due()
            term.recover(after_outage=False)
            term.report({})

        return tick

    def _elect(self, registered: datetime | None = None, **about: Any) -> Registration:
        key = self.keys.key("elections", "beat", str(next(self.terms)), "nonce")
        self.client.delete(self.keys.prefix("elections"), self.keys.prefix("elections")[:-1] + b"0")
        fence = Fence(key, self.client.put(key, b"x").revision)
        store = LeaderStore(self.client, self.keys, fence, lambda: self.now, self.past)
        return Registration(store, registered=registered or START, **about)

    def _publish(self, record: Open, job: ScheduledJob) -> SendResult:
        self.tried.append(record.job)
        if self.broker not in (Sent.NO, Sent.REJECTED):
            self.sent.append((f"{record.nominal:%H:%M:%S}", record.n, record.r))
        return SendResult(self.broker, self.error, self.fleet.queue, routed_to=self.fleet.queue)

    def term_of(self, leader: Planner) -> Term:
        return self._terms[id(leader)]

    def offline(self, leader: Planner, sent: dict[str, set[datetime]]) -> OfflineSender:
        """The leader loses the store."""
        return OfflineSender(leader.definitions, leader.store.clock, leader.dispatcher.publish, sent)

    def recover(self, leader: Planner, *, after_outage: bool = False) -> None:
        self.term_of(leader).recover(after_outage=after_outage)

    def at(self, seconds: float) -> None:
        self.now = START + timedelta(seconds=seconds)

    def audits(self) -> list[Audit]:
        """What operators changed; a beat's own changes are left out."""
        found = self.client.prefix(self.keys.prefix("audit")).kvs
        return [each for kv in found if (each := decode(kv.value, Audit)).via != "beat"]

    def open(self, job: str = "work") -> list[Open]:
        found = self.client.prefix(self.keys.prefix("open", job)).kvs
        return [decode(kv.value, Open) for kv in found]

    def done(self, job: str = "work") -> list[Done]:
        found = self.client.prefix(self.keys.prefix("done", job)).kvs
        return [decode(kv.value, Done) for kv in found]

    def schedule(self, job: str = "work") -> StoredSchedule | None:
        kv = self.client.get(self.keys.schedule(job))
        return decode(kv.value, StoredSchedule) if kv else None

    # --- a worker ---

    def claim(self, minute: float, n: int = 1, r: int = 0, job: str = "work") -> Claimed:
        outcome = self._claim(minute, n, r, job)
        assert isinstance(outcome, Claimed), outcome
        return outcome

    def reject(self, minute: int) -> Rejected:
        """Another run of the job is going on."""
        outcome = self._claim(minute, 1, 0, "work")
        assert isinstance(outcome, Rejected), outcome
        return outcome

    def _claim(self, minute: float, n: int, r: int, job: str) -> Claimed | Rejected:
        occurrence = Occurrence(job, START + timedelta(minutes=minute))
        attempt = Attempt(
            n=n, r=r, host="h1", pid=7, worker="w1@h1", nonce=f"{minute}/{n}/{r}", since=self.now
        )
        step = claims.claim(self.keys, occurrence, attempt, lease=0)
        return step.read(self.client.txn(step.compare, step.success, step.failure))

    def retry(self, claimed: Claimed, eta_s: float, *, own_call: bool = False) -> None:
        record = claimed.open.record
        attempt = self.attempt(record)
        step = claim_endings.retry(
            self.keys,
            record,
            token=claimed.token,
            claimed=attempt,
            ended=msgspec.structs.replace(attempt, outcome=Outcome.RETRY, ended=self.now),
            eta=START + timedelta(seconds=eta_s),
            own_call=own_call,
        )
        self.client.txn(step.compare, step.success, step.failure)

    def attempt(self, record: Open) -> Attempt:
        kv = self.client.get(self.keys.attempt(record.occurrence, record.n, record.r))
        assert kv
        return decode(kv.value, Attempt)

    def lapse(self, minute: int, job: str = "work") -> None:
        """The worker's lease ends."""
        self.client.delete(self.keys.active(Occurrence(job, START + timedelta(minutes=minute))))


def finish(stage: Stage, claimed: Claimed, *, too_late: bool = False) -> None:
    record = claimed.open.record
    done = Done(job=record.job, nominal=record.nominal, verdict=Verdict.RAN, nonce="f", finished=stage.now)
    step = claim_endings.finish(
        stage.keys, record.occurrence, token=claimed.token, done=done, attempt=stage.attempt(record)
    )
    assert stage.client.txn(step.compare, step.success, step.failure).succeeded is not too_late


def work(stage: Stage) -> list[Open]:
    """A worker completes each run whose message is out. Return these runs."""
    opened = stage.client.prefix(stage.keys.prefix("open")).kvs
    waiting = [run for kv in opened if (run := decode(kv.value, Open)).published]
    for run in waiting:
        finish(stage, stage.claim((run.nominal - START) / timedelta(minutes=1), job=run.job))
    return waiting


class Kept(JobSource):
    """A project's own scheduler, which the loop reads itself, because the stage has no threads."""

    def __init__(self, scheduler: AnyScheduler) -> None:
        self.name, self.loaded_at, self.reading, self._scheduler = scheduler.name, 0.0, Reading(), scheduler

    def refresh(self) -> None:
        self.reading = self._scheduler.read()

    def send(self, publisher: Publisher, message: RunToSend) -> SendResult:
        raise AssertionError("the stage is the broker")


def source_of(app: Celery, **how: Any) -> JobSource:
    """Return the `beat_schedule` of an app as a beat loads it at its start."""
    return Scheduler(app, **how)._loop.source


def real_beat(stage: Stage, broker: str, job: str, **conf: Any) -> Scheduler:
    """Return a whole beat in the stage's namespace, whose `job` is due each second. The test ticks it."""
    app = Celery("shop", broker=broker, set_as_current=False)
    app.conf.update(
        beat_schedule={job: {"task": "t", "schedule": 1.0}},
        task_default_queue=stage.keys.namespace,
        jobguard_endpoints=stage.client.urls,
        jobguard_namespace=stage.keys.namespace,
    )
    app.conf.update(conf)
    return Scheduler(app)


def publish(scheduler: Scheduler, record: Open, **how: Any) -> SendResult:
    """Have a scheduler that need not lead publish a run of one of its jobs."""
    source = scheduler._loop.source
    return scheduler._loop.publisher.publish(source.send, record, source.reading.jobs[record.job], **how)


def operators(stage: Stage) -> Client:
    """The stage's namespace as the CLI sees it."""
    return Client(stage.client.urls, namespace=stage.keys.namespace, timeout=30)


def status_of(stage: Stage) -> observe.Status:
    """What `jobguard status` says at the time of the stage's clock."""
    with operators(stage) as client, patch.object(client, "store_time", lambda: stage.now):
        return observe.status(client)


def mark_restored(stage: Stage) -> None:
    """Give the job's cursor the name of another cluster, as if it came from a backup."""
    kv = stage.client.get(stage.keys.cursor("work"))
    assert kv
    cursor = msgspec.structs.replace(decode(kv.value, Cursor), cluster="an older one")
    stage.client.put(kv.key, encode(cursor))


def why_of_last_run(stage: Stage) -> str:
    """Return how the CLI and the web UI explain the latest run."""
    with operators(stage) as client:
        return observe.runs(client).items[0].why


def pause(stage: Stage, **facts: Any) -> None:
    """Write a pause as an operator would, with times of the test's clock."""
    record = Control(**{"paused": True, "by": "ann", "why": "the mail server moves", **facts})
    stage.client.put(stage.keys.control("work"), msgspec.json.encode(record))


def concerns(stage: Stage) -> list[observe.Concern]:
    """Return the problems in `jobguard status`, except that the stage has no standby, and lists no worker."""
    return [each for each in status_of(stage).attention if each.kind not in (Kind.ALONE, Kind.NO_WORKER)]


def problems(stage: Stage) -> list[str]:
    return [each.headline for each in concerns(stage)]


def problems_of_jobs(stage: Stage) -> list[str]:
    return [each.kind for each in status_of(stage).attention if each.jobs]


def shared_of(client: Client, keys: Keys, lease: int = 0, directory: Any = None) -> Shared:
    """Return what a part of a worker's main process needs to talk to the store by this client."""
    shared = Shared(Settings(endpoints=client.urls, namespace=keys.namespace), directory, "w1@test")
    shared.client, shared.lease = client, WorkerLease(lease)
    return shared
