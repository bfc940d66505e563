"""A namespace in which a test stages a problem."""

import json
import shlex
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.cli import main
from jobguard.etcd import wire
from jobguard.etcd.client import NodeStatus
from jobguard.jobs.times import Every, times_of
from jobguard.observe.facts.cluster import Answer, NoStatus
from jobguard.runs.claim_endings import waiting_record
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import NOTIFY, Receipt
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Active, Ground, LateFinish, Open, Verdict, Waiting
from jobguard.runs.records.schedule import HOSTS, Cursor, StoredSchedule
from jobguard.runs.records.subtasks import Holding, Lookout, OpenAccount, Origin, Series, Tally
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskReport, packed
from jobguard.runs.subtasks.patience import Sight
from jobguard.runs.subtasks.problems import describe_failures, with_worse_run
from tests.harness import stores
from tests.harness.sample_records import NOW, done, ended, occurrence, put

HOUR = timedelta(hours=1)
SELDOM, HOURLY = Every(800_000 * HOUR).fingerprint, Every(HOUR).fingerprint


@pytest.fixture(scope="session")
def kind() -> stores.Kind:
    return "jobguard"


class Scene:
    """A namespace in which all is well: two beats, a worker, and the job digest."""

    def __init__(self, client: Client, patch: pytest.MonkeyPatch) -> None:
        self.client, self.keys, self.patch = client, Keys(client.namespace), patch
        self.leader = self.beat("a")
        self.beat("b")
        self.worker("celery")
        self.job()

    def put(self, key: bytes, record: Any) -> None:
        put(self.client, key, record)

    def paste(self, line: str) -> Result:
        environment = {"JOBGUARD_ENDPOINTS": self.client.urls[0], "JOBGUARD_NAMESPACE": self.client.namespace}
        return CliRunner(env=environment).invoke(main, shlex.split(line)[1:], catch_exceptions=False)

    def beat(self, host: str, scheduler: str = "") -> int:
        # Released beats have written `level`, and their senders of webhooks ask for it in tests/released.
        value = json.dumps({"host": host, "value": scheduler, "level": 1})
        return int(self.client.put(self.client.key("elections", "beat", "1", host), value).revision)

    def without_beats(self, *hosts: str) -> None:
        for host in hosts:
            self.client.delete(self.client.key("elections", "beat", "1", host))

    def worker(self, *queues: str) -> None:
        entry = Worker(worker="w1", host="h", pid=1, since=NOW, queues=queues, tasks=task_digests(["t"]))
        self.put(self.keys.worker("w1"), entry)

    def job(self, name: str = "digest", times: str = SELDOM, **fields: Any) -> None:
        record = StoredSchedule(
            job=name, task="t", text="", fingerprint=times, since=NOW - 9 * HOUR, **fields
        )
        self.put(self.keys.schedule(name), record)

    def host_job(self, times: str = SELDOM, **fields: Any) -> None:
        known: dict[str, Any] = {
            "task": "t",
            "text": "",
            "since": NOW,
            "latest": NOW - 9 * HOUR,
            "source": HOSTS,
        }
        self.put(self.keys.once("backup"), OnceJob(job="backup", fingerprint=times, **known, **fields))

    def waits(self, seconds: float = 3600, job: str = "digest", **fields: Any) -> Open:
        record = Open(n=1, r=0, job=job, nominal=occurrence(job, seconds).nominal, task="t", queue="celery")
        record = msgspec.structs.replace(record, **fields)
        self.put(self.keys.open(record.occurrence), record)
        return record

    def runs(self, seconds: float, **fields: Any) -> None:
        run = self.waits(seconds, published=1, **fields)
        claim = Active(n=run.n, r=0, host="h", pid=1, nonce="x", since=run.nominal)
        for key in (self.keys.active, self.keys.running):
            self.put(key(run.occurrence), claim)

    def awaits(self, seconds: float, job: str = "digest", *, workflow: bool = False, **fields: Any) -> Open:
        """Store a run whose task has ended, and which waits for its subtasks or only for its workflow."""
        waiting = Waiting(
            done=done(job, seconds), workflow=workflow, subtasks=not workflow, timeout_s=7200, **fields
        )
        record = waiting_record(self.waits(seconds, job, published=1), waiting, waiting.done.finished)
        self.put(self.keys.open(record.occurrence), record)
        if not workflow:
            claim = Active(n=1, r=0, host="h", pid=1, nonce="x", since=record.nominal)
            self.put(self.keys.running(record.occurrence), claim)
        return record

    def hangs(self) -> None:
        ended(self.client, *(done("digest", 86400 * day) for day in (3, 2, 1)))
        self.runs(3600)

    def ends(self, verdict: Verdict, reason: str = "", **how: Any) -> None:
        ended(self.client, msgspec.structs.replace(done("digest", 60, verdict, reason), **how))

    def fails_often(self) -> None:
        """Let three runs fail, and a repeat make up for each."""
        for failed in (done("digest", seconds, Verdict.FAILED) for seconds in (90, 60, 30)):
            again = {
                "nominal": failed.nominal + timedelta.resolution,
                "verdict": Verdict.RAN,
                "trigger": "manual",
            }
            ended(self.client, failed, msgspec.structs.replace(failed, **again))

    def outlives(self, action: str = "withdraw", seconds_ago: float = 600) -> None:
        """Let the job old be withdrawn, or installed as disabled. Its run has failed a minute ago."""
        if action == "install":
            self.job("old", disabled=True)
        entry = Audit(
            at=after(-seconds_ago), by="a", via="beat", action=action, target="schedule old", reason=""
        )
        self.put(self.keys.audit(entry.at, "n"), entry)
        ended(self.client, done("old", 60, Verdict.FAILED))

    def hears_nothing(self, seconds: float, **fields: Any) -> None:
        """Let a run send five subtasks, of which none has ended for so long."""
        run = done("digest", seconds)
        ended(self.client, run)
        origin, since = (
            Origin(ns=self.keys.namespace, job="digest", nominal=run.occurrence.stamp),
            run.finished,
        )
        account = OpenAccount(
            origin=origin, look_at=since + HOUR, quiet_since=since, text="5 are outstanding", **fields
        )
        self.put(self.keys.open_account(run.occurrence), account)

    def works_twice(self) -> None:
        self.ends(Verdict.RAN)
        run = occurrence("digest", 60)
        late = LateFinish(job=run.job, nominal=run.nominal, host="web2", pid=9, finished=NOW)
        self.put(self.keys.late_finish(run, "a"), late)

    def loses_a_subtask(self) -> None:
        self.ends(Verdict.RAN)
        series = Series(sent=1, lost=packed(1, Series(sent=1)), task="mail", why="its worker w1 died")
        run = describe_failures(
            occurrence("digest", 60).nominal, Tally(sent=1, lost=1, senders={"a": series}), NOW
        )
        self.put(
            self.keys.failed_subtasks("digest"), with_worse_run(None, run, is_first=True, succeeded_at=None)
        )

    def has_a_slow_subtask(self, seconds_ago: float = 60, *, has_started: bool = True) -> None:
        """Let the beat give up a subtask that the connected worker w9 has received."""
        ended(self.client, done("digest", seconds_ago))
        worker = Worker(worker="w9", host="h", pid=9, since=NOW, incarnation="w9-1")
        self.put(self.keys.worker("w9"), worker)
        run = occurrence("digest", seconds_ago)
        origin = Origin(ns=self.keys.namespace, job=run.job, nominal=run.stamp)
        running = Holding(worker="w9", running=(("a", 0),), task_ids=("id",))
        report = SubtaskReport(
            sent={"a": Series(sent=1, task="export", began=NOW - 2 * HOUR)},
            holders={worker.incarnation: running if has_started else Holding(worker="w9")},
        )
        sight = Sight(Lookout(since=NOW - 3 * HOUR, at=NOW))
        for at, news in ((NOW - 2 * HOUR, report), (NOW, SubtaskReport())):
            seen = transactions.look(self.keys, run, at, may_fail=True).send(self.client)
            assert transactions.store(self.keys, origin, seen, news, sight).send(self.client)

    def skips(self, *seconds_ago: float, reason: str = "another call of the task holds its lock") -> None:
        ended(self.client, *(done("digest", each, Verdict.SKIPPED, reason) for each in seconds_ago))

    def stops(self) -> None:
        """Let the job be due each hour since nine hours ago. An operator has stopped its only run."""
        self.job(times=HOURLY)
        self.put(self.keys.cursor("digest"), Cursor(nominal=next(times_of(HOURLY).after(NOW)), nonce="n"))
        ended(self.client, done("digest", 2 * 86400, Verdict.RELEASED))

    def overlaps(self) -> None:
        skipped = (done("digest", hours * 3600, Verdict.SKIPPED) for hours in range(7, 0, -1))
        ended(self.client, *(msgspec.structs.replace(each, ground=Ground.IN_THE_WAY) for each in skipped))
        self.ends(Verdict.RAN)

    def is_refused(self) -> None:
        sender = json.dumps({"host": "a", "value": "beat slack"})
        self.client.put(self.client.key("elections", NOTIFY, "1", "a"), sender)
        self.put(self.keys.undelivered("slack"), Receipt(at=NOW, error="it answered 503", is_dead=True))

    def nodes(self, *nodes: dict[str, Any] | None) -> None:
        """Let the store's members answer with these fields in their status. None does not answer."""
        ids = [wire.int64(each + 1) for each in range(len(nodes))]
        members = [wire.Member(ID=id, name=f"s{id}") for id in ids]
        answers: list[Answer] = []
        for id, node in zip(ids, nodes, strict=True):
            fields = {"leader": 1, "clock_offset": 0.0, "cluster": self.client.cluster_id()} | (node or {})
            header = wire.ResponseHeader(cluster_id=fields.pop("cluster"), member_id=id)
            answers.append(NoStatus("refused") if node is None else NodeStatus(header=header, **fields))
        self.patch.setattr("jobguard.observe.facts.cluster._members", lambda _: members)
        self.patch.setattr("jobguard.observe.facts.cluster.ask_all", lambda *_: (answers, {}))


@pytest.fixture
def scene(client: Client, monkeypatch: pytest.MonkeyPatch) -> Scene:
    return Scene(client, monkeypatch)


def after(seconds: float) -> datetime:
    return NOW + timedelta(seconds=seconds)
