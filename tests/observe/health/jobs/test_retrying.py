"""A job that is retrying says so, with its latest error. An alarm comes only if that lasts unusually long."""

import json
from datetime import timedelta
from html import unescape
from typing import Any

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import observe
from jobguard.alarms.webhook import news
from jobguard.runs import claim_endings, claims
from jobguard.runs.holds import Hold
from jobguard.runs.keys import HOLD, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Attempt, Outcome, Verdict
from jobguard.runs.records.subtasks import Series
from jobguard.runs.subtasks.counting import SubtaskReport, SubtaskRetry
from jobguard.runs.subtasks.retries import FOLLOWED_MAX
from tests.harness.sample_records import NOW, done, ended
from tests.observe.fan_outs import fan_out, outcome, store
from tests.observe.problem_cases import many_retries
from tests.observe.scene import Scene, kind, scene  # noqa: F401

# ruff: noqa: F811 - the fixtures' names

ERROR = "ConnectionError: the partner refuses <our> key"
DAY_S = 86400
WELL: tuple[str, list[str], list[str]] = ("well", [], [])
RETRYING: tuple[str, list[str], list[str]] = ("well", ["retrying"], [])
TOO_LONG = ("trouble", ["keeps retrying"], ["hanging"])
SUBTASKS_TOO_LONG = ("trouble", ["subtasks keep retrying"], ["hanging"])


@pytest.fixture(autouse=True)
def time_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    """The records count from `NOW`, which may be minutes ago. A retry that is due soon must not be late."""
    monkeypatch.setattr("jobguard.etcd.client.EtcdClient.store_time", lambda _: NOW)


def standing(scene: Scene) -> tuple[str, list[str], list[str]]:
    """Return what `status` says, and the events for the webhook."""
    status, view = observe.status(scene.client), observe.overview(scene.client)
    events = [each.event for each in news(view.health, {}, view.at)]
    return status.state, [each.kind for each in status.attention], events


def test_the_time_in_a_hold_does_not_count_as_retrying(scene: Scene) -> None:
    retries(scene, 8, 120)
    assert standing(scene) == TOO_LONG
    since = NOW - timedelta(minutes=10)
    hold = Hold(
        id="1", by="ann", since=since, covers_from=since, until=NOW - timedelta(minutes=1), ended=True
    )
    scene.client.put(scene.keys.key(HOLD, "record"), encode(hold))
    assert "keeps retrying" not in standing(scene)[1]


# --- the scheduled task ---------------------------------------------------------------------------


def claim(scene: Scene, run: Occurrence, r: int, seconds_ago: float) -> tuple[Attempt, claims.Claimed]:
    attempt = Attempt(n=1, r=r, host="h", pid=1, nonce=f"n{r}", since=NOW - timedelta(seconds=seconds_ago))
    claimed = claims.claim(scene.keys, run, attempt, lease=0).send(scene.client)
    assert isinstance(claimed, claims.Claimed)
    return attempt, claimed


def retries(scene: Scene, count: int, every_s: float, ago_s: float = 0, **how: Any) -> Occurrence:
    """Let a run ask for so many retries. It did so for the last time `ago_s` ago."""
    run = scene.waits(ago_s + count * every_s, published=1).occurrence
    for r in range(count):
        attempt, claimed = claim(scene, run, r, ago_s + (count - 1 - r) * every_s)
        step = claim_endings.retry(
            scene.keys,
            claimed.open.record,
            token=claimed.token,
            claimed=attempt,
            ended=replace(attempt, outcome=Outcome.RETRY, ended=attempt.since, error=f"{ERROR} {r}"),
            eta=attempt.since + timedelta(seconds=every_s),
            own_call=False,
            **how,
        )
        step.send(scene.client)
    return run


def succeeds(scene: Scene, run: Occurrence, r: int, ago_s: float = 0) -> None:
    attempt, claimed = claim(scene, run, r, ago_s)
    record = claimed.open.record.ended(Verdict.RAN, nonce="n", started=attempt.since, finished=attempt.since)
    claim_endings.finish(scene.keys, run, token=claimed.token, done=record).send(scene.client)


@pytest.mark.parametrize(
    ("count", "every_s", "expected"),
    [
        (1, 8 * 3600, RETRYING),
        (3, 180, RETRYING),  # Celery's defaults
        (3, 1800, RETRYING),
        (2, 3601, TOO_LONG),
        (11, 60, RETRYING),
        (12, 60, TOO_LONG),
    ],
)
def test_retries_raise_an_alarm_only_when_they_last(
    scene: Scene, count: int, every_s: float, expected: object
) -> None:
    retries(scene, count, every_s)
    assert standing(scene) == expected


