"""What a leader makes of schedules made, changed or removed at run time, beside those of the code."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.schedules import crontab

from jobguard import observe, schedules
from jobguard.celery.beat.leader_store import Stale
from jobguard.celery.beat.schedule.job import PlainMessage
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.jobs.times import cron
from jobguard.observe import NotFound, schedule_changes
from jobguard.observe.facts.beats import schedulers
from jobguard.runs.records.schedule import CLEAN_UP
from jobguard.schedules import Definition, ScheduleChanged, ScheduleExists
from jobguard.system.clock import boottime
from tests.celery.stage import (
    ANN,
    START,
    Stage,
    job,
    operators,
    problems,
)
from tests.harness.workers import until

NIGHTLY = Definition(task="t.nightly", cron="30 2 * * *", zone="Europe/Berlin", kwargs={"to": "all"})


@pytest.fixture
def operator(stage: Stage) -> Client:
    stage.now = datetime.now(UTC)
    return operators(stage)


def seconds_later(stage: Stage, seconds: float) -> None:
    """Move the test's clock to the real time and further, because operators' changes have the real time."""
    stage.now = datetime.now(UTC) + timedelta(seconds=seconds)


# --- the definition ---


@pytest.mark.parametrize(
    "definition",
    [
        NIGHTLY,
        Definition(task="t", every_seconds=0.5, args=[1, "a"], options={"queue": "slow"}),
        Definition(task="t", at=datetime(2199, 1, 1, tzinfo=UTC), policy={"overlap": "allow"}),
        Definition(task="t", cron="*/15 9-17 1,15 jan-mar mon-fri", policy={"catch_up": {"all": 3}}),
    ],
)
def test_a_schedule_is_read_back_as_it_was_made(operator: Client, definition: Definition) -> None:
    made = schedules.add(operator, "made", definition, actor=ANN)
    assert (made.source, made.by, made.task) == ("run time", "ann", definition.task)
    back = schedules.get(operator, "made")
    assert definition.policy.items() <= back.policy.items()
    assert replace_policy(back) == replace_policy(definition)


def replace_policy(definition: Definition) -> Definition:
    return Definition(
        **{name: getattr(definition, name) for name in definition.__struct_fields__ if name != "policy"}
    )


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({}, "exactly one of"),
        ({"cron": "30 2 * *"}, "five fields"),
        ({"cron": "30 25 * * *"}, "names no times"),
        ({"cron": "30 2 1 * TUE#2"}, "no date matches both days"),
        ({"cron": "30 2 * * *", "zone": "Mars/Olympus"}, "no such time zone"),
        ({"cron": "30 2 * * *", "dst": "twice"}, "dst"),
        ({"cron": "30 2 * * *", "every_seconds": 5}, "exactly one of"),
        ({"every_seconds": 0}, "cannot be used"),
        ({"at": datetime(2199, 1, 1)}, "needs an offset"),
        ({"at": datetime(2020, 1, 1, tzinfo=UTC)}, "is in the past"),
        ({"every_seconds": 5, "policy": {"overlapp": "skip"}}, "did you mean 'overlap'"),
        ({"every_seconds": 5, "policy": {"on_suspect": "stop"}}, "cannot be chosen at run time"),
        ({"every_seconds": 5, "args": [object()]}, "plain JSON"),
    ],
)
def test_a_schedule_that_could_not_be_planned_is_refused(
    operator: Client, facts: dict[str, Any], text: str
) -> None:
    with pytest.raises(ConfigurationError, match=text):
        schedules.add(operator, "made", Definition(task="t", **facts), actor=ANN)
    with pytest.raises(NotFound):
        schedules.get(operator, "made")


@pytest.mark.parametrize("fields", ["30 2 * * *", "*/15 9-17 1,15 1-3 1-5", "0 0 * * sun"])
def test_five_fields_mean_what_they_mean_to_celery(fields: str) -> None:
    read = cron(fields)
    minute, hour, day, month, weekday = fields.split()
    theirs = crontab(minute, hour, weekday, day, month)
    assert (read.minutes, read.hours, read.weekdays) == (theirs.minute, theirs.hour, theirs.day_of_week)
    assert (read.days, read.months) == (theirs.day_of_month, theirs.month_of_year)


# --- beside the code's ---


def test_code_and_operators_cannot_take_each_others_names(
    stage: Stage, operator: Client, caplog: Any
) -> None:
    leader = stage.term(job("work"))
    with pytest.raises(ScheduleExists, match="work already: it comes from the code"):
        schedules.add(operator, "work", NIGHTLY, actor=ANN)
    schedules.add(operator, "made", Definition(task="t", every_seconds=60), actor=ANN)
    with pytest.raises(ScheduleExists, match="made already: it was created at run time by ann"):
        schedules.add(operator, "made", NIGHTLY, actor=ANN)
    leader = stage.term(job("work"), job("made", every_s=10))
    assert "made was created at run time by ann; the beat entry of that name is not planned" in caplog.text
    assert leader.definitions.jobs["made"].times == job(every_s=60).times


def test_schedules_of_the_code_are_changed_only_there(stage: Stage, operator: Client) -> None:
    stage.term(job("work"))
    with pytest.raises(ConfigurationError, match="comes from the code"):
        schedules.change(operator, "work", NIGHTLY, actor=ANN)
    with pytest.raises(ConfigurationError, match="comes from the code"):
        schedules.remove(operator, "work", actor=ANN)


@pytest.mark.covers("B11")
def test_a_deploy_never_removes_a_schedule_made_at_run_time(stage: Stage, operator: Client) -> None:
    schedules.add(operator, "made", Definition(task="t", every_seconds=60, options={"queue": "q"}), actor=ANN)
    stage.term(job("work"), version=1)
    leader = stage.term(job("other"), version=2)
    assert set(leader.definitions.jobs) == {"other", "made"}
    seconds_later(stage, 61)
    leader.plan_due()
    assert {each.job for each in stage.open("made")} == {"made"}
    assert leader.definitions.jobs["made"].stored
    assert leader.definitions.jobs["made"].stored.options == {"queue": "q"}


def test_only_a_change_of_the_times_restarts_a_schedule(stage: Stage, operator: Client) -> None:
    schedules.add(operator, "made", Definition(task="t", every_seconds=3600), actor=ANN)
    stage.term(job("work")).plan_due()
    seconds_later(stage, 60)
    before = stage.schedule("made")
    schedules.change(operator, "made", Definition(task="t2", every_seconds=3600), actor=ANN)
    after = stage.schedule("made")
    assert before
    assert after
    assert (after.since, after.task) == (before.since, "t2")
    schedules.change(operator, "made", Definition(task="t2", every_seconds=5), actor=ANN)
    third = stage.schedule("made")
    assert third
    assert third.since != before.since
    assert third.since > before.since - timedelta(seconds=3)  # as exact as the store's clock can be read


@pytest.mark.covers("B11")
def test_a_plan_by_an_outdated_definition_is_rejected(stage: Stage, operator: Client) -> None:
    schedules.add(operator, "made", Definition(task="t", every_seconds=1), actor=ANN)
    leader = stage.term(job("work", every_s=86400))
    schedules.change(operator, "made", Definition(task="t", at=datetime(2199, 1, 1, tzinfo=UTC)), actor=ANN)
    seconds_later(stage, 5)
    with pytest.raises(Stale):
        leader.plan_due()
    leader.begin()
    leader.plan_due()
    assert stage.open("made") == stage.done("made") == []
    schedules.remove(operator, "made", actor=ANN)
    leader.reload_jobs("made")
    assert "made" not in leader.definitions.jobs


@pytest.mark.slow
def test_many_new_schedules_are_read_together(
    stage: Stage, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that read them one by one fell behind an import, finished no tick, and resigned."""
    leader, names = stage.term(job("work")), [f"customer {number}" for number in range(40)]
    for name in names:
        schedules.add(operator, name, Definition(task="t", every_seconds=60, args=[name]), actor=ANN)
    monkeypatch.setattr(leader.store.client, "txn", txn := Mock(wraps=leader.store.client.txn))
    leader.reload_jobs(*names)
    assert txn.call_count == 2
    assert [getattr(leader.definitions.jobs[name].stored, "args", None) for name in names] == [
        [name] for name in names
    ]
    seconds_later(stage, 60)
    leader.plan_due()
    assert all(stage.open(name) for name in names)


