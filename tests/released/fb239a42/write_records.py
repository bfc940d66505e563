"""Write the test data of this folder: what a store holds, and what the build that wrote it says of it.

    cd CHECKOUT && .venv/bin/python FOLDER/write_records.py jobguard   # a node's file, and a backup
    cd CHECKOUT && .venv/bin/python FOLDER/write_records.py postgres   # a dump, in FOLDER/postgres

FOLDER is where this file is. The records name the path of CHECKOUT, so put that in /tmp.
CHECKOUT is one of fb239a42, so the imports below are those of that commit. Its beat, worker and library write
the records; only verdicts that take a disaster are written here, with the library's record types.
For the next release, move this file into its folder, and add what that release stores.
"""

import json
import lzma
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import msgspec
from apscheduler.schedulers.background import BackgroundScheduler

HERE = Path(__file__).parent
sys.path[:0] = [os.getcwd(), str(HERE.parent)]

from readings import FLAGS, keys_of, readings  # noqa: E402

from jobguard import Client, Config, observe, schedules  # noqa: E402
from jobguard.apscheduler import OnceExecutor  # noqa: E402
from jobguard.celery.beat.latest_plan import plan_file  # noqa: E402
from jobguard.celery.beat.report.further_messages import FurtherMessages, SentMessages  # noqa: E402
from jobguard.celery.task.pool.claim_journal import ROOT  # noqa: E402
from jobguard.etcd import wire  # noqa: E402
from jobguard.jobs.policy import Policy  # noqa: E402
from jobguard.operate import people  # noqa: E402
from jobguard.operate.acknowledge import acknowledge, close  # noqa: E402
from jobguard.operate.config import put_config, roll_back_config  # noqa: E402
from jobguard.operate.holds import KeptHold  # noqa: E402
from jobguard.runs import claim_endings  # noqa: E402
from jobguard.runs.call_limits import count_drop  # noqa: E402
from jobguard.runs.holds import staying  # noqa: E402
from jobguard.runs.keys import Keys, Occurrence, cluster_name  # noqa: E402
from jobguard.runs.records.alarm import Alarm, RolledBack  # noqa: E402
from jobguard.runs.records.clash import OwnEntries  # noqa: E402
from jobguard.runs.records.config_readers import ReaderReport  # noqa: E402
from jobguard.runs.records.encoding import decode, encode  # noqa: E402
from jobguard.runs.records.failover import JournalEntry  # noqa: E402
from jobguard.runs.records.run import Attempt, Done, Ground, Open, PresumedLost, Verdict  # noqa: E402
from jobguard.runs.records.schedule import Deploy  # noqa: E402
from jobguard.runs.records.worker import Worker, task_digests  # noqa: E402
from tests.harness import postgres, redis_broker  # noqa: E402
from tests.harness.ports import REFUSING  # noqa: E402
from tests.harness.receiver import receiver  # noqa: E402
from tests.harness.sample_records import run_of  # noqa: E402
from tests.harness.stores import eventually, running  # noqa: E402

FIRST = datetime(2026, 11, 24, 2, tzinfo=UTC)
ANN = schedules.Actor(by="ann", via="cli", reason="customers asked")
DEPLOY_S = 25
MONTHS_S = 9_000_000
"""Of leases that are to be there when the data is read: a new leader gives each its full time."""

SHOP = """
import os, sys, django, jobguard
from celery import Celery
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3", "OPTIONS": {"timeout": 60}}
settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, USE_TZ=True)
django.setup()
app = Celery("shop", broker=os.environ["TEST_BROKER"])
app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"

@app.task(name="shop.invoices")
def invoices(month):
    run = jobguard.current()
    run.checkpoint({"after": (run.last_checkpoint or {}).get("after", 0) + 17}, done=17, total=40)
    raise ConnectionError("the printer does not answer")

@app.task(name="shop.stock")
def stock():
    return {"counted": 12}

if __name__ == "__main__":
    from datetime import UTC, datetime
    from django.core.management import call_command
    from django_celery_beat import models

    call_command("migrate", verbosity=0)
    add = models.PeriodicTask.objects.create
    often = models.IntervalSchedule.objects.create(every=5, period="seconds")
    nightly = models.CrontabSchedule.objects.create(minute="30", hour="2", timezone="Europe/Berlin")
    now = models.ClockedSchedule.objects.create(clocked_time=datetime.now(UTC))
    add(name="invoices", task="shop.invoices", args='["december"]', interval=often)
    add(name="stock", task="shop.stock", crontab=nightly, description="Count the stock")
    add(name="opening", task="shop.stock", clocked=now, one_off=True)
"""
"""A project that keeps django-celery-beat, stores checkpoints and sends alarms."""