@pytest.mark.slow
def test_each_reader_shows_the_latest_error(scene: Scene, pages: FlaskClient) -> None:
    id, error = observe.run_id(retries(scene, 12, 60)), f"{ERROR} 11"
    assert f"has been retrying for 11 min (12 retries): {error}." in scene.paste("jobguard status").stdout
    assert "keeps retrying" in scene.paste("jobguard jobs").stdout
    for command in ("jobs digest", "jobs digest -o json", "status -o json", "runs list", "runs show digest"):
        assert error in scene.paste(f"jobguard {command}").stdout, command
    for path in ("/", f"/schedules/{observe.job_id('digest')}", f"/runs/{id}"):
        page = pages.get(path).text
        assert (error in unescape(page), "<our>" in page, "Run it again" in page) == (True, False, False)
    shown = json.loads(scene.paste("jobguard runs show digest -o json").stdout)
    assert (shown["retrying"]["count"], shown["retrying"]["error"]) == (12, error)
    assert [(each["retry"], each["error"]) for each in shown["history"]] == [
        (r, f"{ERROR} {r}") for r in range(12)
    ]


def test_the_problem_lasts_while_a_retry_runs_and_ends_with_the_success(scene: Scene) -> None:
    run = retries(scene, 12, 60)
    attempt, claimed = claim(scene, run, 12, 0)
    assert standing(scene) == TOO_LONG
    record = claimed.open.record.ended(Verdict.RAN, nonce="n", finished=attempt.since)
    claim_endings.finish(scene.keys, run, token=claimed.token, done=record).send(scene.client)
    assert standing(scene) == WELL


def test_the_command_of_the_alarm_ends_the_run(scene: Scene) -> None:
    retries(scene, 12, 60)
    stopped = scene.paste("jobguard runs stop digest --reason enough --yes")
    assert stopped.exit_code == 0, stopped.output
    assert standing(scene) == ("well", ["undone runs"], [])


def test_one_retry_does_not_block_a_frequent_job_or_fail_its_metric(scene: Scene, api: FlaskClient) -> None:
    ended(scene.client, *(done("digest", each) for each in (230, 215, 200)))
    retries(scene, 1, 180, ago_s=170)
    scene.skips(*range(165, 0, -15))
    assert standing(scene) == RETRYING
    metrics = api.get("/metrics").text
    assert 'jobguard_jobs{state="retrying"} 1' in metrics
    assert "jobguard_schedule_trouble{" not in metrics


@pytest.mark.parametrize(
    ("before", "count", "expected"), [(1, 12, TOO_LONG), (2, 46, RETRYING), (2, 47, TOO_LONG)]
)
def test_retries_are_usual_once_two_runs_have_needed_them(
    scene: Scene, before: int, count: int, expected: object
) -> None:
    for day in range(before, 0, -1):
        succeeds(scene, retries(scene, 4, 300, ago_s=day * DAY_S), 4, ago_s=day * DAY_S - 300)
    retries(scene, count, 60)
    assert standing(scene) == expected


def test_retries_are_no_longer_usual_after_many_runs_without_any(scene: Scene) -> None:
    for day in (20, 19):
        succeeds(scene, retries(scene, 4, 300, ago_s=day * DAY_S), 4, ago_s=day * DAY_S - 300)
    ended(scene.client, *(done("digest", day * DAY_S) for day in range(15, 0, -1)))
    retries(scene, 12, 60)
    assert standing(scene) == TOO_LONG


def test_a_task_that_replaces_itself_is_not_retrying(scene: Scene) -> None:
    retries(scene, 12, 60, is_replaced=True)
    assert standing(scene) == WELL


def test_a_failed_run_does_not_hide_that_the_next_one_keeps_retrying(scene: Scene) -> None:
    ended(scene.client, done("digest", 2 * DAY_S, Verdict.FAILED))
    retries(scene, 12, 60)
    assert standing(scene) == TOO_LONG


# --- its subtasks ---------------------------------------------------------------------------------


def retry(scene: Scene, run: Occurrence, ago_s: float, count: int, *numbers: int, **policy: Any) -> None:
    due = NOW - timedelta(seconds=ago_s - 5)
    asked = {("a", n): SubtaskRetry(outcome(n).subtask, "mail", due, count, ERROR) for n in numbers}
    store(scene, run, ago_s, SubtaskReport(retries={"a": due}, retrying=asked), **policy)


