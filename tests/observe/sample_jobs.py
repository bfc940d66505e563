"""Jobs and verdicts for the tests of health and of its pages."""

from datetime import timedelta

import msgspec

from jobguard import Client, schedules
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.runs.records.run import Done, Verdict
from tests.harness.sample_records import NOT_SOON, done

YEARLY = schedules.Definition(task="t", cron=NOT_SOON)


def failed(job: str, seconds_ago: float, error: str) -> Done:
    return msgspec.structs.replace(done(job, seconds_ago, Verdict.FAILED), error=error)


def one(client: Client, job: str = "digest") -> JobHealth:
    return next(each for each in job_health(client).items if each.job == job)


def took(seconds: float, seconds_ago: float) -> Done:
    record = done("digest", seconds_ago)
    return msgspec.structs.replace(record, finished=record.nominal + timedelta(seconds=seconds))