@pytest.mark.slow
def test_a_beat_warns_of_more_jobs_than_were_tested(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    text_after_lead(stage, monkeypatch, every_s=60)
    assert "several namespaces" not in caplog.text
    monkeypatch.setattr("jobguard.celery.beat.term.JOBS_MAX", 0)
    text_after_lead(stage, monkeypatch, every_s=60)
    assert "several namespaces" in caplog.text


def test_a_change_of_an_outdated_definition_is_rejected(operator: Client) -> None:
    made = schedules.add(operator, "made", NIGHTLY, actor=ANN)
    schedules.change(
        operator, "made", Definition(task="t", every_seconds=5), actor=ANN, revision=made.revision
    )
    for attempt in (
        lambda: schedules.change(operator, "made", NIGHTLY, actor=ANN, revision=made.revision),
        lambda: schedules.remove(operator, "made", actor=ANN, revision=made.revision),
    ):
        with pytest.raises(ScheduleChanged, match="changed by ann"):
            attempt()
    with pytest.raises(NotFound):
        schedules.remove(operator, "nothing", actor=ANN)


def test_a_removed_job_that_is_made_again_is_not_paused(operator: Client) -> None:
    schedules.add(operator, "made", NIGHTLY, actor=ANN)
    schedules.pause(operator, "made", actor=ANN)
    schedules.remove(operator, "made", actor=ANN)
    assert not schedules.add(operator, "made", NIGHTLY, actor=ANN).paused


# --- deploys ---


@pytest.mark.covers("B9", "P11")
def test_an_older_beat_brings_nothing_back_that_newer_code_removed(stage: Stage) -> None:
    stage.term(job("work"), job("gone"), version=1)
    stage.term(job("work"), version=2)
    leader = stage.term(job("work"), job("gone"), version=1)
    assert set(leader.definitions.jobs) == {"work"}
    assert stage.schedule("gone") is None


@pytest.mark.covers("B9")
def test_without_versions_the_one_that_registered_last_wins(stage: Stage) -> None:
    old, new = stage.now, stage.now + timedelta(seconds=5)
    stage.term(job("work", every_s=10), registered=old)
    stage.term(job("work", every_s=30), registered=new)
    leader = stage.term(job("work", every_s=10), registered=old)
    installed = stage.schedule("work")
    assert installed
    assert installed.text == "every 30 s"
    assert leader.definitions.jobs == {}  # its arguments are unknown, and the own entry has other times
    stage.term(job("work", every_s=10), registered=new + timedelta(seconds=5))
    installed = stage.schedule("work")
    assert installed
    assert installed.text == "every 10 s"


@pytest.mark.slow
def test_a_wrong_clock_at_boot_does_not_make_a_beat_newer(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host that has just booted may learn the time only after its beat has started."""
    hour = 3600.0
    installed = [
        text_after_lead(stage, monkeypatch, every_s=60, clock_off_s=2 * hour),
        text_after_lead(stage, monkeypatch, every_s=30),
        text_after_lead(stage, monkeypatch, every_s=20, clock_off_s=-2 * hour),
        text_after_lead(stage, monkeypatch, every_s=10, age_s=hour),
    ]
    assert installed == ["every 60 s", "every 30 s", "every 20 s", "every 20 s"]


def text_after_lead(
    stage: Stage,
    monkeypatch: pytest.MonkeyPatch,
    *,
    every_s: float,
    clock_off_s: float = 0.0,
    age_s: float = 0.0,
) -> str:
    """Let a beat with this entry lead, which started `age_s` ago, and return the times in force after it."""
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = list(stage.client.urls)
        app.conf.jobguard_namespace = stage.keys.namespace
        app.conf.beat_schedule = {"work": {"task": "t", "schedule": every_s}}
        with monkeypatch.context() as patch:
            started, up_s = datetime.now(UTC) + timedelta(seconds=clock_off_s - age_s), boottime() - age_s
            patch.setattr("jobguard.celery.beat.send.publisher._now", lambda: started)
            patch.setattr("jobguard.celery.beat.schedule.job_source.boottime", lambda: up_s)
            scheduler = Scheduler(app)
        first = until(lambda: registered_in_term(scheduler), "it leads")
        scheduler._loop.end_term()
        assert until(lambda: registered_in_term(scheduler), "it leads again") == first
        scheduler.close()
    return text_in_force(stage)


def registered_in_term(scheduler: Scheduler) -> datetime | None:
    scheduler.tick()
    term = scheduler._loop.term
    return term.definitions.registration.registered if term and term.begun else None


def test_an_entry_that_is_removed_while_beat_runs_is_no_longer_reported_as_unsent(operator: Client) -> None:
    schedules.add(operator, "nightly", NIGHTLY, actor=ANN)
    with Celery("beats", broker="memory://", set_as_current=False) as app:
        app.conf.jobguard_endpoints = list(operator.urls)
        app.conf.jobguard_namespace = operator.namespace
        app.conf.beat_schedule = {"nightly": {"task": "t", "schedule": 3600}}
        scheduler = Scheduler(app)

        def unsent() -> list[str]:
            scheduler.tick()
            return list(schedulers(operator).unsent.reasons)

        try:
            assert until(unsent, "the entry is reported, because its name is taken") == ["nightly"]
            del scheduler.schedule["nightly"]
            assert unsent() == []
        finally:
            scheduler.close()


@pytest.mark.covers("B9")
def test_an_older_beat_plans_the_stored_definitions_of_newer_code(stage: Stage) -> None:
    newer = replace(job("work", every_s=30), plain=PlainMessage([1], {"a": 2}, {}))
    stage.term(newer, version=2)
    leader = stage.term(job("work", every_s=10), version=1)
    stage.at(31)
    leader.plan_due()
    assert stage.sent == [("02:00:30", 1, 0)]
    stored = leader.definitions.jobs["work"].stored
    assert stored
    assert (stored.args, stored.kwargs) == ([1], {"a": 2})


def test_status_says_which_jobs_a_deploy_has_lost(stage: Stage) -> None:
    stage.term(job("work"), job("old"), version=1)
    assert problems(stage) == []
    stage.term(job("work"), version=2)
    assert problems(stage) == ["old is gone from the schedule"]
    stage.term(job(CLEAN_UP), version=3)
    assert problems(stage) == ["The schedule has lost all its jobs"]
    stage.term(job("work"), job("old"), version=4)
    assert problems(stage) == []


def test_operators_can_list_what_a_deploy_changed(stage: Stage) -> None:
    stage.term(job("work"), job("gone"), version=1)
    stage.at(1)
    stage.term(job("work", every_s=30, overlap="allow"), version=2)
    with operators(stage) as operator:
        page = schedule_changes(operator)
        first = schedule_changes(operator, limit=1)
        rest = schedule_changes(operator, cursor=first.next_cursor)
        one = schedule_changes(operator, job="gone")
    told = {(each.action, each.job, each.reason): each.what for each in page.items}
    assert told == {
        ("install", "work", "version 1"): "every 60 s, task t",
        ("install", "gone", "version 1"): "every 60 s, task t",
        ("install", "work", "version 2"): (
            "Schedule: from every 60 s to every 30 s; Version: from 1 to 2; "
            "If runs overlap: from the next is skipped to both run"
        ),
        ("withdraw", "gone", "version 2"): "every 60 s, task t",
    }
    assert [*first.items, *rest.items] == page.items
    assert [each.action for each in one.items] == ["withdraw", "install"]


@pytest.mark.covers("B10", "P11")
def test_a_deploy_is_rolled_back_and_stays_so(stage: Stage) -> None:
    stage.term(job("work", every_s=10), version=5)
    newer = stage.term(job("work", every_s=30), version=6)
    with operators(stage) as operator:
        with pytest.raises(schedules.OlderSchedule, match="version 6 is active"):
            schedules.install(operator, 5, actor=ANN)
        assert schedules.install(operator, 7, actor=ANN) is None
        schedules.install(operator, 5, actor=ANN, force=True)
        assert schedules.install(operator, 5, actor=ANN, force=True) is None
        newer.begin()
        assert text_in_force(stage) == "every 30 s"  # the newer beat installs nothing, and removes nothing
        stage.term(job("work", every_s=10), version=5)
        assert text_in_force(stage) == "every 10 s"
        assert observe.deploy(operator).registered_at
        stage.term(job("work", every_s=30), version=6)
        assert text_in_force(stage) == "every 10 s"
        stage.term(job("work", every_s=70), version=7)
        assert text_in_force(stage) == "every 70 s"
        actions = [(each.action, each.what) for each in schedule_changes(operator).items if not each.job]
    assert actions == [("roll back", "from version 6 to version 5")]


@pytest.mark.covers("B10")
def test_a_leader_that_missed_a_rollback_installs_nothing(stage: Stage) -> None:
    stage.term(job("work", every_s=10), version=5)
    leader = stage.term(job("work", every_s=30), version=6)
    leader.store.client.delete(stage.keys.schedule("work"))
    with operators(stage) as operator:
        schedules.install(operator, 5, actor=ANN, force=True)
    with pytest.raises(Stale):
        leader.reload_jobs("work")


def text_in_force(stage: Stage) -> str:
    found = stage.schedule("work")
    assert found
    return found.text


# --- changed code ---


def test_a_changed_schedule_owes_nothing_for_the_time_before_it(stage: Stage) -> None:
    stage.term(job(every_s=3600))
    stage.at(1000)
    leader = stage.term(job(every_s=60))
    leader.plan_due()
    assert (stage.sent, stage.done()) == ([], [])
    installed = stage.schedule()
    assert installed
    assert installed.since == stage.now
    stage.at(1020)
    leader.plan_due()
    assert stage.sent == [("02:17:00", 1, 0)]


def test_a_changed_policy_does_not_move_the_cursor(stage: Stage) -> None:
    stage.term(job())
    stage.at(130)
    stage.term(job(overlap="allow")).plan_due()
    assert stage.sent == [("02:02:00", 1, 0)]
    installed = stage.schedule()
    assert installed
    assert installed.since == START
    assert installed.policy["overlap"] == "allow"


def test_the_log_says_what_a_deploy_changed(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    stage.term(job())
    assert "changed" not in caplog.text
    stage.term(job(every_s=30, overlap="allow"), version=7)
    assert (
        "work is planned every 30 s, task t; changed: times from every 60 s to every 30 s, "
        "version from 0 to 7, overlap from skip to allow\n"
    ) in caplog.text


def test_a_takeover_by_equal_code_rewrites_nothing(stage: Stage) -> None:
    chosen = job(catch_up={"all": 3}, start_deadline=90, on_lost={"rerun": 2})
    stage.term(chosen)
    before = stage.client.get(stage.keys.schedule("work"))
    stage.at(30)
    for version in (0, 1, 2):  # newer code with the same schedule registers only its version
        stage.term(chosen, version=version)
        assert stage.client.get(stage.keys.schedule("work")) == before


@pytest.mark.covers("T4")
def test_older_code_leaves_alone_what_newer_code_installed(stage: Stage) -> None:
    stage.term(job(every_s=60), version=7)
    stage.at(61)
    stage.term(job(every_s=30), version=6).plan_due()
    assert stage.sent == []
    installed = stage.schedule()
    assert installed
    assert (installed.version, installed.text) == (7, "every 60 s")
    stage.term(job(every_s=60), version=6).plan_due()  # the same times: no harm in planning it
    assert stage.sent == [("02:01:00", 1, 0)]


def test_older_code_plans_equal_times_and_still_overwrites_nothing(stage: Stage) -> None:
    stage.term(job(overlap="allow"), version=7)
    stage.at(60)
    stage.term(job(), version=6).plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]
    installed = stage.schedule()
    assert installed
    assert (installed.version, installed.policy["overlap"]) == (7, "allow")


def test_a_job_that_left_the_schedule_is_not_planned_and_may_come_back(stage: Stage) -> None:
    stage.term(job("work"), job("other"))
    stage.at(90)
    stage.term(job("other"))
    assert stage.schedule("work") is None
    stage.at(150)
    stage.term(job("work"), job("other")).plan_due()
    assert [each.job for each in stage.open("work")] == []
    assert [(done.verdict, done.count) for done in stage.done("work")] == [("missed", 2)]