MAIL = """
import json, os, celery

app = celery.Celery("mail", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BROKER"])
app.conf.beat_schedule = {
    job: {"task": f"mail.{task}", "args": args, "schedule": 1e9}
    for job, (task, args, _) in json.loads(os.environ["TEST_JOBS"]).items()
}
app.conf.jobguard_jobs = {
    "*": {"subtasks_timeout": 1e9},  # so that these runs look the same whenever they are read
    "tolerant": {"subtasks_may_fail": "50%"},
    "silent": {"subtasks_timeout": 1},
    "emptied": {"subtasks_timeout": 3},
    "given up": {"subtasks": "wait", "subtasks_timeout": 3},
    **dict.fromkeys(("waiting", "waited", "waited in vain"), {"subtasks": "wait"}),
}

def note(request, header):
    with open("headers.txt", "a") as file:
        file.write(f"{header} {request.id} {json.dumps(request.get(header))}\\n")

@app.task(name="mail.digest")
def digest(*users):
    for user in users:
        send.apply_async((user,), queue={"away": "unread", "purged": "emptied"}.get(user, "celery"))
    with app.connection_for_write() as broker:
        broker.default_channel.queue_purge("emptied")

@app.task(name="mail.send", bind=True, jobguard={"once": ["user"], "window": "run"})
def send(self, user):
    if user == "gone":
        raise LookupError("no such mailbox")
    if user == "noted":
        note(self.request, "jobguard_subtask")

@app.task(name="mail.workflow", bind=True)
def workflow(self, queue):
    return self.replace(celery.chain(digest.si(), digest.si().set(queue=queue)))

@app.task(name="mail.total", bind=True)
def total(self):
    note(self.request, "jobguard")
    return {"total": 42}
"""
"""A project whose jobs send subtasks, and keep their results."""

MAIL_JOBS = {
    "delivered": ("digest", ["ann", "noted"], "ran"),
    "bounced": ("digest", ["ann", "bob", "gone"], "subtasks failed"),
    "tolerant": ("digest", ["ann", "bob", "gone"], "ran with failures"),
    "queued": ("digest", ["ann", "away"], "subtasks outstanding"),
    "silent": ("digest", ["ann", "away"], "subtasks lost"),
    "emptied": ("digest", ["ann", "purged"], "subtasks not reported"),
    "closed": ("digest", ["gone"], "subtasks failed"),
    "waiting": ("digest", ["ann", "away"], "waiting for subtasks"),
    "waited": ("digest", ["ann", "bob"], "ran"),
    "waited in vain": ("digest", ["ann", "gone"], "failed"),
    "given up": ("digest", ["away"], "lost"),
    "replaced": ("workflow", ["celery"], "ran"),
    "total": ("total", [], "ran"),
}
"""Each job's task, its arguments, and how its run is shown in the end."""
MAIL_INCIDENTS = {"bounced", "silent", "waited in vain", "given up"}

NIGHT = """
import logging, os, celery, jobguard

app = celery.Celery("night", broker=os.environ["TEST_BROKER"])
app.conf.beat_schedule = {
    job: {"task": "night.work", "args": [job], "schedule": 1e9} for job in os.environ["TEST_JOBS"].split()
}
app.conf.jobguard_jobs = {"broken": {"alert_if_running": 3600}}

@app.task(name="night.work")
def work(job):
    logging.getLogger("night").warning("%s has 12 invoices", job)
    if job == "broken":
        raise KeyError("vat")

@app.task(name="night.bill", bind=True)
def bill(self):
    if jobguard.current().nominal_time.microsecond:
        raise self.retry(countdown=5e9)
"""
"""A project with a job that fails, and with one that a deploy removes."""

