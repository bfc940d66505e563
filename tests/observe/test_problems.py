"""Each kind of problem is judged alike by all who read it, and by its facts, not by its wording."""

import json
import random
import re
import string
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache, partial
from itertools import count
from types import CodeType, FunctionType
from typing import Any, get_args

import msgspec
import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import observe
from jobguard.alarms.webhook import news
from jobguard.celery.beat.report.heartbeat import Heartbeat
from jobguard.doctor.store import check_store
from jobguard.etcd.wire import BackupStatus
from jobguard.jobs.policy import About
from jobguard.observe.facts import workers
from jobguard.observe.facts.cluster import State
from jobguard.observe.problems import KINDS, Kind, Part
from jobguard.runs import recovery
from jobguard.runs.keys import HOLD
from jobguard.runs.records.alarm import NOTIFY
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Checkpoint, Ground, Verdict
from jobguard.runs.records.schedule import (
    CLEAN_UP,
    Unsent,
)
from jobguard.runs.restore import RESTORED
from jobguard_webui.reading import expire_all
from tests.harness.receiver import receiver
from tests.harness.sample_records import NOW, done, ended, occurrence
from tests.observe.problem_cases import CASES, expiring_certificate, hold_until
from tests.observe.readers import Judgement, judge
from tests.observe.scene import HOUR, SELDOM, Scene, after, kind, scene

__all__ = ["judge", "kind", "scene"]


@pytest.mark.slow
@pytest.mark.usefixtures("scene")
def test_without_a_problem_no_reader_reports_one(judge: Callable[[], Judgement]) -> None:
    found = judge()
    assert (found.status, found.doctor[0]) == ((0, []), 0)
    assert found.cards == found.metrics == found.alarms == found.events == []


@pytest.mark.slow
@pytest.mark.parametrize("problem", Kind)
def test_all_readers_agree_however_the_sentences_are_worded(
    problem: Kind, scene: Scene, judge: Callable[[], Judgement]
) -> None:
    assert problem in CASES, "each kind of problem needs a case"
    case = CASES[problem]
    case.stage(scene)
    found = judge()
    code, ((kind, cause, urgent, _),) = found.status
    assert (code, kind, urgent) == (case.exit_code, problem, case.urgent)
    assert (found.doctor[0], found.headlines[0] in found.findings) == (min(code, 1), True)
    assert found.cards == ([] if problem is Kind.ALONE else [urgent])  # a tile shows the number of beats
    assert not urgent or found.headlines[0] in found.page
    assert found.metrics == [f'{{kind="{kind}",trouble="{str(code > 0).lower()}"}} 1.0']
    assert found.alarms == [cause] * case.alarm
    assert found.events == case.event.split()

    scramble(scene.patch)
    scrambled = judge()
    assert scrambled.headlines != found.headlines
    assert scrambled == found


@pytest.mark.slow
def test_a_job_in_an_unknown_zone_hides_no_other_problem(
    scene: Scene, judge: Callable[[], Judgement]
) -> None:
    CASES[Kind.UNKNOWN_TIMES].stage(scene)
    scene.ends(Verdict.FAILED)
    found = judge()
    assert ([each[0] for each in found.status[1]], found.events) == (["failed", "unknown times"], ["failed"])


@pytest.mark.covers("alert_if_waiting")
@pytest.mark.parametrize(
    ("job", "message", "limit_s"),
    [
        ({}, {"queue": "unread"}, 90),
        ({}, {}, 3600),
        ({"policy": {"start_deadline": 900}}, {"queue": "unread"}, 900),
        ({}, {"queue": "unread", "expires": 540, "deadline": 540}, 270),
        ({}, {"expires": 540, "deadline": 540}, 540),
        ({}, {"queue": "unread", "expires": 10**7, "deadline": 86400}, 90),
        ({"about": About(alert_if_waiting=45), "policy": {"start_deadline": 900}}, {}, 45),
    ],
)
def test_a_waiting_run_is_shown_and_raises_an_alarm_when_its_job_allows_no_more(
    scene: Scene, job: dict[str, Any], message: dict[str, Any], limit_s: int
) -> None:
    scene.job(**job)
    times = {name: after(message[name]) for name in ("expires", "deadline") if name in message}
    scene.waits(0, published=1, **message | times)
    for seconds, kinds, events in (
        (29, [], []),
        (limit_s, ["waiting"], []),
        (limit_s + 1, ["not started"], ["late"]),
    ):
        scene.patch.setattr(scene.client, "store_time", partial(after, seconds))
        view = observe.overview(scene.client)
        assert [each.kind for each in view.attention] == kinds
        assert [each.event for each in news(view.health, {}, view.at)] == events


