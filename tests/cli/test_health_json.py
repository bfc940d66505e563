"""JSON keeps the fields that were released, and gets a new one only on purpose."""

import json

import msgspec
from msgspec.structs import asdict

from jobguard.cli.health_json import health_json
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.jobs.episode import Episode
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.runs.summary.setbacks import Setback
from tests.harness.sample_records import NOW, health

FAILED = health(
    "digest",
    "failed",
    since=NOW,
    episode=Episode(since=NOW, failed=1, runs=2),
    setbacks=[Setback(what="failed", due=NOW, at=NOW)],
)


def test_a_jobs_health_has_its_50_promised_fields() -> None:
    printed, whole = (json.loads(msgspec.json.encode(each)) for each in (health_json(FAILED), FAILED))
    assert len(printed) == 50
    assert printed == {name: whole[name] for name in printed}
    assert health_json(health("digest", "well"))["episode"] is None


def test_a_new_field_of_a_jobs_health_stays_internal() -> None:
    class Later(JobHealth, frozen=True, kw_only=True):
        is_internal: bool = True

    assert health_json(Later(**asdict(FAILED))) == health_json(FAILED)


def test_a_field_of_a_concern_or_a_route_is_a_promise() -> None:
    """Commands and REST print these two whole. Keep what only a decision needs out of them."""
    assert " ".join(Concern.__struct_fields__) == (
        "cause kind urgent subject state headline text since job jobs followers run_id lock_id error "
        "by_hosts started_by route paused_by paused_why paused_until fix "
        "repeat_warning acknowledged is_routine"
    )
    assert (
        " ".join(Route.__struct_fields__)
        == "task queue consumers knowing busy silent finishing stalled problem text"
    )