def end(scene: Scene, run: Occurrence, ago_s: float, *numbers: int, error: str = "") -> None:
    store(scene, run, ago_s, SubtaskReport(ended=[outcome(n, error) for n in numbers]))


@pytest.mark.parametrize(
    ("lasts_s", "timeout_s", "expected"),
    [
        (600, 30, RETRYING),
        (601, 30, SUBTASKS_TOO_LONG),
        (3600, 3600, RETRYING),
        (3601, 3600, SUBTASKS_TOO_LONG),
    ],
)
def test_subtasks_may_retry_for_ten_minutes_and_for_their_timeout(
    scene: Scene, lasts_s: int, timeout_s: int, expected: object
) -> None:
    run = fan_out(scene, 4000, good=0, silent=22, timeout_s=timeout_s)
    retry(scene, run, lasts_s, 1, *range(22), timeout_s=timeout_s)
    retry(scene, run, 0, 99, *range(22), timeout_s=timeout_s)
    assert standing(scene) == expected
    end(scene, run, 0, *range(22))
    assert standing(scene) == WELL


def test_each_reader_shows_the_error_of_a_subtask(scene: Scene, pages: FlaskClient) -> None:
    run = fan_out(scene, 60, good=3, silent=1)
    retry(scene, run, 0, 1, 3)
    text = f"A call of mail has asked for a retry: {ERROR}."
    for command in ("status", "jobs digest", "runs show digest"):
        assert text in scene.paste(f"jobguard {command}").stdout, command
    for path in ("/", f"/runs/{observe.run_id(run)}"):
        assert text in unescape(pages.get(path).text)
    shown = json.loads(scene.paste("jobguard runs show digest -o json").stdout)
    assert shown["subtasks"]["retrying"]["error"] == ERROR


def test_a_night_of_short_retries_is_quiet_and_hides_no_endless_one(scene: Scene) -> None:
    run, crowd = fan_out(scene, 9000, good=0, silent=1000), 2 * FOLLOWED_MAX
    for step, ago_s in enumerate(range(8000, -1, -1000)):
        end(scene, run, ago_s, *range(max(step - 1, 0) * crowd, step * crowd))
        retry(scene, run, ago_s, 1, *range(step * crowd, (step + 1) * crowd))
        if ago_s == 4000:
            assert standing(scene)[2] == []
        if ago_s <= 4000:
            retry(scene, run, ago_s, step, 999)
    assert standing(scene) == SUBTASKS_TOO_LONG


@pytest.mark.parametrize(("error", "expected"), [("", RETRYING), ("gave up", SUBTASKS_TOO_LONG)])
def test_retries_of_subtasks_are_usual_if_they_have_succeeded_twice(
    scene: Scene, error: str, expected: object
) -> None:
    for ago_s in (3 * DAY_S, 2 * DAY_S, 7300):
        run = fan_out(scene, ago_s, good=0, silent=1, tolerated="1")
        retry(scene, run, ago_s - 100, 1, 0)
        retry(scene, run, ago_s - 7300, 9, 0)
        if ago_s > DAY_S:
            end(scene, run, ago_s - 7400, 0, error=error)
    assert standing(scene) == expected


def test_a_run_that_waits_for_the_retry_of_a_subtask_does_not_hang(scene: Scene) -> None:
    ended(scene.client, *(done("digest", DAY_S * day) for day in (3, 2, 1)))
    run = scene.awaits(185).occurrence
    store(scene, run, 182, SubtaskReport({"a": Series(sent=2, task="mail")}), waits=True)
    retry(scene, run, 180, 1, 0, waits=True)
    assert standing(scene) == RETRYING
    end(scene, run, 0, 0)
    assert standing(scene) == WELL


def test_jobs_with_one_error_share_a_problem_but_not_with_subtasks(scene: Scene) -> None:
    run = fan_out(scene, 4000, good=0, silent=1)
    retry(scene, run, 3700, 1, 0)
    retry(scene, run, 0, 99, 0)
    for job in ("settle", "sync"):
        scene.job(job)
        scene.waits(
            job=job, r=37, retry_at=NOW + timedelta(hours=1), retries=replace(many_retries(), error=ERROR)
        )
    found = {each.headline: each.text for each in observe.status(scene.client).attention}
    assert found.keys() == {"2 jobs keep retrying", "Subtasks of digest keep retrying"}
    assert found["2 jobs keep retrying"].startswith("For example settle: The run has been retrying")
