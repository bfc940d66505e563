"""Reports of subtasks add up exactly, show on every page, and make a job unhealthy until it recovers."""

import random
import re
from datetime import timedelta
from html import unescape
from typing import Any

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.alarms.incidents import is_alarming
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import About, policy_of
from jobguard.operate.audited import Actor
from jobguard.operate.release_holders import Then, release
from jobguard.runs import recovery, subtasks, trimming
from jobguard.runs.job_summary import Day, JobDays
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.state import RunState
from jobguard.runs.subtasks import (
    Origin,
    Report,
    Subtask,
    SubtaskEnd,
    Tally,
    WorkflowEnd,
    added,
    read_subtask,
)
from jobguard.runs.transaction_parts import Seen
from tests.harness.sample_records import NOW, done, ended, occurrence
from tests.webui.test_problems import FAILING, Scene, kind, scene  # noqa: F401 - fixtures

# ruff: noqa: F811 - the fixtures' names

ANN = Actor(by="ann", via="test", reason="enough")
ORIGIN = Origin(ns="default", job="digest", nominal="2026-01-01T00:00:00Z")


def outcome(number: int, error: str = "", sender: str = "a", seconds_ago: float = 0) -> SubtaskEnd:
    subtask = Subtask(origin=ORIGIN, n=1, task_id=f"id-{sender}{number}", sender=sender, number=number)
    return SubtaskEnd(subtask, "send_mail", NOW - timedelta(seconds=seconds_ago), error)


def fan_out(
    scene: Scene, seconds_ago: float, *, good: int, bad: int = 0, silent: int = 0, tolerated: str = "0"
) -> Occurrence:
    """Store a run that ran, and a worker's report about its subtasks."""
    ended(scene.client, done("digest", seconds_ago))
    return report(scene, seconds_ago, good=good, bad=bad, silent=silent, tolerated=tolerated)


def report(
    scene: Scene, seconds_ago: float, *, good: int, bad: int = 0, silent: int = 0, **policy: Any
) -> Occurrence:
    run, error = occurrence("digest", seconds_ago), "SMTPError: <b>mailbox {} is full</b>"
    outcomes = [outcome(n, error.format(n) * (n < bad), "a", seconds_ago - 3) for n in range(good + bad)]
    origin = Origin(ns=scene.keys.namespace, job=run.job, nominal=run.stamp, **policy)
    now = NOW - timedelta(seconds=seconds_ago - 4)
    seen = subtasks.look(scene.keys, run, now, has_failures=bad > 0).send(scene.client)
    step = subtasks.store(scene.keys, origin, seen, Report({"a": good + bad + silent}, ended=outcomes))
    assert step.send(scene.client)
    assert not step.send(scene.client), "the tally has changed"
    return run


