"""The subtasks of a run show on every page, and make a job unhealthy until their work has succeeded."""

import re
from collections.abc import Callable
from datetime import timedelta
from html import unescape
from typing import Any

import msgspec
import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.alarms.changes import AllClear
from jobguard.alarms.incidents import Causes
from jobguard.alarms.message_text import Writer
from jobguard.alarms.webhook import is_alarming, news
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import About, policy_of
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.observe.wording import clock
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.records.subtasks import (
    Cause,
    Holding,
    Series,
)
from jobguard.runs.records.worker import Worker
from jobguard.runs.subtasks.counting import DROPPED, SubtaskEnd, SubtaskReport
from jobguard.runs.subtasks.patience import Sight
from jobguard.runs.summary import trimming
from jobguard.runs.summary.job_summary import Day, JobDays
from tests.harness.sample_records import NOW, done, ended, occurrence
from tests.observe.fan_outs import (
    dead_queue,
    fan_out,
    health,
    old_lookout,
    other_workers,
    outcome,
    report,
    standing,
    store,
)
from tests.observe.problem_cases import failing_subtasks
from tests.observe.scene import HOURLY, Scene, after, kind, scene  # noqa: F401

# ruff: noqa: F811 - the fixtures' names


FAILED, LOST, WELL = ("trouble", ["subtasks failed"]), ("trouble", ["subtasks lost"]), ("well", [])
HEALED = "well", ["undone runs"]  # later runs have done other work


def test_dropped_subtasks_are_a_problem_that_skipped_ones_do_not_end(
    scene: Scene, pages: FlaskClient
) -> None:
    def run(seconds_ago: float, error: str = "", **how: Any) -> Occurrence:
        ended(scene.client, done("digest", seconds_ago))
        planned = occurrence("digest", seconds_ago)
        ends = [outcome(n, error, seconds_ago=seconds_ago - 1, **how) for n in range(2)]
        sent = Series(sent=2, task="a", began=planned.nominal)
        store(scene, planned, seconds_ago - 2, SubtaskReport({"a": sent}, ended=ends))
        return planned

    with pytest.raises(schedules.RunFailed, match="2 were skipped"):
        schedules.wait_for(scene.client, run(300, is_skipped=True))
    assert standing(scene) == WELL
    dropped = run(200, DROPPED, cause=Cause.DROPPED)
    (concern,) = observe.status(scene.client).attention
    assert concern.headline == "digest: 2 of 2 subtasks were dropped"
    assert 'remove "wait" and "on_skip"' in concern.text
    assert "2 dropped</strong>" in pages.get(f"/runs/{observe.run_id(dropped)}").text
    run(100, is_skipped=True)
    assert standing(scene) == FAILED
    run(50)
    assert standing(scene) == HEALED


def test_a_job_whose_subtasks_are_all_skipped_for_hours_no_longer_succeeds(scene: Scene) -> None:
    def run(hours_ago: float, *, is_skipped: bool) -> None:
        ago_s = hours_ago * 3600
        ended(scene.client, done("digest", ago_s))
        planned, end = occurrence("digest", ago_s), outcome(0, seconds_ago=ago_s - 1, is_skipped=is_skipped)
        sent = Series(sent=1, task="a", began=planned.nominal)
        store(scene, planned, ago_s - 2, SubtaskReport({"a": sent}, ended=[end]))

    scene.job(times=HOURLY)
    scene.put(scene.keys.cursor("digest"), Cursor(nominal=NOW, nonce=""))
    for hours_ago in (4, 3, 2, 1, 0.2):
        run(hours_ago, is_skipped=True)
    (concern,) = observe.status(scene.client).attention
    assert (concern.kind, health(scene).must_alarm) == ("stopped", True)
    assert "another call holds their lock" in concern.text
    run(0.1, is_skipped=False)
    assert standing(scene) == WELL


