"""Play the beats, workers and hosts around the operator, by writing their records."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

from msgspec.structs import asdict, replace

from jobguard import Client, schedules
from jobguard.etcd.txn import delete_op, put_op
from jobguard.operate.audited import Actor
from jobguard.runs.after import awaiting
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import Deploy, StoredSchedule
from jobguard.runs.records.worker import Worker, task_digests
from tests.harness.sample_records import NOT_SOON, NOW, put, rejected

ANN = Actor(by="ann", via="test", reason="set up")
TEXTS = ("plain", "<b>bold</b> & 'more'", "日本語 مرحبا", "a/b c?d#e%2F", "x" * 120, '"quoted", =1+1')
ERRORS = ("KeyError: 'price'", "HTTP 503 from <partner>\nsecond line", "")


class World:
    """Also knows which jobs, pauses and values there must be, without asking the store."""

    def __init__(self, client: Client, random: Random) -> None:
        self.client, self.random, self.keys = client, random, Keys(client.namespace)
        self.lease = client.grant(3600).id
        self.editable: list[str] = []
        self.jobs = {"of the code", "of hosts"}
        self.paused: set[str] = set()
        self.values: dict[str, object] = {}
        self.version = 100
        self._count = 0
        self._set_up()

    def _set_up(self) -> None:
        client, keys = self.client, self.keys
        for election, host in (("beat", "beat-1"), ("beat", "beat-2"), ("indexer", "app-1")):
            value = f'{{"host":"{host}","pid":1,"since":"2026-11-24T02:00:00Z"}}'
            client.put(client.key("elections", election, f"{self.lease:x}", host), value, self.lease)
        worker = Worker(worker="celery@w1", host="w1", pid=1, since=NOW, pool="prefork", queues=("celery",))
        put(client, keys.worker(worker.worker), replace(worker, tasks=task_digests(["t"])), self.lease)
        put(client, keys.deploy(), Deploy(version=self.version, registered=NOW, by="beat-1"))
        stored = client.get(keys.schedule(self.add_job()))
        assert stored
        code = replace(decode(stored.value, StoredSchedule), job="of the code", source="code", version=100)
        put(client, keys.schedule(code.job), code)
        with suppress(KeyError), client.once("of hosts", every="1d", zone="UTC"):
            raise KeyError("price")
        rejected(client, self.running_run())
        self.failed_run()
        self.held_lock()
        client.put(client.key("config", "batch"), "500")
        self.values["batch"] = 500

    def text(self) -> str:
        """Return a new name or reason, which may be awkward."""
        self._count += 1
        return f"{self.random.choice(TEXTS)} {self._count}"

    def add_job(self) -> str:
        job = self.text()
        schedules.add(self.client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
        self.added(job)
        return job

    def added(self, job: str) -> None:
        self.editable.append(job)
        self.jobs.add(job)

    def removed(self, job: str) -> None:
        self.editable.remove(job)
        self.jobs.remove(job)
        self.paused.discard(job)

    def editable_job(self) -> str:
        return self.random.choice(self.editable) if self.editable else self.add_job()

    def any_job(self) -> str:
        return self.random.choice(sorted(self.jobs))

    def planned_job(self) -> str:
        """Return a job that beats plan."""
        return self.random.choice(sorted(self.jobs - {"of hosts"}))

    def paused_job(self) -> str:
        if not self.paused:
            self.paused.add(job := self.any_job())
            schedules.pause(self.client, job, actor=ANN)
        return self.random.choice(sorted(self.paused))

    def backfilled_job(self) -> str:
        job = self.add_job()
        schedules.backfill(self.client, job, NOW - timedelta(days=360), NOW, count=1, actor=ANN)
        return job

    def follower(self) -> Occurrence:
        run = self.plan()
        put(self.client, self.keys.open(run.occurrence), awaiting(run, {self.text(): NOW}, NOW))
        return run.occurrence

    def held_lock(self) -> str:
        name, most = self.text(), self.random.choice((1, 2))
        for number in range(3):
            value = f'{{"host":"host-{number}","pid":1,"since":"2026-11-24T02:00:00Z","most":{most}}}'
            self.client.put(self.keys.turn(name, self.lease, f"n{number}"), value, self.lease)
        return name

    def plan(self, job: str = "") -> Open:
        self._count += 1
        nominal = NOW - timedelta(hours=2, seconds=-self._count)
        queue = self.random.choice(("celery", "unread", ""))
        run = Open(
            n=1, r=0, job=job or self.planned_job(), nominal=nominal, task="t", published=1, queue=queue
        )
        put(self.client, self.keys.open(run.occurrence), run)
        return run

    def claim(self, run: Open) -> None:
        since = datetime.now(UTC) - self.random.choice((timedelta(), timedelta(days=400)))  # or it hangs
        claim = Active(n=run.n, r=0, host="w1", pid=2, nonce="x", since=since, worker="celery@w1")
        keys, which = self.keys, run.occurrence
        self.client.txn(
            success=[
                put_op(keys.active(which), encode(claim), self.lease),
                put_op(keys.running(which), encode(claim)),
                put_op(keys.attempt(which, run.n), encode(Attempt(**asdict(claim)))),
            ]
        )

    def end(self, run: Open, verdict: Verdict, error: str = "") -> Done:
        now, keys = datetime.now(UTC), self.keys
        started = now - timedelta(seconds=3) if verdict in (Verdict.RAN, Verdict.FAILED) else None
        done = run.ended(verdict, nonce="x", finished=now, started=started, error=error, host="w1", pid=2)
        gone = [delete_op(of(run.occurrence)) for of in (keys.open, keys.running, keys.active)]
        self.client.txn(success=[*gone, put_op(keys.done(run.occurrence), encode(done))])
        return done

    def running_run(self) -> Occurrence:
        self.claim(run := self.plan())
        return run.occurrence

    def failed_run(self) -> Occurrence:
        """Let the latest run of a new job fail."""
        self.claim(run := self.plan(self.add_job()))
        return self.end(run, Verdict.FAILED, self.random.choice(ERRORS[:2])).occurrence

    def move_on(self) -> None:
        """Plan a run, and start or end some of the open ones, whoever has opened them."""
        self.plan()
        for kv in self.client.prefix(self.keys.prefix("open")).kvs:
            run, chance = decode(kv.value, Open), self.random.random()
            if chance < 0.4:
                verdict = self.random.choice([*Verdict, *[Verdict.RAN] * 6])
                self.end(run, verdict, self.random.choice(ERRORS) if verdict is Verdict.FAILED else "")
            elif chance < 0.7 and not self.client.get(self.keys.active(run.occurrence)):
                self.claim(run)