@pytest.mark.parametrize(
    ("times", "waited_before_s", "limit_s"),
    [("asked often", 0, 90), ("asked often", 200, 400), (SELDOM, 0, 300), (SELDOM, 400, 600)],
)
def test_without_workers_the_alarm_comes_before_the_expiry_unless_they_usually_start_so_late(
    scene: Scene, times: str, waited_before_s: int, limit_s: int
) -> None:
    scene.job(times=times)
    before = done("digest", 3600)
    ended(
        scene.client,
        msgspec.structs.replace(before, started=before.nominal + timedelta(seconds=waited_before_s)),
    )
    scene.waits(0, published=1, queue="unread", expires=after(600), deadline=after(600))
    for seconds, expected in ((limit_s, "waiting"), (limit_s + 1, "not started")):
        scene.patch.setattr(scene.client, "store_time", partial(after, seconds))
        assert observe.health_of(scene.client, "digest").kind == expected


@pytest.mark.parametrize(("seconds", "found"), [(0, Kind.REPLACED), (3600, Kind.EXPIRED)])
def test_a_custom_schedule_gets_an_hour_to_replace_an_expired_run(
    scene: Scene, seconds: int, found: Kind
) -> None:
    scene.job(times="asked search")
    scene.ends(Verdict.EXPIRED)
    scene.patch.setattr(scene.client, "store_time", partial(after, seconds))
    assert [each.kind for each in observe.overview(scene.client).attention if each.job] == [found]


def test_a_card_offers_no_second_repeat_while_the_first_is_waiting(scene: Scene, pages: FlaskClient) -> None:
    scene.ends(Verdict.FAILED, error="KeyError: 'vat'")
    assert scene.paste("jobguard runs again digest").exit_code == 0
    page = pages.get("/").text
    assert ("Run it again" in page, "Its repeat is waiting" in page) == (False, True)


def test_the_wait_before_an_alarm_is_typed_as_a_duration(scene: Scene, pages: FlaskClient) -> None:
    add = "jobguard schedules add report --task t --every 1d --reason new --alert-if-waiting"
    assert "from 30 seconds" in scene.paste(f"{add} 5s").stderr
    assert scene.paste(f"{add} 10m").exit_code == 0
    assert observe.health_of(scene.client, "report").about.alert_if_waiting == 600
    assert (
        'name="alert_if_waiting" value="600"' in pages.get(f"/schedules/{observe.job_id('report')}/edit").text
    )


@pytest.mark.parametrize("action", ["withdraw", "remove", "install"])
def test_a_failure_is_reported_for_a_day_unless_its_job_was_given_up_after_it(
    scene: Scene, action: str
) -> None:
    scene.outlives(action)
    assert [each.kind for each in observe.status(scene.client).attention] == ["ended without job"]
    with scene.patch.context() as patch:
        patch.setattr(scene.client, "store_time", partial(after, 86400))
        assert observe.status(scene.client).summary == "All is well."
    scene.outlives(action, seconds_ago=30)
    assert observe.status(scene.client).summary == "All is well."


def test_a_problem_of_several_removed_jobs_names_them_all(scene: Scene) -> None:
    for job in ("a", "b"):
        entry = Audit(at=after(-600), by="a", via="cli", action="remove", target=f"schedule {job}", reason="")
        scene.put(scene.keys.audit(entry.at, job), entry)
        ended(scene.client, done(job, 60, Verdict.FAILED))
        scene.waits(job=job * 2, overlap="wait")
    assert [each.text.partition(". ")[0] for each in observe.status(scene.client).attention] == [
        "This concerns 2 jobs: aa, bb",
        "This concerns 2 jobs: a, b",
    ]


