"""Whether a job is well is decided in one place, and does not depend on how many other runs there were."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.errors import Unavailable
from jobguard.etcd.txn import put_op
from jobguard.observe import records_by_job
from jobguard.observe.health.jobs.check import HealthCheck, job_health
from jobguard.observe.health.jobs.lesser_problems import is_slower
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Checkpoint, Open, Verdict
from jobguard.runs.summary.job_summary import JobSummary, Pace, Summarised, add, summed_up
from tests.harness.sample_records import ANN, NOT_SOON, done, ended, occurrence, put, run_of
from tests.observe.sample_jobs import one, took

NIGHTLY = schedules.Definition(task="t", cron=NOT_SOON)


def hang(client: Client, hours: float) -> None:
    """A run of the digest has been going on for some hours."""
    keys = Keys(client.namespace)
    run = run_of(client, "digest", lease=client.grant(600).id)
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        since = msgspec.structs.replace(
            decode(kv.value, Active), since=datetime.now(UTC) - timedelta(hours=hours)
        )
        put(client, key, since, kv.lease)


def test_a_run_hangs_if_it_takes_far_longer_than_usual(client: Client) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    ended(client, *(took(480, 86400 * day) for day in range(5, 1, -1)))
    hang(client, 0.2)
    assert (one(client).state, one(client).running) == ("well", 1)


def test_a_hanging_run_says_what_is_usual_and_what_it_keeps_back(client: Client) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    ended(client, *(took(480, 86400 * day) for day in range(5, 1, -1)))
    ended(client, done("digest", 60, Verdict.SKIPPED), done("digest", 30, Verdict.SKIPPED))
    hang(client, 24.5)
    health = one(client)
    assert (health.state, health.urgent, health.skipped) == ("hanging", True, 2)
    assert health.why == (
        "worker-1 pid 4242 has been running it for 1 d, and it usually takes 8 min; "
        "2 runs were skipped meanwhile."
    )


def test_a_run_hangs_only_if_it_makes_no_progress(client: Client) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    ended(client, *(took(480, 86400 * day) for day in range(5, 1, -1)))
    hang(client, 5)
    key, now = Keys(client.namespace).checkpoint(occurrence("digest", 5)), datetime.now(UTC)
    put(client, key, Checkpoint(value="7", at=now - timedelta(minutes=10), done=4, total=10))
    assert one(client).state == "well"
    put(client, key, Checkpoint(value="7", at=now - timedelta(hours=2), done=4, total=10))
    assert one(client).state == "hanging"
    assert one(client).why.endswith(" Its last checkpoint is 2 h old: 4 of 10 (40%).")


def test_a_late_run_says_why_in_a_sentence(client: Client) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    run = occurrence("digest", 300)
    put(client, Keys(client.namespace).open(run), Open(n=1, r=0, job="digest", nominal=run.nominal, task="t"))
    assert (one(client).state, one(client).why) == ("not published", "The leading beat has not sent it.")


def test_runs_that_a_dead_beat_may_have_sent_are_not_called_unsendable(client: Client) -> None:
    client.put(client.key("elections", "beat", "1", "next"), '{"host":"next"}')
    for job in ("digest", "other"):
        schedules.add(client, job, NIGHTLY, actor=ANN)
        run = Open(n=1, r=0, job=job, nominal=occurrence(job, 300).nominal, task="t", planner="gone")
        put(client, Keys(client.namespace).open(run.occurrence), run)
    (found,) = (each for each in observe.status(client).attention if each.state == "not published")
    assert found.headline == "2 jobs are due, and may not have been sent"
    assert found.text == "No beat has confirmed that it was sent."
    assert "check the broker" in found.fix
    assert "after a takeover" in found.fix


def test_a_new_job_hangs_once_its_next_run_is_due(client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", every_seconds=1e9), actor=ANN)
    hang(client, 0.9)
    assert one(client).state == "new"


def test_a_failure_outlives_any_number_of_other_runs(client: Client) -> None:
    keys = Keys(client.namespace)
    for job in ("digest", "other"):
        schedules.add(client, job, NIGHTLY, actor=ANN)
    ended(client, failed := done("digest", 9000, Verdict.FAILED))
    summary, _ = summed_up(JobSummary(), [failed])
    put(client, keys.summary("digest"), summary)
    put(client, keys.summarised(), Summarised(revision=int(client.put(keys.key("x"), b"").revision)))
    others = [done("other", seconds) for seconds in range(1200)]
    for position in range(0, 1200, 100):
        part = others[position : position + 100]
        client.txn(success=[put_op(keys.done(each.occurrence), encode(each)) for each in part])
    assert [(each.job, each.state) for each in job_health(client).items] == [
        ("digest", "failed"),
        ("other", "well"),
    ]


def test_a_repeated_look_keeps_no_more_than_a_new_one_reads(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a beat of an older version leads, no verdict is summed up."""
    monkeypatch.setattr(records_by_job, "NEWER_MAX", 3)
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    check = HealthCheck(client)
    for day in range(5, 0, -1):
        ended(client, done("digest", 86400 * day, Verdict.FAILED))
        assert check.look().items == job_health(client).items


