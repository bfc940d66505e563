"""Play a week of a small shop in virtual time, for the manual's pictures.

A real planner plans the runs, and real transactions claim, finish and recover them. Only the tasks are made
up. The week ends on a morning on which `settle-payments` has failed. Later, the worker for images goes away.
"""

import heapq
import json
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from unittest.mock import patch

import time_machine
from msgspec.structs import replace

from jobguard import Client, schedules
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.etcd.client import EtcdClient
from jobguard.history import summarise
from jobguard.jobs.policy import policy_of
from jobguard.runs import claim_endings, claims
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.alarm import NOTIFY, Receipt
from jobguard.runs.records.run import Attempt, Open, Outcome, Verdict
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import Stage
from tests.harness.sample_records import put

MINUTE = timedelta(minutes=1)
MIDNIGHT = datetime(2027, 1, 14, tzinfo=UTC)
BEGIN = MIDNIGHT - timedelta(days=7, hours=1, minutes=1)
ONE_PROBLEM = MIDNIGHT + timedelta(hours=7, minutes=21, seconds=12)
TWO_PROBLEMS = MIDNIGHT + timedelta(hours=8, minutes=21, seconds=12)
KILLED = Occurrence("nightly-digest", MIDNIGHT - timedelta(days=2))

# Each job has its crontab, and the seconds that it usually takes.
JOBS = {
    "send-outbox": ("*/5 * * * *", 0.18),
    "poll-feeds": ("*/15 * * * *", 14),
    "thumbnails": ("0 * * * *", 95),
    "sync-crm-contacts": ("10 * * * *", 210),
    "refresh-exchange-rates": ("20 * * * *", 0.6),
    "search.tasks.rebuild_index": ("15 1-23/3 * * *", 1150),
    "expire-carts": ("40 */2 * * *", 3),
    "import-stock": ("15 */4 * * *", 620),
    "nightly-digest": ("0 0 * * *", 1500),
    "backup-uploads": ("0 1 * * *", 3100),
    "export-warehouse": ("30 2 * * *", 5200),
    "settle-payments": ("0 3 * * *", 430),
    "celery.backend_cleanup": ("0 4 * * *", 0.04),
    "purge-sessions": ("15 4 * * *", 41),
    "sitemap": ("0 5 * * *", 75),
    "renew-subscriptions": ("0 6 * * *", 880),
    "sales-report": ("0 7 * * *", 130),
    "push-prices": ("0 8 * * *", 55),
    "payment-reminders": ("0 9 * * *", 64),
    "review-requests": ("0 17 * * *", 37),
    "close-the-books": ("30 22 * * *", 760),
    "weekly-newsletter": ("0 10 * * TUE", 2400),
    "gdpr-erasure": ("0 2 * * SUN", 310),
    "vacuum-archive": ("0 23 * * SAT", 1900),
    "supplier-invoices": ("0 6 10 * *", 540),
}
POLICIES = {"thumbnails": {"start_deadline": 120}}
ERRORS = {
    ("settle-payments", MIDNIGHT + 180 * MINUTE): "GatewayError: the bank rejected batch 4471 (HTTP 503)",
    ("import-stock", MIDNIGHT - timedelta(days=3, minutes=-15)): "FileNotFoundError: stock.csv",
}
RETRIED = Occurrence("push-prices", MIDNIGHT + 480 * MINUTE)
WORKERS = {"celery@app1": "celery", "celery@app2": "celery", "images@media1": "images"}


@contextmanager
def at(moment: datetime) -> Iterator[None]:
    """Stop this process's clock at `moment`, and let the store seem to agree."""
    status = EtcdClient.status
    with (
        time_machine.travel(moment, tick=False),
        patch.object(EtcdClient, "clock_offset", lambda _: 0.0),
        patch.object(EtcdClient, "status", lambda *a, **k: replace(status(*a, **k), clock_offset=0.0)),
    ):
        yield


def task_of(job: str) -> str:
    return job if "." in job else f"shop.tasks.{job.replace('-', '_')}"