READER = """
import dataclasses, os, signal, sys, jobguard

@dataclasses.dataclass(frozen=True)
class Database:
    host: str = ""
    port: int = 5432

client = jobguard.Client(sys.argv[1], namespace=sys.argv[2])
database, mail = client.config("db", Database), jobguard.Config("mail", client=client)
mail.on_change(lambda *_: None)
database.value, mail.get("sender")
sys.stdin.read()
os.kill(os.getpid(), signal.SIGKILL)
"""
"""A program that follows the live configuration with a type and without, and is then killed."""


def write(kind: str, folder: Path, target: Path) -> None:
    journal = folder / "journal"
    shutil.copy(HERE.parent / "app.py", folder)  # failed runs store a traceback, which names this file
    with (
        running(kind, folder / "store", extra=FLAGS) as store,
        Client(store.endpoints, timeout=30) as client,
        Client(store.endpoints, namespace="shop", timeout=30) as shop,
        Client(store.endpoints, namespace="mail", timeout=30) as mail,
        Client(store.endpoints, namespace="night", timeout=30) as night,
        Client(store.endpoints, namespace="site", timeout=30) as site,
        Client(store.endpoints, namespace="copy", timeout=30) as copy,
        Client(store.endpoints, namespace="late", timeout=30) as late,
    ):
        with project("app", folder, TEST_STORE=store.endpoints[0], TEST_JOURNAL=str(journal)):
            eventually(
                lambda: journal.exists() and len(journal.read_text().splitlines()) > 8, 60, "some bodies"
            )
        shutil.copy(plan_file(str(folder / "beat")), target / "latest-plan.json")
        with_django(shop, folder)
        with_subtasks(mail, folder)
        shutil.copy(folder / "headers.txt", target)
        with_a_bad_night(night, folder, target if kind == "postgres" else None)
        with_apscheduler(site)
        by_hand(client)
        by_programs(client)
        disasters(client)
        after_a_restore(copy)
        late_outcomes(late, target)
        with_readers(late)
        leftovers(client, store.endpoints[0])
        eventually(lambda: only_long_leases_are_left(client), 60, "the end of the beat's and worker's leases")
        record(target, client, shop, mail, night, copy, late)
        if kind == "postgres":
            (target / "records.sql.xz").write_bytes(lzma.compress(dump(store.endpoints[0])))
            return
        backup = [sys.executable, "-m", "jobguard_store", "backup", "--endpoints", store.endpoints[0]]
        subprocess.run([*backup, str(folder / "backup")], check=True, timeout=60)
    with tarfile.open(target / "records.tar.xz", "w:xz") as data:
        data.add(folder / "store" / "s1", "s1")
        data.add(folder / "backup", "backup")


def dump(url: str) -> bytes:
    """Return the schema with its data, as SQL that needs no psql."""
    programs, _, how = postgres._installation()
    command = [programs / "pg_dump", "--schema=jobguard", "--no-owner", "--inserts", url]
    lines = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=60, **how).stdout
    return b"".join(each for each in lines.splitlines(keepends=True) if not each.startswith(b"\\"))


@contextmanager
def project(app: str, folder: Path, **variables: str) -> Iterator[None]:
    """Run a broker, a beat and a worker."""
    with redis_broker.running(folder) as redis:
        environment = {**os.environ, "TEST_BROKER": redis.url, **variables}
        celery = [sys.executable, "-m", "celery", "-A", app]
        commands = [[*celery, "beat", "--pidfile=", "-s", str(folder / "beat")], [*celery, "worker", "-c2"]]
        processes = [subprocess.Popen(each, env=environment, cwd=folder) for each in commands]
        try:
            yield
        finally:
            for process in processes:
                process.terminate()
                process.wait(60)


