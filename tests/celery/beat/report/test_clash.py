"""If two environments meet in one namespace, the one that loses is told."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard import Client, observe
from jobguard.alarms.notify import Notify
from jobguard.celery.beat.namespace import SharedNamespace
from jobguard.celery.beat.report import clash
from jobguard.celery.beat.report.clash import ClashReport, LeasedRecord
from jobguard.cli import main
from jobguard.jobs import host_times
from jobguard.observe.problems import Kind
from jobguard.settings import Settings
from tests.harness.receiver import Receiver, receiver

OBJECTION = SharedNamespace("namespace 'default' has workers on the broker redis://staging")


@pytest.fixture
def alarms() -> Iterator[Receiver]:
    with receiver() as listening:
        yield listening


@pytest.fixture
def report(client: Client, alarms: Receiver, request: pytest.FixtureRequest) -> Iterator[ClashReport]:
    with Client(client.urls, namespace=request.node.name, timeout=60) as own:
        settings = Settings(notify=(alarms.url.replace("http", "json"),))
        yield ClashReport(LeasedRecord(own, "clashes", 3600), [Notify(settings, own)])


def look(report: ClashReport, objection: str) -> None:
    report.look(objection)
    for outbox in report.channels[0].outboxes:
        outbox.round(lambda: None)  # this beat is not the elected sender


def is_shown(report: ClashReport) -> bool:
    status = observe.status(report.stored.client)
    found = [each for each in status.attention if each.kind is Kind.SHARED_NAMESPACE]
    assert all(OBJECTION in each.text and status.state == "trouble" for each in found)
    return bool(found)


def test_status_and_one_alarm_say_so_until_it_is_over(
    report: ClashReport, alarms: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clash, "FAULT_AFTER_S", 0.0)
    look(report, OBJECTION)
    look(report, OBJECTION)
    assert is_shown(report)
    assert [OBJECTION.encode() in each.body for each in alarms.requests] == [True]
    look(report, "")
    assert not is_shown(report)
    assert [b"Recovered" in each.body for each in alarms.requests] == [False, True]


def test_a_passing_objection_is_no_news(
    report: ClashReport, alarms: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clash, "FAULT_AFTER_S", 3600.0)
    look(report, OBJECTION)
    assert not is_shown(report)
    look(report, "")
    assert alarms.requests == []


def test_a_command_that_may_have_run_in_the_other_environment_is_no_success(
    report: ClashReport, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def backup(environment: str) -> Result:
        store = ["--endpoints", report.stored.client.urls[0], "--namespace", report.stored.client.namespace]
        line = ["run", *store, "--once", "backup", "--cron", "* * * * *", "--zone", "UTC"]
        return CliRunner().invoke(main, [*line, "--", "touch", str(tmp_path / environment)])

    monkeypatch.setattr(clash, "FAULT_AFTER_S", 0.0)
    due = datetime.now(UTC).replace(second=0, microsecond=0)
    monkeypatch.setattr(host_times, "planned_time", lambda *_: due)  # also if the next minute begins
    monkeypatch.setattr(host_times, "fits", lambda *_: True)
    look(report, OBJECTION)
    assert backup("staging").exit_code == 0
    production = backup("production")
    assert (production.exit_code, OBJECTION in production.output) == (125, True)
    assert not (tmp_path / "production").exists()
