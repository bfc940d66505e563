"""A standby reports the entries that the leader lacks, once a deploy can no longer explain that."""

from collections.abc import Iterator
from datetime import timedelta

import pytest

from jobguard.celery.beat.report.clash import LeasedRecord
from jobguard.celery.beat.report.own_entries import OwnEntriesReport
from jobguard.client import Client
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Deploy
from tests.celery.stage import START, Stage, job, operators

OWN = {"often": job("often", 3), "nightly": job("nightly", 86400), "shared": job("shared", 3)}


@pytest.fixture
def own(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        yield client


def reported(report: OwnEntriesReport, seconds: int, *planned: str) -> list[str]:
    report.look(OWN, ("shared", *planned), START + timedelta(seconds=seconds))
    return [
        name for each in Reader(report.stored.client).records("own-entries", OwnEntries) for name in each.jobs
    ]


def test_an_entry_is_reported_after_ten_minutes_or_ten_times_until_it_is_planned(own: Client) -> None:
    report = OwnEntriesReport(LeasedRecord(own, "own-entries", 3600), 0)
    found = [reported(report, seconds) for seconds in (0, 29, 30, 599, 600)]
    assert found == [[], [], ["often"], ["often"], ["nightly", "often"]]
    assert reported(report, 610, "often", "nightly") == []


@pytest.mark.parametrize(("version", "counts"), [(40, False), (41, True), (42, False), (43, True)])
def test_an_outdated_version_is_no_news(own: Client, version: int, counts: bool) -> None:
    own.put(Keys(own.namespace).deploy(), encode(Deploy(version=41, over=42, registered=START)))
    report = OwnEntriesReport(LeasedRecord(own, "own-entries", 3600), version)
    assert (reported(report, 0), bool(reported(report, 600))) == ([], counts)