def test_the_acknowledged_runs_of_removed_jobs_do_not_come_back_with_a_later_one(scene: Scene) -> None:
    def fail(job: str, seconds_ago: float) -> None:
        entry = Audit(at=after(-600), by="a", via="cli", action="remove", target=f"schedule {job}", reason="")
        scene.put(scene.keys.audit(entry.at, job), entry)
        ended(scene.client, done(job, seconds_ago, Verdict.FAILED))

    for jobs, seconds_ago, runs in (
        ("ab", 300, "2 runs"),
        ("c", 200, "a run of c"),
        ("d", 100, "a run of d"),
    ):
        for job in jobs:
            fail(job, seconds_ago)
        (concern,) = observe.status(scene.client).attention
        assert concern.headline.endswith(runs)
        assert scene.paste(f"jobguard acknowledge {concern.cause} --reason known").exit_code == 0
        assert observe.status(scene.client).summary == "All is well."


def test_the_run_of_a_removed_job_may_wait_for_busy_workers(scene: Scene) -> None:
    scene.waits(600, job="removed", published=1)
    assert observe.status(scene.client).summary == "All is well."
    scene.worker("other")
    assert [each.kind for each in observe.status(scene.client).attention] == ["without job"]


def test_a_run_that_is_not_sent_while_no_beat_leads_is_no_second_problem(scene: Scene) -> None:
    scene.without_beats("a", "b")
    scene.waits(90, n=2)
    assert [(p.kind, p.jobs) for p in observe.status(scene.client).attention] == [("no leader", ["digest"])]


def test_a_disabled_job_is_counted_as_such_and_not_as_healthy(scene: Scene, pages: FlaskClient) -> None:
    scene.job("old", disabled=True)
    scene.ends(Verdict.RAN)
    page = pages.get("/schedules/").text
    assert all(f"{state} <strong>1</strong>" in page for state in (">disabled", ">healthy"))


def test_rows_that_were_never_enabled_are_listed_and_are_no_problem(scene: Scene, pages: FlaskClient) -> None:
    rows = [f"old-{number:03}" for number in range(103)]
    scene.put(scene.keys.unsent(), msgspec.structs.replace(Unsent.of({}, disabled=rows), leader=scene.leader))
    for query in ("", "?state=disabled"):
        page = pages.get(f"/schedules/{query}").text
        assert all(each in page for each in (">disabled <strong>103</strong>", "old-099", "and 3 more"))
    found = pages.get("/schedules/?name=OLD-007").text
    assert ("old-007" in found, "old-008" in found, "No job matches" in found) == (True, False, False)
    assert "old-000" not in pages.get("/schedules/?state=healthy").text
    assert re.search(
        r"Disabled in the scheduler: old-000, .* and 3 more", scene.paste("jobguard jobs").output
    )
    assert observe.status(scene.client).attention == []


def test_a_job_that_has_never_run_is_neither_a_problem_nor_healthy(
    scene: Scene, pages: FlaskClient, api: FlaskClient
) -> None:
    scene.ends(Verdict.RAN)
    for job in ("waiting", "skipped", "stopped"):
        scene.job(job)
    ended(scene.client, done("skipped", 60, Verdict.SKIPPED), done("stopped", 60, Verdict.RELEASED))
    now, jobs = (re.sub("<.*?>", "", pages.get(path).text) for path in ("/", "/schedules/"))
    assert ("1 of 4 jobs healthy" in now, "3 not run yet" in now) == (True, True)
    assert ("healthy 1" in jobs, "new 3" in jobs) == (True, True)
    found = api.get("/api/v1/status").get_json()
    assert (found["state"], found["jobs"], found["healthy"], found["new"]) == ("well", 4, 1, 3)
    assert [line for line in api.get("/metrics").text.splitlines() if line.startswith("jobguard_jobs")] == [
        'jobguard_jobs{state="well"} 1.0',
        'jobguard_jobs{state="new"} 3.0',
    ]
    told = scene.paste("jobguard status")
    assert told.exit_code == 0
    assert told.stdout.startswith("Nothing is urgent. One thing can wait.\n3 of 4 jobs have not run yet.\n")


def test_the_cluster_page_says_that_a_certificate_expires_soon(scene: Scene, pages: FlaskClient) -> None:
    scene.nodes({"jobguard_node": expiring_certificate()})
    assert "Renew the certificate" in pages.get("/cluster/").text


def test_a_waiting_run_hides_no_failure(scene: Scene) -> None:
    scene.ends(Verdict.FAILED)
    scene.waits(40, published=1)
    assert [each.kind for each in observe.status(scene.client).attention] == ["failed"]