def with_django(client: Client, folder: Path) -> None:
    """A kept scheduler's jobs, checkpoints, and alarms: one service accepts them, and one is unreachable."""
    (folder / "shop.py").write_text(SHOP)
    environment = os.environ | {"TEST_BROKER": "memory://"}
    subprocess.run([sys.executable, "shop.py"], cwd=folder, env=environment, check=True, timeout=120)
    about = {"owner": "billing", "runbook": "https://wiki.example/invoices", "alert_after": 2}
    with (
        receiver() as chat,
        project(
            "shop",
            folder,
            JOBGUARD_ENABLED="1",
            JOBGUARD_ENDPOINTS=client.urls[0],
            JOBGUARD_NAMESPACE=client.namespace,
            JOBGUARD_JOBS=json.dumps({"invoices": about, "stock": {"spread": 600}}),
            JOBGUARD_RECORD_OUTPUT="1",
            JOBGUARD_UI_URL="https://jobs.example",
            JOBGUARD_NOTIFY=f"json://127.0.0.1:{chat.port} xml://{REFUSING}",
            JOBGUARD_WEBHOOK=f"http://{REFUSING}",
            JOBGUARD_WEBHOOK_SECRET="whsec_" + "A" * 43 + "=",
        ),
    ):
        for kind in ("alarms", "delivered", "undelivered", "events"):
            eventually(lambda kind=kind: client.prefix(Keys("shop").prefix(kind)).kvs, 100, kind)
        acknowledge(client, "invoices", actor=ANN)
        alarms = Keys("shop").prefix("alarms")
        eventually(
            lambda: any(decode(kv.value, Alarm).acknowledged_at for kv in client.prefix(alarms).kvs),
            100,
            "the message about the acknowledgement",
        )


def with_subtasks(client: Client, folder: Path) -> None:
    """Runs in each state that subtasks can cause, and their incidents, which no operator has acknowledged.

    Also a closed problem, an encrypted result, and an open run whose job has changed.
    """
    (folder / "mail.py").write_text(MAIL)

    def start(job: str, shown_as: str) -> None:
        id = observe.run_id(schedules.trigger(client, job, actor=ANN))
        eventually(lambda: observe.run(client, id).shown_as == shown_as, 90, f"{job} is {shown_as}")

    def workflow(queue: str) -> schedules.Definition:
        return schedules.Definition(task="mail.workflow", args=[queue], at=datetime(2199, 1, 1, tzinfo=UTC))

    where = {"JOBGUARD_ENDPOINTS": client.urls[0], "JOBGUARD_NAMESPACE": client.namespace}
    with (
        receiver() as chat,
        receiver() as hook,
        project(
            "mail",
            folder,
            JOBGUARD_ENABLED="1",
            JOBGUARD_NOTIFY=f"json://127.0.0.1:{chat.port}",
            JOBGUARD_WEBHOOK=hook.url,
            JOBGUARD_WEBHOOK_SECRET="whsec_" + "A" * 43 + "=",
            TEST_JOBS=json.dumps(MAIL_JOBS),
            **where,
        ),
    ):
        eventually(lambda: len(observe.schedules(client).items) >= len(MAIL_JOBS), 60, "the deploy")
        for job, (_, _, shown_as) in MAIL_JOBS.items():
            start(job, shown_as)
        schedules.add(client, "changed", workflow("unread"), actor=ANN)
        start("changed", "waiting for workflow")
        schedules.change(client, "changed", workflow("celery"), actor=ANN)
        close(client, "closed", actor=ANN)
        eventually(lambda: reported(client) == MAIL_INCIDENTS, 120, "the alarms")


def with_a_bad_night(client: Client, folder: Path, journal_to: Path | None) -> None:
    """Setbacks and their report, a silence, a job that is gone, a hold until a restart, a claim journal.

    Also the log of a successful run.
    """
    (folder / "night.py").write_text(NIGHT)
    keys = Keys(client.namespace)
    with receiver() as chat:
        variables = {
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": client.urls[0],
            "JOBGUARD_NAMESPACE": client.namespace,
            "JOBGUARD_NOTIFY": f"json://127.0.0.1:{chat.port}",
            "JOBGUARD_RECORD_ALL_LOGS": "1",
        }
        with project("night", folder, TEST_JOBS="broken fine former", **variables):
            eventually(lambda: len(observe.schedules(client).items) >= 3, 60, "the deploy")
        with project("night", folder, TEST_JOBS="broken fine", **variables):
            eventually(lambda: client.get(keys.key("gone", "former")), 60, "the second deploy")
            for job in ("broken", "fine", "broken"):
                id = observe.run_id(schedules.trigger(client, job, actor=ANN))
                eventually(lambda id=id: observe.run(client, id).verdict in ("ran", "failed"), 60, job)
                if job == "fine" and journal_to:
                    copy_journal(observe.run(client, id).nominal_time, journal_to / "journal")
            eventually(lambda: reported(client) == {"broken"}, 120, "the alarm")
            eventually(lambda: client.get(keys.key("named-setbacks")), 60, "the record of the report")
            acknowledge(client, "broken", actor=ANN, until=datetime(2199, 1, 1, tzinfo=UTC))
            with_a_backlog(client)
            kept = KeptHold(client, ANN, lasts=timedelta(hours=1), ttl_s=10)
            eventually(lambda: kept.standstill().is_obeyed, 60, "the beat's confirmation")
            old_workers = tuple(staying(kept.standstill().workers))
            assert old_workers
            kept.detach(timedelta(days=60_000), old_workers=old_workers)


