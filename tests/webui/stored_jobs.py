"""Store jobs for the pages to show, and read what the pages have changed."""

from datetime import timedelta

import msgspec

from jobguard import Client, observe, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import StoredSchedule
from tests.harness.sample_records import ANN, NOT_SOON, NOW, done, ended, put


def planned_by_code(client: Client, job: str = "poll", times: str = "every 5000000 us") -> None:
    definition = StoredSchedule(
        job=job,
        task="t.poll",
        text="every 5 s",
        fingerprint=times,
        since=NOW - timedelta(hours=1),
        version=7,
        by="h1",
    )
    put(client, Keys(client.namespace).schedule(job), definition)


def planned_by_hand(client: Client, job: str, cron: str = "30 2 * * *", zone: str = "UTC") -> None:
    schedules.add(client, job, schedules.Definition(task="t.nightly", cron=cron, zone=zone), actor=ANN)


def path_of(job: str) -> str:
    return f"/schedules/{observe.job_id(job)}"


def audits(client: Client) -> list[Audit]:
    found = client.prefix(Keys(client.namespace).prefix("audit")).kvs
    return [decode(kv.value, Audit) for kv in found]


def fail(client: Client, *jobs: str, error: str = "no route to <host>") -> None:
    for job in jobs:
        schedules.add(client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
        ended(client, msgspec.structs.replace(done(job, 60, Verdict.FAILED), error=error))


def add_job(client: Client, customer: int) -> None:
    daily = schedules.Definition(task="t", cron="30 2 * * *", kwargs={"customer": customer})
    schedules.add(client, "digest", daily, actor=ANN)