def test_an_unread_clean_up_job_is_only_advice_until_it_is_paused(scene: Scene) -> None:
    scene.job(CLEAN_UP)
    ended(scene.client, done(CLEAN_UP, 60, Verdict.LATE, recovery.NO_WORKER))
    found = observe.status(scene.client)
    assert (found.state, [each.kind for each in found.attention]) == ("well", ["clean-up idle"])
    assert scene.paste(found.attention[0].fix.splitlines()[-1]).exit_code == 0
    assert observe.status(scene.client).summary == "All is well."


def test_a_printed_fix_selects_exactly_the_runs_of_its_problem(scene: Scene) -> None:
    for job, error in {"a": "refused", "b": "refused", "-it's $(odd)": "no price"}.items():
        scene.job(job)
        ended(scene.client, done(job, 60, Verdict.FAILED, error))
    alone, together = sorted(observe.status(scene.client).attention, key=lambda each: len(each.jobs))
    listed = scene.paste(together.fix.splitlines()[-1] + " -o json")
    assert [each["job"] for each in json.loads(listed.stdout)["runs"]] == ["a", "b"]
    ended(scene.client, done(alone.job, 30, Verdict.MISSED, RESTORED))
    _, show, _, again = alone.fix.splitlines()
    assert (scene.paste(show).exit_code, scene.paste(again).exit_code) == (0, 0)
    (repeat,) = observe.runs(scene.client, verdict="waiting").items
    assert repeat.nominal_time == occurrence(alone.job, 60).nominal + timedelta(microseconds=1)


def test_a_repeat_that_was_requested_is_not_advised_again(scene: Scene) -> None:
    scene.ends(Verdict.FAILED)
    assert scene.paste(observe.status(scene.client).attention[0].fix.splitlines()[-1]).exit_code == 0
    assert (
        observe.status(scene.client).attention[0].fix.endswith("its repeat, which an operator has requested")
    )


def test_runs_again_says_that_its_repeat_must_wait(scene: Scene) -> None:
    scene.ends(Verdict.FAILED)
    scene.runs(5)
    told = scene.paste(f"jobguard runs again digest {occurrence('digest', 60).stamp}")
    assert (told.exit_code, told.stderr.startswith("Warning: The repeat waits until the run due at ")) == (
        0,
        True,
    )


def test_a_dropped_run_has_its_cause_first_and_once(scene: Scene) -> None:
    due = datetime.fromisoformat("2025-12-24T19:44Z")
    facts = {"nominal": due, "deadline": due + timedelta(minutes=2), "task": "t", "queue": "images"}
    scene.ends(Verdict.LATE, recovery.NO_WORKER, workers="no worker consumed queue 'images'", **facts)
    head, why = scene.paste("jobguard status").stdout.splitlines()[2:4]
    assert head.startswith("digest: dropped since ")
    assert why.strip() == (
        "No worker consumes queue 'images', so the run due at 2025-12-24 19:44 UTC was dropped after 2 min."
    )


def test_a_restore_comes_first_and_its_fix_starts_nothing(scene: Scene) -> None:
    scene.nodes({}, {}, None)
    scene.ends(Verdict.FAILED)
    for job, reason in {"bill": RESTORED, "mail": RESTORED, "tidy": "", "trim": ""}.items():
        scene.job(job)
        ended(scene.client, done(job, 900, Verdict.MISSED, reason))
    found = observe.status(scene.client)
    assert found.summary.startswith("The store was restored")
    assert found.attention[0].fix.endswith("jobguard runs again JOB DUE")
    listed = scene.paste(found.attention[-1].fix.splitlines()[-1] + " -o json")
    assert [each["job"] for each in json.loads(listed.stdout)["runs"]] == ["tidy", "trim"]


def test_a_job_whose_runs_are_all_skipped_is_unhealthy_unless_a_pause_skipped_them(scene: Scene) -> None:
    scene.skips(900, 800, 700, reason="the job was paused by ann: moving")
    scene.skips(690, 680, 610, reason="t was completed by h pid 1 at 02:00Z, once until 03:00Z")
    scene.skips(600, 500)
    assert observe.status(scene.client).state == "well"
    scene.skips(400)
    found, cost_of_the_pause = observe.status(scene.client).attention
    assert cost_of_the_pause.text.endswith("were skipped in a pause.")
    assert found.text == "The last 3 runs were skipped. Not started: another call of the task holds its lock."
    scene.ends(Verdict.RAN)
    scene.skips(3, 2, 1)  # as when a frequent job meets a short call by hand
    assert observe.status(scene.client).state == "well"