def with_a_backlog(client: Client) -> None:
    """Regular runs that wait for a backfill, whose task retries in the next century."""
    schedules.add(client, "bill", schedules.Definition(task="night.bill", every_seconds=3), actor=ANN)
    schedules.backfill(client, "bill", FIRST, FIRST + timedelta(seconds=6), count=2, actor=ANN)

    def waiting() -> list[Open]:
        runs = (decode(kv.value, Open) for kv in client.prefix(Keys("night").prefix("open", "bill")).kvs)
        return [each for each in runs if (each.trigger, each.overlap) == ("schedule", "wait")]

    eventually(lambda: waiting()[1:], 60, "the backlog")
    last = schedules.Definition(task="night.bill", at=datetime(2199, 1, 1, tzinfo=UTC))
    schedules.change(client, "bill", last, actor=ANN)


def with_apscheduler(client: Client) -> None:
    """Runs that no process has started: some are recorded as missed, and later ones are only passed over."""

    def count(verdict: str) -> int:
        return sum(run.verdict == verdict for run in observe.runs(client).items)

    def serve_until(condition: Callable[[], object]) -> None:
        scheduler = BackgroundScheduler(timezone=UTC, executors={"default": OnceExecutor(client)})
        scheduler.add_job(int, "interval", seconds=10, id="sync", misfire_grace_time=3)
        scheduler.start()
        try:
            eventually(condition, 150)
        finally:
            scheduler.shutdown()

    serve_until(lambda: count("ran"))
    time.sleep(DEPLOY_S)
    serve_until(lambda: count("missed") >= 2)
    time.sleep(DEPLOY_S)
    ran = count("ran")
    serve_until(lambda: count("ran") > ran)


def copy_journal(planned: datetime, target: Path) -> None:
    """Copy the journal that has the claim of this run."""
    (journal,) = {
        file.parent
        for file in ROOT.glob("jobguard-claims-*/[0-9]*")
        if decode(file.read_bytes(), JournalEntry).run.nominal == planned
    }
    shutil.copytree(journal, target, dirs_exist_ok=True)


def reported(client: Client) -> set[str]:
    alarms = client.prefix(Keys(client.namespace).prefix("alarms")).kvs
    return {job for kv in alarms for job in decode(kv.value, Alarm).jobs} - {"closed"}


def by_hand(client: Client) -> None:
    """What operators make, change, pause and start at run time."""
    nightly = schedules.Definition(
        task="app.nightly",
        cron="30 2 * * *",
        zone="Europe/Berlin",
        dst="once",
        kwargs={"to": "all", "token": "s3cr3t"},
        policy={"overlap": "queue-one"},
    )
    schedules.add(client, "nightly/Zürich", nightly, actor=ANN)
    schedules.add(client, "poll", schedules.Definition(task="app.poll", every_seconds=90), actor=ANN)
    schedules.change(client, "poll", schedules.Definition(task="app.poll", every_seconds=60), actor=ANN)
    shifted = schedules.Definition(task="app.poll", every_seconds=3600, offset_seconds=420)
    schedules.add(client, "hourly", shifted, actor=ANN)
    once = schedules.Definition(task="app.move", at=datetime(2199, 1, 1, tzinfo=UTC))
    schedules.add(client, "move", once, actor=ANN)
    schedules.add(client, "gone", once, actor=ANN)
    schedules.remove(client, "gone", actor=ANN)
    month_end = schedules.Definition(
        task="app.poll", cron="0 6 L * *", until=datetime(2199, 1, 1, tzinfo=UTC)
    )
    schedules.add(client, "month end", month_end, actor=ANN)
    schedules.pause(client, "poll", actor=ANN)
    schedules.pause(client, "nightly/Zürich", actor=ANN, until=datetime(2199, 1, 1, tzinfo=UTC))
    schedules.pause(client, "work", actor=ANN)
    schedules.resume(client, "work", actor=ANN)
    schedules.trigger(client, "work", actor=ANN)
    schedules.trigger(client, "hourly", actor=ANN, key="a request that may be repeated")
    people.add(client, "bob", "viewer", actor=ANN)
    window = FIRST - timedelta(days=2), FIRST
    count = schedules.preview_backfill(client, "nightly/Zürich", *window).count
    schedules.backfill(client, "nightly/Zürich", *window, count=count, actor=ANN)
    put_config(client, "digest/sender", "digest@example.org", actor=ANN)
    config = Config("digest", client=client)
    config["limits/per day"] = {"mails": 5000, "note": "süß"}
    config.close()


