"""Claims, reports and deliveries of a pool process, for a main process without a pool."""

import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context

from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.shared_files import Activity, ReportFile
from jobguard.celery.worker.main_process import MainProcess
from jobguard.runs import claims
from jobguard.runs.claims import Claimed
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.header import header
from jobguard.runs.records.run import Attempt
from tests.harness.workers import Bench


def claim(bench: Bench, main: MainProcess, report: ReportFile, child: str = "") -> Occurrence:
    """Claim a run for the process of this report."""
    lease = main.shared.lease.id
    occurrence = bench.plan("work", "run_once")
    attempt = Attempt(n=1, r=0, host="here", pid=1, nonce="a" * 32, since=datetime.now(UTC), child=child)
    report.write(Activity.NOTHING, attempt.nonce, lease)
    step = claims.claim(bench.keys, occurrence, attempt, lease=lease)
    assert isinstance(step.read(bench.client.txn(step.compare, step.success, step.failure)), Claimed)
    report.write(Activity.STOPPABLE, attempt.nonce, lease)
    return occurrence


TASK = SimpleNamespace(name="run_once", app=Celery(set_as_current=False), time_limit=60, soft_time_limit=50)
SOME_RUN = Occurrence("work", datetime(2026, 11, 24, 2, tzinfo=UTC))


def request_of(run: Occurrence, retries: int = 0) -> Context:
    return Context(id="1", retries=retries, hostname="w1@test", jobguard=header("default", run, 1))


def delivery(run: Occurrence, retries: int = 0) -> Delivery:
    request = request_of(run, retries)
    return Delivery.read(TASK, request, request.jobguard)


def deaths(told: list[Any]) -> list[Death | None]:
    return [found and found[0] for found in told]


@pytest.fixture
def report(main: MainProcess) -> Iterator[ReportFile]:
    process = subprocess.Popen(["sleep", "600"])
    try:
        yield main.shared.directory.new_report_file(process.pid)
    finally:
        process.kill()
        process.wait()