def test_repeated_and_shuffled_reports_of_100000_subtasks_add_up_within_100_kb() -> None:
    draw = random.Random(1)
    fates = {(f"{n % 200:012x}", n // 200): draw.choice(("", "boom", None)) for n in range(100_000)}
    outcomes = [outcome(n, error, sender) for (sender, n), error in fates.items() if error is not None]
    outcomes += draw.sample(outcomes, 5000)
    draw.shuffle(outcomes)
    tally = added(Tally(), Report({sender: 500 for sender, _ in fates}))
    for start in (0, 40_000, 20_000, 0):
        tally = added(tally, Report(ended=outcomes[start : start + 40_000]))
    expected = [list(fates.values()).count(each) for each in ("", "boom", None)]
    assert [tally.succeeded, tally.failed, tally.outstanding] == expected
    assert [each.count for each in tally.errors] == [tally.failed]
    assert len(encode(tally)) < 100_000


@pytest.mark.parametrize("errors", [("", "boom"), ("boom", "")])
def test_a_failure_outranks_a_success_and_counts_the_sends_before_it(errors: tuple[str, str]) -> None:
    tally = Tally()
    for error in errors:
        tally = added(tally, Report(ended=[outcome(9, error)]))
    assert (tally.sent, tally.succeeded, tally.failed) == (10, 0, 1)


def test_a_tally_stops_growing() -> None:
    outcomes = [outcome(0, "".join(chr(97 + int(c)) for c in str(n)), str(n)) for n in range(600)]
    tally = added(Tally(), Report(ended=outcomes))
    assert (tally.failed, len(tally.errors), tally.cut) == (subtasks.SENDERS_MAX, subtasks.ERRORS_MAX, True)


def test_only_a_readable_header_of_the_message_itself_counts() -> None:
    header = encode(outcome(1).subtask).decode()
    assert read_subtask(header, "id-a1")
    assert not read_subtask(header, "another")
    for old, new in (('"number":1', '"number":-1'), ('"v":1', '"v":2'), ("2026-", ""), ("{", "")):
        assert not read_subtask(header.replace(old, new), "id-a1")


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
        assert not re.findall(r".{0,80}(?:>ran</[as]|: ran\b|1 ran\b|<b>mailbox)", page), path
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


def test_a_job_recovers_only_when_the_subtasks_of_a_later_run_are_known(scene: Scene) -> None:
    def is_cured(after_s: float = 0) -> bool:
        record = scene.client.get(scene.keys.failed_subtasks("digest"))
        assert record
        return subtasks.is_cured(scene.keys, record, NOW + timedelta(seconds=after_s)).send(scene.client)

    scene.job(about=About(alert_after=2))
    alarming = []
    for seconds_ago in (900, 600):
        fan_out(scene, seconds_ago, good=1, bad=1)
        alarming.append(is_alarming(observe.overview(scene.client).health[0]))
    assert alarming == [False, True]
    fan_out(scene, 300, good=1, silent=1)
    ended(scene.client, done("digest", 200, Verdict.SKIPPED))
    assert (is_cured(), is_cured(3600)) == (False, True)
    ended(scene.client, done("digest", 3))
    assert (is_cured(), is_cured(15)) == (False, True)


def test_a_job_does_not_recover_while_later_subtasks_report_or_before_one_succeeds(scene: Scene) -> None:
    scene.job()
    fan_out(scene, 900, good=1, bad=1)
    record = scene.client.get(scene.keys.failed_subtasks("digest"))
    assert record

    def is_cured(after_s: float) -> bool:
        return subtasks.is_cured(scene.keys, record, NOW + timedelta(seconds=after_s)).send(scene.client)

    run = fan_out(scene, 300, good=0, silent=3)
    assert not is_cured(3600)
    seen = subtasks.look(scene.keys, run, NOW + timedelta(seconds=3500)).send(scene.client)
    origin = replace(ORIGIN, nominal=run.stamp)
    assert subtasks.store(scene.keys, origin, seen, Report(ended=[outcome(0)])).send(scene.client)
    assert (is_cured(3600), is_cured(7200)) == (False, True)


def test_a_run_with_failed_subtasks_can_run_again_until_they_succeed(
    scene: Scene, pages: FlaskClient
) -> None:
    def ends(run: Occurrence, error: str) -> None:
        scene.client.delete(scene.keys.open(run))
        ended(scene.client, replace(done("digest", 10), nominal=run.nominal))
        origin = Origin(ns=scene.keys.namespace, job=run.job, nominal=run.stamp)
        seen = subtasks.look(scene.keys, run, NOW).send(scene.client)
        subtasks.store(scene.keys, origin, seen, Report(ended=[outcome(0, error)])).send(scene.client)

    first = fan_out(scene, 60, good=1, bad=1)
    second, third = (Occurrence("digest", first.nominal + timedelta(microseconds=n)) for n in (1, 2))
    again = f"jobguard runs again digest {first.stamp}"
    assert f"{again} starts it again. That repeats all" in observe.status(scene.client).attention[0].fix
    assert "Run it again…" in pages.get("/").text
    for query in ("job=" + observe.schedule(scene.client, "digest").id, "run=" + observe.run_id(first)):
        assert "All subtasks are sent again" in pages.get(f"/again/?{query}").text
    assert second.stamp in scene.paste("jobguard runs again digest").stdout
    ends(second, "boom")
    assert "fixed by a repeat" not in pages.get("/runs", follow_redirects=True).text
    assert third.stamp in scene.paste(again).stdout
    ends(third, "")
    assert "already repeated, and succeeded" in scene.paste(again).stderr
    assert pages.get("/runs", follow_redirects=True).text.count("fixed by a repeat") == 2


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
    record, tomorrow = scene.client.get(scene.keys.failed_subtasks("digest")), NOW + timedelta(days=1)
    assert record
    cured = [subtasks.is_cured(scene.keys, record, now).send(scene.client) for now in (NOW, tomorrow)]
    assert cured == [False, action == "withdraw"]
    scene.patch.setattr(scene.client, "store_time", lambda: tomorrow)
    assert observe.status(scene.client).summary == "All is well."


def test_a_problem_of_two_jobs_says_whose_subtasks_it_counts(scene: Scene) -> None:
    for job in ("digest", "nightly"):
        scene.job(job)
        scene.put(scene.keys.failed_subtasks(job), FAILING)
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


def standing(scene: Scene) -> tuple[str, list[str]]:
    found = observe.status(scene.client)
    return found.state, [each.kind for each in found.attention]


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
    scene.patch.setattr(scene.client, "store_time", lambda: NOW + timedelta(hours=1))
    found, page = observe.status(scene.client), unescape(pages.get("/").text)
    assert (found.state, found.summary) == ("trouble", "Subtasks of digest have not reported.")
    assert '"subtasks": "ignore"' in found.attention[0].fix
    assert ("All is well" in page, f"/runs/{observe.run_id(run)}" in page) == (False, True)
    assert not is_alarming(observe.overview(scene.client).health[0])
    assert scene.paste(f"jobguard runs again digest {run.stamp}").exit_code == 0


@pytest.mark.parametrize("later_run", [{"good": 2}, None])
def test_silent_subtasks_are_no_problem_once_they_report_or_a_later_run_has_none(
    scene: Scene, later_run: dict[str, int] | None
) -> None:
    fan_out(scene, 9000, good=3, silent=2)
    assert standing(scene) == ("trouble", ["subtasks not reported"])
    report(scene, 9000, good=5)
    assert standing(scene) == ("well", [])
    fan_out(scene, 8000, good=3, silent=2)
    ended(scene.client, done("digest", 7000, Verdict.SKIPPED))
    assert standing(scene) == ("trouble", ["subtasks not reported"])
    ended(scene.client, done("digest", 60))
    if later_run:
        report(scene, 60, good=later_run["good"])
    assert standing(scene) == ("well", [])


def test_the_silence_of_a_frequent_jobs_subtasks_outlasts_each_run(scene: Scene) -> None:
    scene.patch.setattr(scene.client, "store_time", lambda: NOW)  # which may be minutes ago by now
    for seconds_ago in (5000, 3000, 1000):
        fan_out(scene, seconds_ago, good=0, silent=5)
    assert standing(scene) == ("trouble", ["subtasks not reported"])
    fan_out(scene, 5, good=1, silent=4)
    assert standing(scene) == ("well", []), "they are at work again"


def test_the_subtasks_of_a_rare_job_get_their_time_in_each_run(scene: Scene) -> None:
    for seconds_ago in (86400, 120):
        run = fan_out(scene, seconds_ago, good=0, silent=5)
    assert standing(scene) == ("well", ["subtasks outstanding"])
    trimming.trim(scene.keys, None, [run], forget_job=True).send(scene.client)
    assert scene.client.get(scene.keys.outstanding_subtasks("digest")) is None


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


@pytest.mark.parametrize("reported", ["before its verdict", "after it"])
def test_the_subtasks_of_a_run_that_has_failed_itself_are_no_second_problem(
    scene: Scene, reported: str
) -> None:
    if reported == "before its verdict":
        report(scene, 600, good=1, bad=1)
    ended(scene.client, done("digest", 600, Verdict.FAILED))
    report(scene, 600, good=1, bad=1)
    record = scene.client.get(scene.keys.failed_subtasks("digest"))
    assert (record is None) is (reported == "after it")
    assert record is None or subtasks.is_cured(scene.keys, record, NOW).send(scene.client)


def test_a_run_that_fails_does_not_end_the_problem_of_an_earlier_runs_subtasks(scene: Scene) -> None:
    fan_out(scene, 900, good=1, bad=1)
    report(scene, 600, good=1, bad=1)
    ended(scene.client, done("digest", 600, Verdict.FAILED))
    record = scene.client.get(scene.keys.failed_subtasks("digest"))
    assert record
    assert not subtasks.is_cured(scene.keys, record, NOW).send(scene.client)


def decided(record: Open, tally: Tally | None, after_s: float = 0) -> tuple[str, str] | None:
    """Return the verdict that the leading beat gives a run so long from now, and why."""
    facts: dict[str, Any] = {"from_backup": False, "busy": False, "maybe_sent": True, "tally": tally}
    now = NOW + timedelta(seconds=after_s)
    step = recovery.decide(RunState(Seen(record, 1)), workers=recovery.Workers.GUARDED, now=now, **facts)
    assert isinstance(step, recovery.DoNothing | recovery.End)
    return (step.verdict, step.error or step.reason) if isinstance(step, recovery.End) else None


@pytest.mark.covers("subtasks_timeout")
def test_a_run_waits_until_its_subtasks_have_ended_or_are_silent_for_too_long(scene: Scene) -> None:
    def tally(*errors: str, tolerated: str = "0") -> Tally:
        outcomes = [outcome(number, error) for number, error in enumerate(errors)]
        return added(Tally(reported_at=NOW, tolerated=tolerated), Report(ended=outcomes))

    record, ending = scene.awaits(3600, sent={"a": 2}), "the run ended after 7,200 s without a report"
    assert decided(record, None) is None, "its worker was killed before it reported what was sent"
    assert decided(record, None, 3700) == ("lost", f"2 of 2 subtasks have not reported; {ending}")
    assert decided(record, tally("boom"), 7199) is None, "each report gives the rest more time"
    assert decided(record, tally(""), 7200) == ("lost", f"1 of 2 subtasks has not reported; {ending}")
    assert decided(record, tally("", "")) is None, "another worker may be about to report"
    assert decided(record, tally("", ""), 2) == ("ran", "")
    assert decided(record, tally("", "boom"), 2) == ("failed", "1 of 2 subtasks failed: boom")
    assert decided(record, tally("", "boom", tolerated="1"), 2) == ("ran", "")


@pytest.mark.parametrize("errors", [("", "boom"), ("",)])
def test_the_fix_for_a_run_that_has_waited_warns_that_all_subtasks_are_repeated(
    scene: Scene, errors: tuple[str, ...]
) -> None:
    record, outcomes = scene.awaits(3600, sent={"a": 2}), [outcome(*each) for each in enumerate(errors)]
    verdict, why = decided(record, added(Tally(), Report(ended=outcomes)), 7200) or ("", "")
    scene.client.delete(scene.keys.open(record.occurrence))
    scene.client.delete(scene.keys.running(record.occurrence))
    ended(scene.client, done("digest", 7200))
    scene.ends(Verdict(verdict), **{"error" if verdict == "failed" else "reason": why})
    (concern,) = observe.status(scene.client).attention
    assert (concern.kind, concern.fix.count("That repeats all subtasks")) == (verdict, 1)
    assert "of the task alone" not in scene.paste("jobguard jobs digest").stdout


def test_a_run_that_waits_for_its_workflow_is_not_late_and_ends_by_its_own_attempt(scene: Scene) -> None:
    def after(n: int, error: str = "") -> Tally:
        return Tally(sent=5, workflow=WorkflowEnd(n=n, task="step", error=error))

    record = scene.awaits(3600, workflow=True)
    assert observe.status(scene.client).attention == []
    assert decided(record, after(1)) == ("ran", "it was replaced by a workflow, which has ended")
    assert decided(record, after(1, "boom")) == ("failed", "boom")
    assert decided(record, after(2)) is None
    assert (decided(record, None, 3700) or [])[0] == "lost"


def test_an_operator_sees_what_a_run_waits_for_and_can_stop_the_waiting(
    scene: Scene, client: Client, pages: FlaskClient
) -> None:
    id = observe.run_id(scene.awaits(30).occurrence)
    report(scene, 30, good=400, bad=3, silent=9, waits=True)
    assert observe.status(client).attention == [], "its verdict will raise the alarm"
    for path in ("/", "/runs", f"/schedules/{observe.schedule(client, 'digest').id}", f"/runs/{id}"):
        page = pages.get(path, follow_redirects=True).text
        assert ("waiting for subtasks" in page, re.findall(r"\bretry\b", page)) == (True, []), path
    assert scene.paste("jobguard jobs digest").stdout.count("waiting for subtasks") == 1
    assert len(observe.runs(client, verdict="running").items) == observe.overview(client).running_now == 1
    (lock,) = observe.locks(client).items
    with pytest.raises(ConfigurationError, match="end it, and then run it again"):
        release(client, lock.id, revision=lock.revision, actor=ANN, then=Then.RERUN)
    assert "not stopped" in scene.paste("jobguard runs stop digest --reason enough --yes").stdout
    run = observe.run(client, id)
    assert (run.verdict, run.retries, observe.locks(client).items) == ("released", 0, [])
    assert not client.prefix(scene.keys.prefix("unanswered")).kvs, "its task's result stays"