class Database(msgspec.Struct, frozen=True):
    host: str = ""
    port: int = 5432


def by_programs(client: Client) -> None:
    """What users' own programs store: a job that hosts start themselves, and configuration with types."""
    client.once("rollup", every="1d", zone="UTC")(lambda: None)()
    database = client.config("db", Database)
    database.update(host="db1", port=5433)
    database.close()


def disasters(client: Client) -> None:
    """A run of each verdict, the last of them still on their way."""
    keys = Keys(client.namespace)
    for number, verdict in enumerate(Verdict):
        run = Occurrence("report", FIRST + timedelta(minutes=number))
        opened = Open(n=2, r=1, job=run.job, nominal=run.nominal, task="app.report", lost=1, reruns=3)
        finished = run.nominal + timedelta(seconds=9)
        done = opened.ended(verdict, nonce="done", finished=finished, reason="as told", token=77)
        client.put(keys.done(run), encode(done))
    for n, r, outcome in ((1, 0, "lost"), (2, 0, "retry"), (2, 1, "")):
        attempt = Attempt(
            n=n,
            r=r,
            host="host-1",
            pid=4242,
            nonce=f"{n}{r}",
            since=run.nominal + timedelta(seconds=n + r),
            worker="celery@host-1",
            task_id=f"4711-{n}",
            outcome=outcome,
            ended=run.nominal + timedelta(seconds=n + r + 1) if outcome else None,
        )
        client.put(keys.attempt(run, n, r), encode(attempt))
    run = Occurrence("report", FIRST + timedelta(hours=1))
    retried = Open(
        n=1,
        r=2,
        job=run.job,
        nominal=run.nominal,
        task="app.report",
        retry_at=datetime(2199, 1, 1, tzinfo=UTC),
        published=1,
        published_at=run.nominal,
    )
    client.put(keys.open(run), encode(retried))


def after_a_restore(client: Client) -> None:
    """A deploy in place of a backup's, a rollback, a stalled worker, and messages that did not leave."""
    keys = Keys(client.namespace)
    restored = Deploy(version=42, registered=FIRST, by="production-1 pid 7")
    later = FIRST + timedelta(days=1)
    client.put(
        keys.deploy(), encode(Deploy(version=3, registered=later, by="copy-1 pid 7", restored=restored))
    )
    rollback = RolledBack(at=later, cluster=cluster_name(client.cluster_id()), seen=900, found=700)
    client.put(keys.rolled_back(), encode(rollback))
    worker = Worker(
        worker="celery@copy-1",
        host="copy-1",
        pid=8,
        since=later,
        queues=("celery",),
        tasks=task_digests(["copy.bill"]),
        stall="waits for the result backend, which does not answer",
    )
    client.put(keys.worker(worker.worker), encode(worker), lease=client.grant(MONTHS_S).id)
    for job, verdict, ground in (
        ("unconfirmed", Verdict.UNCLAIMED, Ground.UNCONFIRMED),
        ("tenants", Verdict.RAN, ""),
    ):
        opened = Open(n=1, r=0, job=job, nominal=later, task="copy.bill")
        done = opened.ended(verdict, nonce="done", finished=later, reason="as told", ground=ground)
        client.put(keys.done(opened.occurrence), encode(done))
    further = FurtherMessages(client.namespace)
    job = SimpleNamespace(task="copy.bill", policy=Policy())
    further.note(Occurrence("tenants", later), job, SentMessages(3, 2, "the broker is down"))
    further.store(client)