@pytest.mark.slow
def test_no_page_shows_a_run_with_failed_subtasks_as_a_success(
    scene: Scene, client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    id = observe.run_id(fan_out(scene, 60, good=400, bad=3, silent=9))
    assert [each.headline for each in observe.status(client).attention] == [
        "digest: 3 of 412 subtasks failed"
    ]
    for path in (
        "/",
        "/runs",
        "/runs/went-wrong",
        "/schedules",
        f"/schedules/{observe.schedule(client, 'digest').id}",
        f"/runs/{id}",
    ):
        page = pages.get(path, follow_redirects=True).text
        assert "subtasks failed" in page
        without_legend = re.sub(r'<p class="hint legend">.*?</p>', "", page)
        assert not re.findall(r".{0,80}(?:>ran</[as]|: ran\b|1 ran\b|<b>mailbox)", without_legend), path
    assert re.search(r"</a> ran, but 3 of 412 subtasks failed\.", pages.get("/").text)
    for command in ("jobs", "jobs digest", "runs list", "runs list --verdict 'subtasks failed'"):
        printed = scene.paste(f"jobguard {command}").stdout
        assert "subtasks failed" in printed
        assert not re.findall(r".*\bran\b.*", printed)
    printed = scene.paste("jobguard runs show digest").stdout
    for text in (unescape(page), printed):
        assert all(each in text for each in ("400 succeeded, 3 failed, 9 outstanding", "mailbox 0", "id-a2"))
    found = api.get(f"/api/v1/runs/{id}").get_json()
    assert (found["verdict"], found["subtasks"]["errors"][0]["count"]) == ("ran", 3)
    assert found["why"].endswith("3 of 412 subtasks failed, and 9 are outstanding.")


@pytest.mark.covers("subtasks_may_fail")
@pytest.mark.parametrize(("allowed", "is_well"), [(2, False), (3, True), ("2.9%", False), ("3 %", True)])
def test_a_job_may_allow_failures(scene: Scene, allowed: object, is_well: bool) -> None:
    policy = policy_of({"digest": {"subtasks_may_fail": allowed}}, "digest")
    run = fan_out(scene, 60, good=97, bad=3, tolerated=policy.subtasks_may_fail)
    assert (not observe.status(scene.client).attention) is is_well
    shown = observe.run(scene.client, observe.run_id(run)).shown_as
    assert shown == ("ran with failures" if is_well else "subtasks failed")
    assert f"{run.stamp} {shown}" in scene.paste("jobguard jobs").stdout


@pytest.mark.parametrize("wrong", [0.01, -1, True, "101%", "some", None])
def test_a_tolerance_must_be_a_number_or_a_share(wrong: object) -> None:
    with pytest.raises(ConfigurationError, match="a whole number is needed, or a share"):
        policy_of({"digest": {"subtasks_may_fail": wrong}}, "digest")


def test_a_job_recovers_only_when_the_task_that_failed_has_succeeded_in_a_settled_run(scene: Scene) -> None:
    fan_out(scene, 900, good=1, bad=1)
    for seconds_ago, subtasks in ((890, {"good": 2}), (800, {"good": 0}), (700, {"good": 2, "task": "b"})):
        fan_out(scene, seconds_ago, **subtasks)
        assert standing(scene) == FAILED, subtasks
    fan_out(scene, 30, good=1, silent=1)
    assert standing(scene) == FAILED
    report(scene, 30, good=2)
    assert standing(scene) == HEALED
    assert not scene.client.prefix(scene.keys.prefix("open-accounts")).kvs


def test_a_backfill_of_an_earlier_day_cures_no_failed_subtask(scene: Scene) -> None:
    fan_out(scene, 900, good=1, bad=1)
    fan_out(scene, 90_000, good=2, at_s_ago=30)
    assert standing(scene) == FAILED


@pytest.mark.slow
def test_each_task_that_has_failed_must_succeed(scene: Scene) -> None:
    fan_out(scene, 9000, good=0, bad=1, task="monthly")
    for seconds_ago in range(8000, 5000, -100):
        fan_out(scene, seconds_ago, good=0, bad=1)
    fan_out(scene, 600, good=1)
    assert (standing(scene), health(scene).nominal_time) == (FAILED, occurrence("digest", 9000).nominal)
    fan_out(scene, 300, good=1, task="monthly")
    assert standing(scene) == HEALED


def test_times_in_a_row_counts_runs_however_they_overlap(scene: Scene) -> None:
    scene.job(about=About(alert_after=3))
    for bad in (1, 2, 3):
        for seconds_ago in (900, 890):
            fan_out(scene, seconds_ago, good=0, bad=bad, at_s_ago=880 - bad)
    assert (health(scene).failed_in_a_row, is_alarming(health(scene))) == (2, False)
    fan_out(scene, 875, good=1)
    fan_out(scene, 870, good=0, bad=1)
    assert health(scene).failed_in_a_row == 1, "a run has succeeded in between"
    for seconds_ago in (600, 500):
        fan_out(scene, seconds_ago, good=0, bad=1)
    assert is_alarming(health(scene))


def test_a_run_that_waited_and_failed_is_not_cured_by_one_that_sends_nothing(scene: Scene) -> None:
    record = scene.awaits(600)
    report(scene, 600, good=1, bad=1, waits=True)
    for key in (scene.keys.open, scene.keys.running):
        scene.client.delete(key(record.occurrence))
    ended(scene.client, done("digest", 600, Verdict.FAILED), done("digest", 60))
    assert standing(scene) == FAILED


def repeated(scene: Scene, first: Occurrence, number: int, *ends: SubtaskEnd) -> Occurrence:
    """Let a repeat that was started end, with these subtasks."""
    run = Occurrence("digest", first.nominal + timedelta(microseconds=number))
    assert scene.client.delete(scene.keys.open(run))
    ended(scene.client, replace(done("digest", 0), nominal=run.nominal))
    sent = {each.task: Series(task=each.task, began=NOW) for each in ends}
    store(scene, run, 0, SubtaskReport(sent, ended=list(ends)))
    return run


def test_the_fix_works_until_a_repeat_has_succeeded_with_its_subtasks(
    scene: Scene, pages: FlaskClient
) -> None:
    first = fan_out(scene, 6, good=0, bad=2)
    again = f"jobguard runs again digest {first.stamp}"
    assert f"then start it again:\n  {again}" in observe.status(scene.client).attention[0].fix
    assert re.search(r'primary" href="[^"]+">Run it again…', pages.get("/").text)
    assert scene.paste("jobguard runs again digest").exit_code == 0
    repeated(scene, first, 1, outcome(0, "boom"), outcome(1))
    assert "fixed by a repeat" not in pages.get("/runs", follow_redirects=True).text
    assert scene.paste(again).exit_code == 0
    repeated(scene, first, 2, outcome(0), outcome(1))
    assert "already repeated, and succeeded" in scene.paste(again).stderr
    assert pages.get("/runs", follow_redirects=True).text.count("fixed by a repeat") == 2
    assert standing(scene) == WELL


def test_a_repeat_that_would_do_good_work_again_is_not_the_advice(scene: Scene, pages: FlaskClient) -> None:
    run = fan_out(scene, 60, good=57, bad=3)
    warning = "A repeat may redo the 57 subtasks that succeeded."
    assert f"{warning} Only if that is harmless" in observe.status(scene.client).attention[0].fix
    assert re.findall(r'primary" href="[^"]+">([^<]+)', pages.get("/").text) == ["See the failures"]
    queries = "job=" + observe.schedule(scene.client, "digest").id, "run=" + observe.run_id(run)
    assert all(warning in pages.get(f"/again/?{query}").text for query in queries)


def test_each_way_to_a_repeat_says_that_it_is_of_the_whole_run(scene: Scene, pages: FlaskClient) -> None:
    run, job = observe.run_id(fan_out(scene, 60, good=57, bad=3)), observe.job_id("digest")
    for path in ("/", f"/schedules/{job}", f"/runs/{run}", f"/again/?job={job}", f"/again/?run={run}"):
        page = pages.get(path).text
        assert ("Repeat the whole run" in page, "Run it again" in page) == (True, False), path
        assert "the 57 subtasks that succeeded" in page, path
        assert path.startswith("/runs") or f'href="/runs/{run}#subtasks">See the failures' in page, path


def test_a_repeat_is_the_advice_if_it_skips_what_has_succeeded(scene: Scene) -> None:
    fan_out(scene, 60, good=57, bad=3, is_once=True)
    assert observe.status(scene.client).attention[0].repeat_warning == ""


def test_a_repeat_that_does_not_reach_the_failed_subtasks_cures_nothing(
    scene: Scene, pages: FlaskClient
) -> None:
    first = fan_out(scene, 60, good=4, bad=1, task="charge", is_once=True)
    report(scene, 60, good=3, bad=1, task="receipt", series=Series(behind_once=True))
    assert "would not reach 1 subtask behind a task with" in observe.status(scene.client).attention[0].fix
    assert scene.paste(again := f"jobguard runs again digest {first.stamp}").exit_code == 0
    charges = (outcome(number, task="charge", is_once=True) for number in range(5))
    repeated(scene, first, 1, *charges, outcome(0, task="receipt"))
    assert standing(scene) == FAILED, "that receipt was the one of the charge that had failed"
    assert "fixed by a repeat" not in pages.get("/runs", follow_redirects=True).text
    assert "did not redo the subtasks" in scene.paste(again).stderr


def test_lost_subtasks_raise_an_alarm_although_later_runs_have_succeeded(
    scene: Scene, pages: FlaskClient
) -> None:
    run = fan_out(scene, 9000, good=5, silent=5)
    fan_out(scene, 6000, good=10)
    store(scene, run, 5000, SubtaskReport(), dead_queue())
    fan_out(scene, 2000, good=10)
    assert (standing(scene), is_alarming(health(scene))) == (LOST, True)
    printed = scene.paste("jobguard status")
    assert printed.exit_code == 1
    assert "5 of 10 subtasks were lost: no worker consumes queue 'mail'" in printed.stdout
    assert ("start a worker with -Q mail" in printed.stdout, "runs again" in printed.stdout) == (True, False)
    assert re.findall(r'primary" href="[^"]+">([^<]+)', pages.get("/").text) == ["See the workers"]
    assert "5 succeeded, 0 failed, 5 lost" in pages.get(f"/runs/{observe.run_id(run)}").text
    assert observe.run(scene.client, observe.run_id(run)).shown_as == "subtasks lost"
    fan_out(scene, 1000, good=10)
    assert standing(scene) == HEALED


def test_the_advice_for_a_loss_says_from_when_a_later_run_ends_it(scene: Scene, pages: FlaskClient) -> None:
    store(scene, fan_out(scene, 9000, good=5, silent=5), 5000, SubtaskReport(), dead_queue())
    an_hour_after_the_loss = NOW - timedelta(seconds=1400)
    fan_out(scene, 1410, good=10)
    assert (
        f"succeeds in a later run after {clock(an_hour_after_the_loss)}."
        in scene.paste("jobguard status").stdout
    )
    card = pages.get("/").text.partition("<article")[2].partition("</article>")[0]
    assert ("the same task succeeds after <time" in card, "last succeeded" in card) == (True, False)
    fan_out(scene, 1400, good=10)
    assert standing(scene) == HEALED


@pytest.mark.parametrize("sight", [dead_queue, other_workers])
def test_subtasks_that_were_given_up_are_no_problem_once_they_report(
    scene: Scene, sight: Callable[[], Sight]
) -> None:
    store(scene, fan_out(scene, 9000, good=3, silent=2), 5000, SubtaskReport(), sight())
    report(scene, 9000, good=4, silent=1, at_s_ago=9)
    assert standing(scene)[0] == "trouble"
    report(scene, 9000, good=5, at_s_ago=5)
    assert standing(scene) == WELL


@pytest.mark.parametrize("first", ["a loss", "a failure"])
def test_expired_subtasks_continue_the_problem_that_their_job_has(scene: Scene, first: str) -> None:
    """A killed worker loses the subtasks that it runs, and those that it has prefetched expire."""
    served = Sight(old_lookout(), served={"mail"})
    subtasks = {"silent": 2} if first == "a loss" else {"bad": 2}
    store(scene, fan_out(scene, 9000, good=0, **subtasks), 100, SubtaskReport(), served)
    expiring = fan_out(scene, 90, good=0, silent=2, series=Series(expires=NOW - timedelta(seconds=60)))
    store(scene, expiring, 30, SubtaskReport(), served)
    assert standing(scene) == (LOST if first == "a loss" else FAILED)
    assert observe.run(scene.client, observe.run_id(expiring)).shown_as == "subtasks lost"


@pytest.mark.parametrize(("expires_s", "can_run"), [(-60, False), (60, True)])
def test_a_repeat_duplicates_no_subtask_that_has_expired(scene: Scene, expires_s: int, can_run: bool) -> None:
    run = fan_out(scene, 9000, good=0, silent=2, series=Series(expires=NOW + timedelta(seconds=expires_s)))
    store(scene, run, 0, SubtaskReport(), dead_queue())
    assert (standing(scene), "can still run" in health(scene).repeat_warning) == (LOST, can_run)


def test_a_later_success_is_not_said_to_do_the_work_of_failed_subtasks(scene: Scene) -> None:
    fan_out(scene, 9000, good=1, bad=1)
    fan_out(scene, 60, good=2)
    (concern,) = observe.status(scene.client).attention
    assert concern.kind == "undone runs"
    assert not concern.fix.startswith("nothing")
    assert "last_success" in concern.fix
    assert "1 failed" in scene.paste(concern.fix.splitlines()[-1]).stdout


WAITING = "trouble", ["subtasks still waiting"]


def behind_other_work(scene: Scene, place: str) -> Occurrence:
    """Let the beat give up a subtask that is in the queue, or has been received by the connected worker w."""
    scene.put(scene.keys.worker("w"), Worker(worker="w", host="h", pid=9, since=NOW, incarnation="w-1"))
    run = fan_out(scene, 9000, good=0, silent=1)
    if place == "worker":
        store(scene, run, 8000, SubtaskReport(holders={"w-1": Holding(worker="w")}))
    busy = Sight(old_lookout(), served={"mail"}, lengths={"mail": 7 if place == "queue" else 0})
    store(scene, run, 100, SubtaskReport(), busy)
    return run


@pytest.mark.parametrize("place", ["queue", "worker"])
def test_a_subtask_behind_other_work_still_waits_and_needs_no_repeat(scene: Scene, place: str) -> None:
    run = behind_other_work(scene, place)
    assert standing(scene) == WAITING
    (concern,) = observe.status(scene.client).attention
    assert "runs again" not in concern.fix
    shown = scene.paste("jobguard runs show digest").stdout
    assert "1 outstanding" in shown
    assert "lost" not in shown + concern.text
    store(scene, run, 5, SubtaskReport(ended=[outcome(0, seconds_ago=5)], holders={"w-1": None}))
    assert standing(scene) == WELL


@pytest.mark.parametrize("place", ["queue", "worker"])
def test_a_waiting_subtask_is_lost_if_its_worker_dies(scene: Scene, place: str) -> None:
    run = behind_other_work(scene, place)
    started = Holding(worker="w", running=(("a", 0),), task_ids=("id-7",))
    store(scene, run, 50, SubtaskReport(holders={"w-1": started}))
    assert standing(scene) == WAITING
    scene.client.delete(scene.keys.worker("w"))
    assert standing(scene) == LOST


def test_a_worker_that_holds_a_later_subtask_hides_no_lost_one(scene: Scene) -> None:
    run = fan_out(scene, 9000, good=0, silent=1)
    later = Series(sent=1, task="b", queue="mail", began=run.nominal, due=NOW + timedelta(days=1))
    store(scene, run, 8000, SubtaskReport({"b": later}, holders={"w-1": Holding(worker="w")}))
    store(scene, run, 100, SubtaskReport(), Sight(old_lookout(), served={"mail"}))
    assert standing(scene) == LOST


def test_a_repeat_is_not_the_advice_for_a_subtask_that_was_killed_at_work(scene: Scene) -> None:
    run, holding = (
        fan_out(scene, 60, good=0, silent=1),
        Holding(worker="w1", running=(("a", 0),), task_ids=("id-7",)),
    )
    store(scene, run, 55, SubtaskReport(holders={"w": holding}))
    store(scene, run, 5, SubtaskReport(), Sight(old_lookout(), dead={"w"}))
    assert standing(scene) == LOST
    assert "may redo work of the 1 subtask" in observe.status(scene.client).attention[0].fix
    assert (
        "1 lost in a: the worker w1 died or was cut off\n    id-7"
        in scene.paste("jobguard runs show digest").stdout
    )


def test_subtasks_that_are_not_due_are_not_even_advice(scene: Scene) -> None:
    fan_out(scene, 9000, good=0, silent=5, series=Series(due=NOW + timedelta(days=1)))
    assert observe.status(scene.client).summary == "All is well."


@pytest.mark.parametrize("has_workers", [True, False])
@pytest.mark.parametrize("option", ["", "--close"])
def test_unreported_subtasks_wake_no_person_and_one_command_closes_them(
    scene: Scene, has_workers: bool, option: str
) -> None:
    sight = other_workers() if has_workers else None
    store(scene, fan_out(scene, 9000, good=3, silent=2), 5000, SubtaskReport(), sight)
    ended(scene.client, done("digest", 60))
    assert (standing(scene), is_alarming(health(scene))) == (("trouble", ["subtasks not reported"]), False)
    assert scene.paste(f"jobguard acknowledge {option} digest --reason sent").stdout.startswith("Closed: ")
    assert standing(scene) == WELL


def test_closing_a_failure_is_no_recovery(scene: Scene, pages: FlaskClient) -> None:
    run, causes = fan_out(scene, 600, good=1, bad=1), Causes()
    view = observe.overview(scene.client)
    jobs, (concern,) = {"digest": health(scene)}, view.attention
    (event,) = news(view.health, {}, view.at - timedelta(minutes=1))
    as_verdict = msgspec.structs.replace(event, state=event.event, fails_often=True)
    assert not list(news(view.health, {"digest": as_verdict}, view.at)), "the same failure is sent once"
    (step,) = (
        each for s in (60, 50) for each in causes.steps([concern], jobs, {}, view.at - timedelta(seconds=s))
    )
    assert step.keep
    assert "Close the problem" in pages.get(f"/problems/{concern.cause}").text
    assert scene.paste(concern.fix.splitlines()[-1]).exit_code == 0
    store(scene, run, 0, SubtaskReport())
    assert (standing(scene), observe.run(scene.client, observe.run_id(run)).shown_as) == (WELL, FAILED[1][0])
    jobs = {"digest": health(scene)}
    (ending,) = news(jobs.values(), {"digest": event}, view.at)
    assert ending.why.startswith("An operator has closed")
    (step,) = causes.steps([], jobs, {concern.cause: step.keep}, view.at)
    assert step.report
    assert "Closed: digest" in Writer("default", None).message(step.report, jobs, view.at).title
    assert observe.audit(scene.client).items[0].action == "close"


def test_only_problems_of_subtasks_can_be_closed(scene: Scene) -> None:
    scene.ends(Verdict.FAILED)
    assert "only a problem of subtasks" in scene.paste("jobguard acknowledge --close digest").stderr
    assert standing(scene) == ("trouble", ["failed"])


def test_a_run_is_not_trimmed_while_its_subtasks_are_expected(scene: Scene) -> None:
    runs = [fan_out(scene, 900, good=1, silent=1), fan_out(scene, 600, good=1)]
    needed = trimming.needed(scene.keys, "digest").send(scene.client)
    assert [needed.is_kept(run.nominal) for run in runs] == [True, False]


def test_an_acknowledgement_lasts_while_the_subtasks_of_later_runs_fail_too(scene: Scene) -> None:
    fan_out(scene, 600, good=1, bad=1)
    (concern,) = observe.status(scene.client).attention
    assert scene.paste(f"jobguard acknowledge {concern.cause} --reason known").exit_code == 0
    fan_out(scene, -3600, good=1, bad=1)
    assert [bool(each.acknowledged) for each in observe.status(scene.client).attention] == [True]


@pytest.mark.parametrize("action", ["withdraw", "install"])
@pytest.mark.parametrize(("given_up_s_ago", "is_reported"), [(597.5, True), (30, False)])
def test_subtasks_that_fail_after_their_job_was_removed_or_disabled_are_reported_for_a_day(
    scene: Scene, action: str, given_up_s_ago: float, is_reported: bool
) -> None:
    scene.job("other")
    scene.job(disabled=True)
    if action == "withdraw":
        scene.client.delete(scene.keys.schedule("digest"))
    at = NOW - timedelta(seconds=given_up_s_ago)
    entry = Audit(at=at, by="a", via="beat", action=action, target="schedule digest", reason="")
    scene.put(scene.keys.audit(at, "n"), entry)
    fan_out(scene, 600, good=4, bad=1)
    found = [(p.kind, "1 of 5 subtasks failed" in p.text) for p in observe.status(scene.client).attention]
    assert found == [("ended without job", True)] * is_reported
    tomorrow = NOW + timedelta(days=1)
    scene.patch.setattr(scene.client, "store_time", lambda: tomorrow)
    assert observe.status(scene.client).summary == "All is well."


def test_a_problem_of_two_jobs_says_whose_subtasks_it_counts(scene: Scene) -> None:
    for job in ("digest", "nightly"):
        scene.job(job)
        scene.put(scene.keys.failed_subtasks(job), failing_subtasks())
    (concern,) = observe.status(scene.client).attention
    assert concern.text.startswith("For example digest: In the run due at")


def test_a_tally_ends_with_its_runs_history(scene: Scene) -> None:
    run = fan_out(scene, 60, good=1)
    trimming.trim(scene.keys, None, [run]).send(scene.client)
    assert scene.client.get(scene.keys.subtasks(run)) is None


def test_what_went_wrong_and_the_last_days_have_the_runs_whose_subtasks_failed(
    scene: Scene, client: Client, pages: FlaskClient
) -> None:
    bad = [fan_out(scene, seconds_ago, good=1, bad=1) for seconds_ago in (50, 40)]
    fan_out(scene, 30, good=1)
    fan_out(scene, 20, good=1, bad=1, tolerated="10%")
    report(scene, 20, good=19, bad=1, tolerated="10%")  # of so many, the share is tolerated after all
    for since in (None, NOW - timedelta(hours=1)):
        first = observe.runs(client, verdict=observe.SUBTASKS_FAILED, since=since, limit=1)
        rest = observe.runs(client, verdict=observe.SUBTASKS_FAILED, since=since, cursor=first.next_cursor)
        assert [each.occurrence for each in (*rest.items, *first.items)] == bad
    assert "2 runs of digest" in pages.get("/runs/went-wrong", follow_redirects=True).text
    yesterday = Day(date=NOW.date() - timedelta(days=1), ran=1)
    scene.put(scene.keys.days("digest"), JobDays(days=[yesterday]))  # a single day is not drawn
    trimming.trim(scene.keys, None, bad).send(client)
    job = observe.job(client, "digest")
    assert job.history
    assert sum(job.history.failed_subtasks.values()) == 2, "also after their history has gone"
    page = pages.get(f"/schedules/{job.schedule.id}").text
    assert ("with failed subtasks" in page, "No run went wrong" in page) == (True, False)


def test_subtasks_that_stay_silent_come_to_be_shown_as_not_reported(scene: Scene, pages: FlaskClient) -> None:
    ids = [observe.run_id(fan_out(scene, seconds_ago, good=3, silent=2)) for seconds_ago in (4000, 60)]
    old, new = (observe.run(scene.client, id) for id in ids)
    assert (old.shown_as, new.shown_as) == ("subtasks not reported", "subtasks outstanding")
    assert old.subtasks
    assert (old.subtasks.outstanding, old.subtasks.not_reported) == (0, 2)
    assert old.why.endswith("2 of 5 subtasks have not reported.")
    assert "3 succeeded, 0 failed, 2 not reported" in pages.get(f"/runs/{old.id}").text


@pytest.mark.slow
def test_all_is_not_well_while_the_subtasks_of_the_latest_run_do_not_report(
    scene: Scene, pages: FlaskClient
) -> None:
    run = fan_out(scene, 120, good=0, silent=5)
    printed = scene.paste("jobguard status")
    assert (printed.exit_code, printed.stdout.splitlines()[0]) == (
        0,
        "Nothing is urgent. One thing can wait.",
    )
    assert "5 of 5 subtasks are outstanding" in printed.stdout
    scene.patch.setattr(scene.client, "store_time", lambda: NOW + timedelta(hours=2))
    found, page = observe.status(scene.client), unescape(pages.get("/").text)
    assert (found.state, found.summary) == ("trouble", "It is unknown whether all subtasks of digest ran.")
    assert '"subtasks": "ignore"' in found.attention[0].fix
    assert ("All is well" in page, f"/runs/{observe.run_id(run)}" in page) == (False, True)
    assert not is_alarming(observe.overview(scene.client).health[0])
    assert scene.paste(f"jobguard runs again digest {run.stamp}").exit_code == 0


def test_a_run_whose_subtasks_failed_is_not_the_jobs_last_success(scene: Scene, api: FlaskClient) -> None:
    fan_out(scene, 900, good=2)
    ended(scene.client, done("digest", 800, Verdict.FAILED))
    for seconds_ago in (600, 300):
        fan_out(scene, seconds_ago, good=1, bad=1)
    (shown,) = re.findall(r"^jobguard_schedule_last_success\S+ (\S+)", api.get("/metrics").text, re.MULTILINE)
    assert float(shown) == pytest.approx(done("digest", 900).finished.timestamp(), abs=0.01)


@pytest.mark.parametrize(
    ("good", "now"), [(5, "5 of 5 subtasks succeeded"), (4, "1 of 5 subtasks is outstanding")]
)
def test_a_lost_run_whose_subtasks_report_late_has_only_their_present_counts(
    scene: Scene, good: int, now: str
) -> None:
    reason = "5 of 5 subtasks have not reported; the run ended after 60 s without a report"
    ended(scene.client, done("digest", 600, Verdict.LOST, reason))
    why = observe.run(scene.client, observe.run_id(report(scene, 600, good=good, silent=5 - good))).why
    assert why == f"The run gave up waiting for its subtasks. By now, {now}."


def test_no_repeat_is_advised_once_the_slow_subtasks_of_a_lost_run_have_succeeded(scene: Scene) -> None:
    run = occurrence("digest", 7200)
    scene.put(scene.keys.worker("w9"), Worker(worker="w9", host="h", pid=9, since=NOW, incarnation="w9-1"))
    holding = Holding(worker="w9", running=(("a", 0), ("a", 1)), task_ids=("id-a0", "id-a1"))
    sent = SubtaskReport({"a": Series(sent=2, task="a", began=run.nominal)}, holders={"w9-1": holding})
    store(scene, run, 7190, sent, waits=True)
    store(scene, run, 600, SubtaskReport(), Sight(old_lookout()), waits=True)
    lost = done("digest", 7200, Verdict.LOST, "2 of 2 subtasks were lost: w9 was still at work")
    ended(scene.client, lost)
    check = HealthCheck(scene.client)
    assert [job.kind for job in check.look().items] == ["subtasks still running"]
    store(scene, run, 300, SubtaskReport(ended=[outcome(0, seconds_ago=300)]), waits=True)
    assert [job.kind for job in check.look().items] == ["subtasks still running"]
    assert [undone.occurrence for undone in observe.runs(scene.client, verdict="undone").items] == [run]
    store(scene, run, 200, SubtaskReport(ended=[outcome(1, seconds_ago=200)]), waits=True)
    assert observe.runs(scene.client, verdict="undone").items == []
    assert "so do not repeat the run" in scene.paste(f"jobguard runs show digest {run.stamp}").stdout
    assert [job.kind for job in check.look().items] == ["unrecorded"]
    said = scene.paste("jobguard status").stdout
    assert "its subtasks have succeeded after all" in said
    assert "runs again" not in said


@pytest.mark.parametrize("reported", ["before its verdict", "after it"])
def test_the_subtasks_of_a_run_that_has_failed_itself_are_no_second_problem(
    scene: Scene, reported: str
) -> None:
    if reported == "before its verdict":
        report(scene, 600, good=1, bad=1)
    ended(scene.client, done("digest", 600, Verdict.FAILED))
    report(scene, 600, good=1, bad=1)
    assert standing(scene) == ("trouble", ["failed"])
    fan_out(scene, 60, good=2)
    assert standing(scene) == HEALED


def test_a_recovery_names_the_subtasks_that_a_later_run_has_not_done(scene: Scene) -> None:
    fan_out(scene, 900, good=241, bad=32)
    view, causes = observe.overview(scene.client), Causes()
    (step,) = [each for at in (0, 9) for each in causes.steps(view.attention, view.troubled, {}, after(at))]
    assert step.keep
    fan_out(scene, 600, good=5)
    jobs = {"digest": health(scene)}
    body = Writer("default", None).message(AllClear(step.keep), jobs, NOW).body
    assert "Still undone: subtasks of the run of digest due at" in body
    assert "32 subtasks of the run" in scene.paste("jobguard status").stdout


def test_subtasks_that_fail_now_and_then_are_an_episode_like_any_other(scene: Scene) -> None:
    scene.patch.setattr("jobguard.observe.health.jobs.episode.TOO_LONG", timedelta.max)
    routine = []
    for seconds_ago in (900, 700, 500):
        fan_out(scene, seconds_ago, good=3, bad=1)
        routine.append(health(scene).has_routine_failure)
        fan_out(scene, seconds_ago - 100, good=4)
    assert routine == [False, True, True]
    assert standing(scene) == ("well", ["fails often", "undone runs"])
    assert health(scene).why.startswith("3 of 5 runs since")


def test_each_error_has_its_line_and_the_first_few_a_traceback(scene: Scene, pages: FlaskClient) -> None:
    ended(scene.client, done("digest", 60))
    run = occurrence("digest", 60)
    for number, name in enumerate("abcdea"):
        end = outcome(number, f"KeyError: {name}")
        calls = f'Traceback:\n  File "/srv/shop.py", line {number}, in mail\n    send_{number}()\n'
        known = {end.error_key: (calls, f"shop.py:{number} in mail")}
        store(scene, run, 50, SubtaskReport(ended=[end], tracebacks=known))
    page = pages.get(f"/runs/{observe.run_id(run)}").text
    for text in (page, scene.paste("jobguard runs show digest").stdout):
        assert re.findall(r"Where: .*shop.py:(\d)", text) == [*"01234"]
        assert re.findall(r"send_(\d)", text) == [*"012"]
    assert health(scene).failed_in == "shop.py:0 in mail"
    assert b"send_0" not in msgspec.json.encode(observe.runs(scene.client))
