"""Furnish the world so that the pages offer all their forms, and see what a form has written."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from jobguard import observe, schedules
from jobguard.operate.acknowledge import acknowledge
from jobguard.operate.config import put_config
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.records.subtasks import Failing, Tally
from tests.harness.config_readers import silent_reader
from tests.harness.sample_records import NOW, done, ended, put
from tests.webui.random_operator.world import ANN, World

USERS = ("eu", "us", "asia")
DAILY = schedules.Definition(task="t", cron="0 12 * * *")


def accounts() -> list[dict[str, str]]:
    return [{"user": user, "password": f"secret of {user}"} for user in USERS]


def zone_at_noon(hours_east: int = 0) -> str:
    """Return a zone in which it is between 12:00 and 13:00 now, or so many hours later."""
    return f"UTC{12 - datetime.now(UTC).hour + hours_east:+03}:00"


def nightly_job(world: World, *, hour: int, dst: str = "") -> str:
    """Store a job that has had its latest run, in a zone in which it is noon."""
    job = world.text()
    last = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=(12 - hour) % 24)
    definition = replace(DAILY, cron=f"0 {hour} * * *", zone=zone_at_noon(), dst=dst)
    put(
        world.client,
        world.keys.schedule(job),
        definition.record(job, by="ann", since=last - timedelta(days=9)),
    )
    put(world.client, world.keys.cursor(job), Cursor(nominal=last, nonce="x"))
    return job


def furnish(world: World) -> None:
    client = world.client
    world.held_lock()
    world.plan("of the code")
    world.claim(world.plan(world.add_job()))
    world.end(world.plan(world.add_job()), Verdict.RELEASED)
    world.failed_run()
    world.follower()
    world.backfilled_job()
    acknowledge(client, world.failed_run().job, actor=ANN)
    acknowledge(client, world.add_job(), actor=ANN, until=NOW + timedelta(days=7))
    for _ in range(2):
        schedules.pause(
            client, world.add_job(), actor=schedules.Actor(by="ann", via="test", reason=world.text())
        )
    subtasks = Failing(nominal=NOW, sent=2, failed=1, error="no such mailbox", since=NOW, at=NOW)
    sender = done(world.add_job(), 0)
    ended(client, sender)
    put(client, world.keys.subtasks(sender.occurrence), Tally(sent=2, succeeded=1, failed=1))
    put(client, world.keys.failed_subtasks(sender.job), subtasks)
    schedules.add(client, world.text(), replace(DAILY, kwargs={"accounts": accounts()}), actor=ANN)
    put_config(client, f"mail/{world.random.randrange(10**6)}", accounts(), actor=ANN)
    put_config(client, "mail/port", 25, actor=ANN)
    silent_reader(client, "web3", "mail")
    removed = world.text()
    schedules.add(client, removed, DAILY, actor=ANN)
    schedules.change(client, removed, replace(DAILY, owner="bob"), actor=ANN)
    schedules.remove(client, removed, actor=ANN)
    older = replace(
        DAILY.record("of the code", by="beat-1", since=NOW), version=observe.deploy(client).version - 1
    )
    installed = Audit(
        at=NOW,
        by="beat-1",
        action="install",
        reason="deploy",
        target="schedule of the code",
        after=encode(older).decode(),
    )
    put(client, world.keys.audit(datetime.now(UTC), "deploy"), installed)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """What the store has, apart from the audit log and the keys of forms that were sent."""

    world: World
    values: dict[bytes, bytes]

    @classmethod
    def of(cls, world: World) -> Snapshot:
        keys = world.keys
        logs = keys.prefix("audit"), keys.prefix("asked")
        stored = world.client.prefix(keys.prefix("audit").removesuffix(b"audit/")).kvs
        return cls(world, {kv.key: kv.value for kv in stored if not kv.key.startswith(logs)})

    def written(self) -> set[bytes]:
        """Return the keys that were added, changed or deleted since."""
        return {key for key, _ in self.values.items() ^ Snapshot.of(self.world).values.items()}

    def overwritten(self) -> set[bytes]:
        return self.written() & self.values.keys()