def late_outcomes(client: Client, target: Path) -> None:
    """Runs of a worker that was cut off, and calls that their limit has dropped.

    One run has finished after it was given up. The other is presumed lost, and its outcome is in a file.
    """
    keys = Keys(client.namespace)
    client.put(keys.deploy(), encode(Deploy(registered=FIRST, by="late-1 pid 7")))

    def cut_off(job: str) -> tuple[Open, Attempt, int, wire.TxnRequest]:
        lease = client.grant(MONTHS_S).id
        run = run_of(client, job, lease=lease)
        opened = decode(client.get(keys.open(run)).value, Open)
        attempt = decode(client.get(keys.attempt(run, 1)).value, Attempt)
        token = int(client.get(keys.active(run)).create_revision)
        client.revoke(lease)
        done = opened.ended(Verdict.RAN, nonce="x", finished=datetime.now(UTC), token=token)
        step = claim_endings.finish(
            keys, run, token=token, done=done, attempt=attempt, counts_late=True, is_complete=True
        )
        return opened, attempt, token, step.request

    def lost(opened: Open) -> Done:
        return opened.ended(Verdict.LOST, nonce="beat", finished=datetime.now(UTC), reason="as told")

    opened, attempt, _, finish = cut_off("export")
    run = opened.occurrence
    client.put(keys.attempt(run, 1), encode(msgspec.structs.replace(attempt, outcome="lost")))
    client.put(keys.done(run), encode(lost(opened)))
    for key in (keys.open(run), keys.running(run)):
        client.delete(key)
    client.txn(finish.compare, finish.success, finish.failure)

    opened, _, token, finish = cut_off("digest")
    mark = PresumedLost(done=lost(opened), until=datetime(2199, 1, 1, tzinfo=UTC), claim=token)
    client.put(keys.open(opened.occurrence), encode(msgspec.structs.replace(opened, presumed_lost=mark)))
    (target / "left-outcome.json").write_bytes(wire.encode(finish))

    client.txn(success=[count_drop(keys, "late.thumbnail", FIRST, client.grant(MONTHS_S).id)])


def with_readers(client: Client) -> None:
    """The reports of two readers, of which one refuses a value. Also a rollback of the configuration."""

    def reports() -> list[ReaderReport]:
        stored = client.prefix(Keys(client.namespace).prefix("config-readers")).kvs
        return [decode(kv.value, ReaderReport) for kv in stored]

    put_config(client, "db/host", "db1", actor=ANN)
    for sender in ("digest@example.org", "a mistake"):
        put_config(client, "mail/sender", sender, actor=ANN)
    roll_back_config(client, "mail/sender", actor=ANN)
    command = [sys.executable, "-c", READER, client.urls[0], client.namespace]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        eventually(lambda: sum(report.count for report in reports()) == 2, 60, "both reports")
        put_config(client, "db/port", "many", actor=ANN)
        eventually(lambda: any(report.failure for report in reports()), 60, "the refusal")


def leftovers(client: Client, url: str) -> None:
    """Of processes that died: a lock, a run and a standby's own entries, until their leases end."""
    entries = OwnEntries(beat="host-2:4243", jobs=["weekly digest"])
    client.put(
        Keys("night").key("own-entries", entries.beat), encode(entries), lease=client.grant(MONTHS_S).id
    )
    run_of(client, "import", lease=client.grant(MONTHS_S).id)
    take = f"jobguard.Client(sys.argv[1]).lock('stocktaking', ttl={MONTHS_S}).acquire()"
    subprocess.run(
        [sys.executable, "-c", f"import os, sys, jobguard; {take}; os._exit(0)", url], check=True, timeout=60
    )


def only_long_leases_are_left(client: Client) -> bool:
    return all(client.time_to_live(kv.lease).TTL > 3600 for kv in client.prefix("").kvs if kv.lease)


def record(target: Path, client: Client, *others: Client) -> None:
    """What this build says of it all."""
    (target / "keys.txt").write_text("\n".join(keys_of(client)) + "\n")
    (target / "readings.txt").write_text("\n".join(readings(client)) + "\n")
    for other in others:
        (target / f"readings-{other.namespace}.txt").write_text("\n".join(readings(other)) + "\n")


if __name__ == "__main__":
    (kind,) = sys.argv[1:]
    (target := {"jobguard": HERE, "postgres": HERE / "postgres"}[kind]).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        write(kind, Path(folder), target)