@dataclass
class Shop(Stage):
    """The shop's beat and workers. `begin` starts them, and `play` lets time pass."""

    def begin(self) -> None:
        self.now, self.fleet.state = BEGIN, Workers.QUEUED
        self._random, self._order = random.Random(1), count()
        self._steps: list[tuple[datetime, int, Callable[[], object]]] = []
        self._lease = self.client.grant(86400).id
        self._workers = dict(WORKERS)
        self._planner = self.term(*map(self._job, JOBS), registered=BEGIN)
        self._start_processes()
        self._at(MIDNIGHT + 450 * MINUTE, self._lose_image_worker)
        self._at(MIDNIGHT + 455 * MINUTE, self._pause_sitemap)
        self._at(MIDNIGHT + 483 * MINUTE, self._recover)

    def play(self, until: datetime) -> None:
        while self.now < until:
            due = self._planner.plan_due()
            while self._steps and self._steps[0][0] <= self.now:
                heapq.heappop(self._steps)[2]()
            self.now = min([until, due or until, *(step[0] for step in self._steps[:1])])
        with patch.object(summarise, "has_beat", lambda _: False):
            summarise.catch_up(self.client)

    def take_locks(self) -> None:
        wanted = ("catalog-import", "app1", 9), ("catalog-import", "app2", 2), ("ledger:2027-01", "app2", 1)
        for name, host, minutes in wanted:
            lease = self.client.grant(3600).id
            self._contend(("locks", name), host, lease=lease, since=self.now - minutes * MINUTE)

    def _job(self, name: str) -> ScheduledJob:
        times = schedules.Definition(task="t", cron=JOBS[name][0]).times()
        return ScheduledJob(name, task_of(name), times, policy_of(POLICIES, name), reruns=1)

    def _at(self, moment: datetime, step: Callable[[], object]) -> None:
        heapq.heappush(self._steps, (moment, next(self._order), step))

    def _recover(self) -> None:
        self.recover(self._planner)

    def _contend(
        self, parts: tuple[str, ...], host: str, *, lease: int, since: datetime, value: str = ""
    ) -> None:
        holder = {"host": host, "pid": 3114, "since": since.isoformat(), "value": value}
        self.client.put(self.keys.key(*parts, f"{lease:x}", host), json.dumps(holder), lease)

    def _start_processes(self) -> None:
        leader = {"host": "app1", "pid": 3114, "since": BEGIN.isoformat()}
        self.client.put(self._planner.store.fence.key, json.dumps(leader), self._lease)
        self._contend(("elections", "beat"), "app2", lease=self._lease, since=BEGIN)
        self._contend(("elections", NOTIFY), "app1", lease=self._lease, since=BEGIN, value="beat mailto")
        put(self.client, self.keys.key("delivered", "mailto"), Receipt(at=MIDNIGHT + 183 * MINUTE))
        tasks = task_digests(map(task_of, JOBS))
        for name, queue in WORKERS.items():
            host = name.partition("@")[2]
            worker = Worker(worker=name, host=host, pid=4200, since=BEGIN, queues=(queue,), tasks=tasks)
            put(
                self.client,
                self.keys.worker(name),
                replace(worker, pool="prefork", concurrency=4),
                self._lease,
            )

    def _lose_image_worker(self) -> None:
        del self._workers["images@media1"]
        self.client.delete(self.keys.worker("images@media1"))

    def _pause_sitemap(self) -> None:
        with at(self.now):
            schedules.pause(
                self.client, "sitemap", actor=schedules.Actor(by="ada", via="web", reason="SEO audit")
            )

    def _publish(self, record: Open, job: ScheduledJob) -> SendResult:
        queue = "images" if job.name == "thumbnails" else "celery"
        if able := [name for name, consumed in self._workers.items() if consumed == queue]:
            worker = able[record.n - 1] if record.occurrence == KILLED else self._random.choice(able)
            self._at(self.now + timedelta(microseconds=41_300), partial(self._start, record, worker))
        return SendResult(Sent.YES, queue=queue)

    def _start(self, record: Open, worker: str) -> None:
        run, host, pid = record.occurrence, worker.partition("@")[2], self._random.randrange(4201, 4205)
        attempt = Attempt(n=record.n, r=0, host=host, pid=pid, worker=worker, nonce="n", since=self.now)
        claimed = claims.claim(self.keys, run, attempt, lease=self._lease).send(self.client)
        assert isinstance(claimed, claims.Claimed), claimed
        took = timedelta(seconds=JOBS[run.job][1] * self._random.lognormvariate(0, 0.15))
        if run == KILLED and record.n == 1:
            self._at(self.now + took / 2, lambda: self.client.delete(self.keys.active(run)))
            for seconds in (30, 60, 90):
                self._at(self.now + took / 2 + timedelta(seconds=seconds), self._recover)
        else:
            self._at(
                self.now + took, partial(self._retry if run == RETRIED else self._finish, claimed, attempt)
            )

    def _retry(self, claimed: claims.Claimed, attempt: Attempt) -> None:
        error = "RateLimited: the marketplace allows more calls at 08:30"
        record = claimed.open.record
        ended = replace(attempt, outcome=Outcome.RETRY, ended=self.now, error=error)
        eta = RETRIED.nominal + 30 * MINUTE
        claim_endings.retry(
            self.keys, record, token=claimed.token, claimed=attempt, ended=ended, eta=eta, own_call=False
        ).send(self.client)

    def _finish(self, claimed: claims.Claimed, attempt: Attempt) -> None:
        record = claimed.open.record
        error = ERRORS.get((record.job, record.nominal), "")
        if record.job == "poll-feeds" and record.nominal.day == 11 and record.nominal.hour == 14:
            error = "TimeoutError: feeds.partner.example did not answer within 10 s"
        where = {
            "host": attempt.host,
            "pid": attempt.pid,
            "worker": attempt.worker,
            "token": int(claimed.token),
        }
        verdict = Verdict.FAILED if error else Verdict.RAN
        done = record.ended(
            verdict, nonce="n", started=attempt.since, finished=self.now, error=error, **where
        )
        claim_endings.finish(
            self.keys, record.occurrence, token=claimed.token, done=done, attempt=attempt
        ).send(self.client)


def shop(client: Client) -> Shop:
    found = Shop(client, Keys(client.namespace))
    found.begin()
    return found