def test_a_look_that_fails_halfway_loses_no_verdict(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    check = HealthCheck(client)
    check.look()
    ended(client, done("digest", 60, Verdict.FAILED))
    run_of(client, "export", lease=client.grant(600).id)  # its progress takes a second request
    txn = client.txn

    def only_once(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(client, "txn", down)
        return txn(*args, **kwargs)

    def down(*_: Any, **__: Any) -> Any:
        raise Unavailable("the store is down")

    monkeypatch.setattr(client, "txn", only_once)
    with pytest.raises(Unavailable):
        check.look()
    monkeypatch.setattr(client, "txn", txn)
    assert [each.state for each in check.look().items] == ["failed"]


def test_the_first_look_at_a_restored_store_shows_only_its_own_verdicts(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    check, failed = HealthCheck(client), done("digest", 60, Verdict.FAILED)
    ended(client, failed)
    assert [each.state for each in check.look().items] == ["failed"]
    client.delete(Keys(client.namespace).done(Occurrence("digest", failed.nominal)))
    txn = client.txn

    def in_another_cluster(*args: Any, **kwargs: Any) -> Any:
        answer = txn(*args, **kwargs)
        return msgspec.structs.replace(answer, header=msgspec.structs.replace(answer.header, cluster_id=7))

    monkeypatch.setattr(client, "txn", in_another_cluster)
    assert [each.state for each in check.look().items] == ["new"]


def test_a_paused_job_that_failed_still_needs_somebody(client: Client) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    schedules.pause(client, "digest", actor=ANN)
    assert one(client).state == "paused"
    ended(client, done("digest", 60, Verdict.FAILED))
    assert one(client).state == "failed"


@pytest.mark.parametrize(
    ("lately", "before", "at_most", "slower"),
    [
        (960, 480, 500, True),
        (950, 480, 500, False),  # not twice as slow
        (960, 480, 960, False),  # as slow as on a usual day of last month
        (20, 10, 12, True),
        (20.5, 10.25, 12, True),
        (19, 9.1, 12, False),  # a job of seconds: less than ten more
        (3, 0.1, 0.2, False),
    ],
)
def test_a_job_that_takes_far_longer_than_last_month_can_wait(
    lately: float, before: float, at_most: float, slower: bool
) -> None:
    assert is_slower(Pace(lately=lately, before=before, at_most=at_most)) is slower


def test_a_slower_job_is_a_concern_unless_something_worse_is(
    client: Client, api: FlaskClient, pages: FlaskClient
) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)
    pace = Pace(lately=960, before=480, at_most=500)
    summary = add(JobSummary(pace=pace), done("digest", 60))
    put(client, Keys(client.namespace).summary("digest"), summary)
    health = one(client)
    assert (health.state, health.urgent) == ("slower", False)
    assert health.why == "A run takes 16 min this week. In the month before, it took 8 min."
    assert 'state="slower"} 1.0' in api.get("/metrics").text
    assert "See the last 90 days" in pages.get("/").text
    found = next(each for each in observe.status(client).attention if each.job == "digest")
    assert (found.headline, found.text) == ("digest has become slower", health.why)
    assert "90 days" in found.fix
    schedules.pause(client, "digest", actor=ANN)
    assert one(client).state == "paused"
    schedules.resume(client, "digest", actor=ANN)
    ended(client, done("digest", 30, Verdict.FAILED))
    assert one(client).state == "failed"


def test_a_repeated_look_sees_what_was_changed_added_and_deleted(client: Client) -> None:
    keys, check = Keys(client.namespace), HealthCheck(client)
    for job in ("digest", "export"):
        schedules.add(client, job, NIGHTLY, actor=ANN)

    def states() -> dict[str, str]:
        found = {each.job: each.state for each in check.look().items}
        assert found == {each.job: each.state for each in job_health(client).items}
        return found

    assert states() == {"digest": "new", "export": "new"}
    ended(client, done("digest", 60, Verdict.FAILED))
    schedules.pause(client, "export", actor=ANN)
    schedules.add(client, "report", NIGHTLY, actor=ANN)
    assert states() == {"digest": "failed", "export": "paused", "report": "new"}
    client.delete(keys.schedule("digest"))
    client.delete(keys.control("export"))
    schedules.add(client, "another", NIGHTLY, actor=ANN)
    assert states() == {"another": "new", "export": "new", "report": "new"}