def test_a_run_that_keeps_crashing_is_reported_although_it_makes_progress(scene: Scene) -> None:
    scene.runs(5, n=4, lost=3)
    scene.put(
        scene.keys.checkpoint(occurrence("digest", 5)), Checkpoint(value="7", at=NOW, resumable=True, lost=3)
    )
    assert observe.status(scene.client).summary == "A run of digest keeps crashing."


def test_a_late_run_does_not_restart_the_count_of_skipped_ones(scene: Scene) -> None:
    scene.hangs()
    scene.skips(300, 200)
    scene.ends(Verdict.LATE)
    assert observe.health_of(scene.client, "digest").skipped == 2


def test_a_problem_keeps_its_start_while_its_runs_wait_and_are_dropped(scene: Scene) -> None:
    first, starts = scene.waits(900, published=1, queue="other"), []
    starts.append(observe.status(scene.client).attention[0].since)
    scene.client.delete(scene.keys.open(first.occurrence))
    ended(
        scene.client,
        first.ended(
            Verdict.LATE, reason=recovery.NO_WORKER, ground=Ground.NO_WORKER, finished=NOW, nonce="n"
        ),
    )
    starts.append(observe.status(scene.client).attention[0].since)
    scene.waits(300, published=1, queue="other")
    assert [*starts, observe.status(scene.client).attention[0].since] == [first.nominal] * 3


def test_a_store_that_serves_is_not_down_because_its_nodes_answer_slowly(scene: Scene) -> None:
    scene.nodes(None, None, None)
    found = observe.status(scene.client)
    assert (found.state, found.attention[0].headline) == ("well", "The store is slow to answer")


def test_the_doctor_warns_if_nobody_would_be_alerted(scene: Scene) -> None:
    def statuses() -> list[str]:
        return [each.status for each in check_store(scene.client) if each.check in ("notify", "heartbeat")]

    assert statuses() == ["warn", "warn"]
    scene.client.put(scene.client.key("elections", NOTIFY, "1", "a"), '{"host":"a","value":"beat slack"}')
    with receiver() as service:
        beat = Heartbeat(service.url, count(1).__next__, scene.client)
        beat.look()
        assert statuses() == ["pass", "pass"]
        service.status = 404
        beat._call()
    assert statuses() == ["warn", "pass"]


def test_the_doctor_warns_if_nothing_would_report_the_death_of_the_only_host(scene: Scene) -> None:
    def heartbeat() -> tuple[str, bool]:
        (found,) = (each for each in check_store(scene.client) if each.check == "heartbeat")
        return found.status, "nothing would report the death of a:" in found.text

    assert heartbeat() == ("warn", False)
    scene.without_beats("b")
    assert heartbeat() == ("warn", True)
    assert scene.paste("jobguard doctor").exit_code == 0
    for host in "ac":
        web = json.dumps({"host": host, "value": "web slack"})
        scene.client.put(scene.client.key("elections", NOTIFY, "1", host), web)
        assert heartbeat() == ("warn", host == "a")
    with receiver() as service:
        Heartbeat(service.url, count(1).__next__, scene.client).look()
    assert heartbeat() == ("pass", False)


# --- rewording ----------------------------------------------------------------------------------

JUDGES = (
    "jobguard.runs.subtasks",
    "jobguard.observe.",
    "jobguard.doctor.store",
    "jobguard.doctor.findings",
    "jobguard.cli.doctor",
    "jobguard.alarms.",
)
NAMES = {*KINDS, *Part, *get_args(State), *get_args(workers.Obstacle)}
"""Values of JSON fields that have a blank. They are released, and so are never reworded."""


def scramble(patch: pytest.MonkeyPatch) -> None:
    """Change each text in the code that judges health. Each function and constant gets another cipher."""
    for each in Kind:
        texts = {name: getattr(each.row, name) for name in ("headline", "several", "text", "fix")}
        patch.setattr(
            each, "row", replace(each.row, **{name: garbled(text, name) for name, text in texts.items()})
        )
    for name, module in list(sys.modules.items()):
        if name.startswith(JUDGES):
            for label, value in list(vars(module).items()):
                if isinstance(value, str) and not label.startswith("__"):
                    patch.setattr(module, label, garbled(value, name + label))
            for function in functions(module, name):
                patch.setattr(function, "__code__", reworded(function.__code__))


