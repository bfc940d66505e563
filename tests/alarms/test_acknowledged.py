"""An acknowledgement does not carry over to the next time that its cause occurs."""

from datetime import timedelta
from typing import Any

from jobguard.observe.health.concern import Concern, applies
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.problems import Kind
from jobguard.runs.records.alarm import Acknowledgement
from tests.harness.sample_records import NOW, health


def test_an_acknowledgement_ends_with_its_problem() -> None:
    hour = timedelta(hours=1)
    card = Concern(
        kind=Kind.HANGING, urgent=True, subject="digest", state="hanging", text="", jobs=["digest"]
    )
    said = Acknowledgement(by="ann", at=NOW, jobs=["digest"])

    def holds(**facts: Any) -> bool:
        return applies(said, card, {"digest": health("digest", **facts)}, NOW + 1000 * hour)

    assert holds(state="failed", succeeded_at=NOW - hour)
    assert not holds(state="failed", succeeded_at=NOW + hour)
    assert holds(state="hanging", since=NOW - hour, succeeded_at=NOW + hour)
    assert not holds(state="hanging", since=NOW + hour)
    assert holds(state="subtasks failed", since=NOW - hour, succeeded_at=NOW + hour)
    of_the_store = Acknowledgement(by="ann", at=NOW)
    assert [applies(of_the_store, card, {}, NOW + hours * hour) for hours in (23, 25)] == [True, False]


def test_a_job_that_stayed_failed_does_not_silence_the_next_outage() -> None:
    card = Concern(
        kind=Kind.FAILED, urgent=True, subject="2 jobs", state="failed", text="", jobs=["hourly", "monthly"]
    )
    said = Acknowledgement(by="ann", at=NOW, jobs=["monthly"])
    monthly = JobHealth(job="monthly", state="failed")
    for minutes, holds in ((-1, True), (1, False)):
        hourly = JobHealth(job="hourly", state="failed", succeeded_at=NOW + timedelta(minutes=minutes))
        assert applies(said, card, {"hourly": hourly, "monthly": monthly}, NOW + timedelta(days=7)) == holds
