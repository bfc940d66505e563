"""An acknowledgement ends with its problem, also if no alarms are set up."""

from collections.abc import Iterator
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from jobguard import Client, observe, schedules
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.report.acknowledgements import EndedAcknowledgements
from jobguard.observe.problems import Kind
from jobguard.operate.acknowledge import acknowledge
from jobguard.runs.keys import Keys
from jobguard.runs.transaction_parts import Fence
from tests.harness.sample_records import ANN, NOT_SOON


@pytest.fixture
def own(client: Client) -> Iterator[Client]:
    with Client(client.urls, namespace=uuid4().hex, timeout=30) as apart:
        yield apart


def problem(client: Client, kind: Kind) -> observe.Concern:
    return next(concern for concern in observe.status(client).attention if concern.kind is kind)


def test_an_old_acknowledgement_does_not_cover_a_new_outage(own: Client) -> None:
    schedules.add(own, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    acknowledge(own, problem(own, Kind.NO_LEADER).cause, actor=ANN)
    beat = own.election("beat", 300)
    beat.campaign()
    term = LeaderStore(own, Keys(own.namespace), Fence(b"term", 1), lambda: datetime.now(UTC))
    EndedAcknowledgements(own).round(term)
    beat.resign()
    assert problem(own, Kind.NO_LEADER).acknowledged is None


def test_an_acknowledgement_stays_for_as_long_as_its_problem(own: Client) -> None:
    for job in ("digest", "report"):
        schedules.add(own, job, schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    schedules.pause(own, "digest", actor=ANN)
    acknowledge(own, problem(own, Kind.PAUSED).cause, actor=ANN)
    EndedAcknowledgements(own).delete()
    assert problem(own, Kind.PAUSED).acknowledged
    schedules.resume(own, "digest", actor=ANN)
    EndedAcknowledgements(own).delete()
    schedules.pause(own, "report", actor=ANN)
    assert problem(own, Kind.PAUSED).acknowledged is None