def functions(holder: object, module: str) -> Iterator[FunctionType]:
    for value in vars(holder).values():
        inner = getattr(value, "fget", None) or getattr(value, "__func__", value)
        if isinstance(inner, FunctionType) and inner.__module__ == module:
            yield inner
        elif isinstance(inner, type) and inner.__module__ == module:
            yield from functions(inner, module)


def reworded(code: CodeType) -> CodeType:
    constants = [reworded(each) if isinstance(each, CodeType) else each for each in code.co_consts]
    return code.replace(co_consts=tuple(garbled(each, code.co_qualname) for each in constants))


def garbled(text: Any, seed: str) -> Any:
    if not isinstance(text, str) or " " not in text or text in NAMES:
        return text
    return enciphered(text, seed)


@cache
def enciphered(text: str, seed: str) -> str:
    letters = string.ascii_lowercase
    cipher = dict(zip(letters, random.Random(seed).sample(letters, 26), strict=True))
    return re.sub(r"\{.*?\}|%\w|[a-z]", lambda found: cipher.get(found[0], found[0]), text)


@pytest.mark.parametrize("path", ["/", "/schedules"])
def test_the_pages_say_who_holds_the_jobs(scene: Scene, app: Flask, pages: FlaskClient, path: str) -> None:
    scene.put(scene.keys.key(HOLD, "record"), hold_until(NOW + 24 * HOUR))
    expire_all(app)
    assert "ann holds all jobs, until " in pages.get(path, follow_redirects=True).text


def test_the_next_runs_are_not_promised_during_a_hold(scene: Scene, app: Flask, pages: FlaskClient) -> None:
    scene.job()
    assert "until the hold has ended" not in pages.get("/").text
    scene.put(scene.keys.key(HOLD, "record"), hold_until(NOW + 24 * HOUR))
    expire_all(app)
    assert "No run starts until the hold has ended." in pages.get("/").text


@pytest.mark.parametrize(("others", "advice"), [(0, "--from-memory"), (2, "replace that member")])
def test_a_damaged_node_is_saved_from_memory_only_if_no_other_has_the_data(
    scene: Scene, others: int, advice: str
) -> None:
    scene.nodes({"backups": BackupStatus(stopped=True, damaged=True)}, *others * [{}])
    (stopped,) = [
        concern for concern in observe.status(scene.client).attention if concern.kind is Kind.BACKUPS
    ]
    assert advice in stopped.fix


@pytest.mark.parametrize("lost", [Kind.LOST, Kind.ABANDONED])
def test_the_advice_and_the_dialog_say_what_to_check_before_a_lost_run_is_repeated(
    scene: Scene, pages: FlaskClient, lost: Kind
) -> None:
    """A host that is only cut off keeps working, and a killed task leaves its own lock behind."""
    CASES[lost].stage(scene)
    (concern,) = (concern for concern in observe.status(scene.client).attention if concern.kind is lost)
    assert ("cut off" in concern.text) == (lost is Kind.ABANDONED)
    before_repeat = concern.fix.partition("\nthen ")[0]
    queries = f"run={concern.run_id}", f"job={observe.job_id(concern.jobs[0])}"
    for text in (before_repeat, *(pages.get(f"/again/?{query}").text for query in queries)):
        assert "not still working on" in text
        assert "a lock of its own" in text


def test_a_slow_subtask_is_lost_only_when_its_worker_is_gone(scene: Scene) -> None:
    def shown() -> str:
        return scene.paste("jobguard status").stdout + scene.paste("jobguard runs list").stdout

    scene.has_a_slow_subtask()
    said = shown()
    assert "Subtasks of digest are still running" in said
    assert "1 of 1 subtask is outstanding" in said
    assert not re.search("lost|runs again", said)
    assert "No runs to start again" in scene.paste("jobguard runs again").output
    scene.client.delete(scene.keys.worker("w9"))
    said = shown()
    assert "1 of 1 subtask was lost" in said
    assert "runs again" in said
