"""A job that fails now and then is one incident, and all other undone work reaches people in a report."""

import json
from datetime import UTC, datetime, time, timedelta
from functools import reduce
from random import Random
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from jobguard import ConfigurationError, observe
from jobguard.alarms import reports
from jobguard.alarms.message_text import Writer
from jobguard.alarms.plain_text import plain
from jobguard.alarms.sender import Sender
from jobguard.alarms.services import Service
from jobguard.observe.health.episode import Episode, episode_of
from jobguard.operate.acknowledge import acknowledge
from jobguard.runs import recovery
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Named
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import Gone
from jobguard.runs.setbacks import Setback, What, after_verdict
from jobguard.settings import Settings
from tests.alarms.desk import ANN, Desk, chat_texts, chat_url, titles, work
from tests.harness.receiver import Receiver, receiver
from tests.harness.sample_records import ended, health, put
from tests.runs.test_setbacks import DAY, FAILED, HOUR, RAN, at, run

# --- the judge ---

ERRORS = {"x": "timed out", "y": "no such column"}


def episode(runs: str, every: int = 5, later: int = 0) -> Episode | None:
    """Judge runs that are `every` so many minutes apart. A dot is a success, and a letter an error."""
    dones = [
        run(n * every, RAN) if each == "." else run(n * every, FAILED, error=ERRORS.get(each, each * 9))
        for n, each in enumerate(runs)
    ]
    now = (len(runs) - 1) * every + 1 + later
    return episode_of(reduce(after_verdict, dones, None), at(now + every - 1), at(now))


def is_routine(runs: str, every: int = 5) -> bool:
    found = episode(runs, every)
    assert found
    return found.is_routine


@pytest.mark.parametrize(
    ("runs", "routine"),
    [
        ("..x", False),
        ("x..x", True),
        ("x..xx", False),  # the outage is back
        ("x..x..xx", True),
        ("x..x..x..y", False),
        ("x..y..x..y", True),
        ("x..x..x.." + "x" * 10, True),
        ("x..x..x.." + "x" * 14, False),
        (("x" + "." * 50) * 3 + "xx", True),
        (("x" + "." * 50) * 3 + "xxxx", False),
        ("x" * 100 + ("." * 50 + "x") * 2 + "xxx", False),  # a long outage does not make failures usual
        (("x" + "." * 50) * 3 + "xxxxx." * 2 + "x" * 10, True),  # a third outage must be twice as long
        (("x" + "." * 50) * 3 + "xxxxx." * 2 + "x" * 11, False),
        ("g..h..i..j..k", True),  # each error is another one
    ],
)
def test_a_failure_is_routine_if_the_job_has_recovered_from_its_like(runs: str, routine: bool) -> None:
    assert is_routine(runs) is routine


def test_a_job_that_cannot_succeed_within_three_hours_has_no_routine_failures() -> None:
    assert [is_routine("x.x.x.x", every) for every in (HOUR, 4 * HOUR, DAY)] == [True, False, False]
    assert [is_routine("x.x.x." + "x" * streak, HOUR) for streak in (3, 4)] == [True, False]


def test_an_episode_counts_its_runs_and_ends_after_a_day_without_a_failure() -> None:
    assert [getattr(episode(runs), "fails_often", None) for runs in ("x.x.", "x.x.x.", "x.y.g.")] == [
        *(False, True, False)
    ]
    found = episode("..x..x..x..", later=DAY - 15)
    assert found
    assert (found.failed, found.runs, found.error) == (3, 7, "timed out")
    assert episode("..x..x..x..", later=DAY) is None
    assert episode("..x", later=9 * DAY), "it has not succeeded yet"


def alarms_of(shares: list[float]) -> int:
    """Count the alarms of a minutely job, given the share of its runs that fail on each day."""
    draw, recent, alarms, was_routine = Random(7), None, 0, True
    for minute in range(len(shares) * DAY):
        done = run(minute, FAILED if draw.random() < shares[minute // DAY] else RAN)
        recent = after_verdict(recent, done)
        found = episode_of(recent, at(minute + 1), done.finished)
        routine = done.verdict is RAN or (found is not None and found.is_routine)
        alarms, was_routine = alarms + (was_routine and not routine), routine
    return alarms


@pytest.mark.parametrize("share", [0.02, 0.2, 0.5])
def test_chance_alone_seldom_makes_a_streak_that_counts_as_an_outage(share: float) -> None:
    assert 1 <= alarms_of([share] * 7) <= 3


@pytest.mark.parametrize("share", [0.5, 0.9])
def test_a_job_that_suddenly_fails_far_more_often_raises_a_few_alarms(share: float) -> None:
    calm = [0.02] * 3
    assert 1 <= alarms_of([*calm, share]) - alarms_of(calm) <= 6


# --- what people get ---


class Team:
    """Lets runs end now, and reads the chat."""

    def __init__(self, desk: Desk, service: Receiver, **settings: Any) -> None:
        self.desk, self.service, self._read = desk, service, 0
        self.sender: Sender = desk.sender(**{"notify": (chat_url(service),)} | settings)
        work(self.sender)

    def end(self, job: str, verdict: Verdict = RAN, due_s_ago: float = 0, **fields: Any) -> Done:
        now = datetime.now(UTC)
        due = (now - timedelta(seconds=due_s_ago)).replace(microsecond=now.microsecond // 1000 * 1000)
        fields = {"nominal": due, "finished": now, "error": "timed out" * (verdict is FAILED)} | fields
        done = Done.new(job=job, verdict=verdict, nonce="n", task="t", n=1, **fields)
        ended(self.desk.client, done)
        return done

    def play(self, job: str, runs: str) -> list[str]:
        for each in runs:
            self.end(job, RAN if each == "." else FAILED, error=ERRORS.get(each, ""))
            work(self.sender)
        return self.news()

    def news(self) -> list[str]:
        work(self.sender)
        found, self._read = titles(self.service)[self._read :], len(self.service.requests)
        return found

    def next_morning(self) -> list[str]:
        """Let the daily report be due. It has not been sent for a day, and nothing else has changed."""
        client, key = self.desk.client, Keys(self.desk.client.namespace).key("named-setbacks")
        stored = client.get(key)
        assert stored
        named = json.loads(stored.value).get("jobs", {})
        put(client, key, Named(reported_at=datetime.now(UTC) - timedelta(hours=25), jobs=named))
        return self.news()

    @property
    def last(self) -> str:
        return chat_texts(self.service)[-1]

    def status(self) -> tuple[str, list[str]]:
        found = observe.status(self.desk.client)
        return found.state, [each.kind for each in found.attention if each.kind not in ("alone", "no worker")]


@pytest.fixture
def due_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the desk's jobs count as frequent, although none is ever due during a test."""
    monkeypatch.setattr("jobguard.observe.health.episode.TOO_LONG", timedelta.max)


@pytest.fixture
def team(desk: Desk, service: Receiver, due_soon: None) -> Team:
    desk.add("poll", "digest")
    return Team(desk, service)


def test_a_job_that_fails_now_and_then_is_one_incident(team: Team) -> None:
    assert team.play("poll", "x..") == ["poll failed", "Recovered: poll failed"]
    assert team.play("poll", "x..x") == ["poll fails often: 3 of 7 runs"]
    assert team.status() == ("trouble", ["failed", "fails often", "undone runs"])
    assert team.play("poll", "..xx.x..x.") == []
    assert team.status() == ("well", ["fails often", "undone runs"])
    assert observe.health_of(team.desk.client, "poll").state == "fails often"
    assert team.next_morning() == ["Daily report: 6 runs of poll went wrong"]
    assert "poll fails often: 7 of 16 runs" in team.last


def test_such_a_job_hides_no_new_error_no_outage_and_no_other_job(team: Team) -> None:
    team.play("poll", "x......x......x......")
    assert team.play("digest", "x") == ["digest failed"]
    assert team.play("poll", "y.") == ["poll failed", "Recovered: poll failed"]
    assert "no such column" in chat_texts(team.service)[-2]
    assert team.play("digest", ".") == ["Recovered: digest failed"]
    assert team.play("poll", "x" * 8) == ["poll failed (8 bad runs in a row)"]
    assert team.play("poll", ".") == ["Recovered: poll failed (8 bad runs in a row)"]


def test_its_incident_ends_after_a_quiet_day(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    team.play("poll", "x.x.x.")
    monkeypatch.setattr("jobguard.runs.setbacks.QUIET", timedelta())
    assert team.play("poll", ".") == ["Recovered: poll failed often"]
    assert team.status() == ("well", ["undone runs"])


def test_an_open_alarm_hides_no_new_error_and_two_errors_in_turn_are_two_alarms(team: Team) -> None:
    assert team.play("poll", "xxyxyxy") == ["poll failed", "poll failed (3 bad runs in a row)"]


@pytest.mark.usefixtures("due_soon")
def test_the_webhook_gets_such_a_job_as_one_incident_too(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    with receiver() as hook:
        team = Team(desk, service, notify=(), webhook=f"http://127.0.0.1:{hook.port}/")
        team.play("poll", "x..x..x..xx.x..x..y.")
        events = [json.loads(each.body)["type"] for each in hook.requests]
    assert events == ["failed", "recovered", "failed", "recovered", "failed", "failed", "recovered"]


def test_the_end_of_an_alarm_says_what_stays_undone_and_no_report_repeats_that(team: Team) -> None:
    failed = team.end("digest", FAILED)
    assert team.news() + team.play("digest", ".") == ["digest failed", "Recovered: digest failed"]
    assert "The problem is over" not in team.last
    assert "This work is still undone:\ndigest: the run due at" in team.last
    assert f"jobguard runs again digest {failed.occurrence.stamp}" in team.last
    assert team.status() == ("well", ["undone runs"])
    assert team.next_morning() == []


def test_a_report_has_no_command_that_cannot_repeat_a_run_of_hosts() -> None:
    failed = [Setback(what=What.FAILED, due=at(0), at=at(1))]
    jobs = {"dump@db1": health("dump@db1", "well", by_hosts=True, started_by="command")}
    message = Writer("default", None).report(reports.Report({"dump@db1": failed}, is_daily=True), jobs, at(2))
    assert message.title == f"jobguard: Daily report: 1 run of {plain('dump@db1')} went wrong"
    assert "jobguard runs again" not in message.body
    assert "on a host, a command with --again" in message.body


def test_a_repeat_leaves_nothing_undone(team: Team) -> None:
    failed = team.end("digest", FAILED)
    team.news()
    team.end("digest", nominal=failed.nominal + timedelta.resolution, trigger="manual")
    assert team.news() == ["Recovered: digest failed"]
    assert ("The problem is over" in team.last, "undone" in team.last) == (True, False)
    assert team.status() == ("well", [])


def test_a_run_that_is_lost_and_healed_between_two_looks_goes_to_the_report_once(team: Team) -> None:
    team.end("poll", Verdict.LOST, due_s_ago=5, reason="attempt 1 was lost", detail="its worker died")
    team.end("poll", lost=1)
    assert team.news() == []
    assert team.next_morning() == ["Daily report: 2 runs of poll went wrong"]
    assert "was lost (its worker died); the run due at" in team.last
    assert "finished by a rerun" in team.last
    assert team.news() == []


@pytest.mark.parametrize("verdict", [Verdict.LATE, Verdict.EXPIRED])
def test_a_run_that_a_newer_one_replaces_raises_an_alarm_only_when_the_job_is_overdue(
    team: Team, verdict: Verdict
) -> None:
    def drop(job: str, due_s_ago: float) -> None:
        why = {"ground": Ground.NO_WORKER, "reason": recovery.NO_WORKER} if verdict is Verdict.LATE else {}
        due = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=due_s_ago)
        done = team.end(job, verdict, nominal=due, finished=due + timedelta(seconds=1), **why)
        newer = Open(n=1, r=0, job=job, nominal=datetime.now(UTC), task="t", published=1)
        put(team.desk.client, Keys(team.desk.client.namespace).open(newer.occurrence), newer)
        assert observe.health_of(team.desk.client, job).state == done.verdict

    drop("poll", 20)
    assert (team.news(), team.status()) == ([], ("trouble", ["replaced"]))
    assert team.play("poll", ".") == []
    drop("digest", 3700)
    assert team.news() == ["digest did not run"]
    assert team.next_morning() == ["Daily report: 1 run of poll went wrong"]


def test_a_beat_that_is_back_says_what_was_missed(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "_SETTLED", timedelta())
    team.end("digest", Verdict.MISSED, 20, ground=Ground.NO_BEAT)
    assert team.play("digest", ".") == [], "a short restart can wait for the daily report"
    team.end("digest", Verdict.EXPIRED, 200)
    assert team.play("digest", ".") == [], "only missed runs show how long no beat has led"
    team.end("poll", Verdict.MISSED, 140, ground=Ground.NO_BEAT, count=6, until=datetime.now(UTC))
    caught_up = Open(n=1, r=0, job="poll", nominal=datetime.now(UTC), task="t", published=1)
    put(team.desk.client, Keys(team.desk.client.namespace).open(caught_up.occurrence), caught_up)
    assert team.news() + team.play("poll", ".") == [
        "The beat plans jobs again, but has missed 7 runs of 2 jobs"
    ]
    assert team.status() == ("well", ["undone runs"])
    assert team.next_morning() == []


def test_an_outage_of_more_jobs_than_the_record_can_name_is_reported_once(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "_SETTLED", timedelta())
    monkeypatch.setattr(reports, "_JOBS_MAX", 1)
    for outage in range(2):
        for job in ("poll", "digest"):
            team.end(job, Verdict.MISSED, 140, ground=Ground.NO_BEAT)
            team.end(job)
        assert len(team.news() + team.news()) == 1, outage


def test_an_outage_that_has_delayed_the_daily_report_has_its_own_message(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "_SETTLED", timedelta())
    team.end("poll", Verdict.MISSED, 3000, ground=Ground.NO_BEAT)
    team.end("poll")
    assert team.next_morning() + team.news() == ["The beat plans jobs again, but has missed 1 run of poll"]


def test_the_report_has_acknowledged_problems_but_not_those_that_have_reminders(team: Team) -> None:
    team.play("poll", "x")
    team.play("digest", "y")
    assert team.next_morning() == []
    acknowledge(team.desk.client, "poll", actor=ANN)
    team.news()
    assert team.next_morning() == ["Daily report: 1 run of poll went wrong"]
    assert ("acknowledged by ann: poll failed" in team.last, "digest" in team.last) == (True, False)


def test_each_owner_gets_its_own_report_and_no_one_on_call_gets_any(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    desk.add("bill", owner="Billing")
    desk.add("pay", owner="Payments")
    with receiver() as billing, receiver() as on_call:
        urls = chat_url(service), f"billing={chat_url(billing)}", f"payments={chat_url(on_call)}"
        with mock.patch.object(Service, "has_incidents", property(lambda each: "payments" in each.tags)):
            team = Team(desk, service, notify=urls)
        for job in ("poll", "bill", "pay"):
            team.end(job, FAILED, 5)
            team.end(job)
        assert team.next_morning() == ["Daily report: 2 runs of 2 jobs went wrong"]
        assert titles(billing) == ["Daily report: 1 run of bill went wrong"]
        assert not on_call.requests


def test_the_report_waits_for_jobs_that_a_deploy_has_lost(team: Team) -> None:
    team.end("poll", FAILED, 5)
    team.end("poll")
    client, keys = team.desk.client, Keys(team.desk.client.namespace)
    schedules = client.prefix(keys.prefix("schedules")).kvs
    for each in schedules:
        client.delete(each.key)
    put(client, keys.key("gone", "poll"), Gone(at=datetime.now(UTC), by="app1", recurring=True))
    assert team.next_morning() == ["The schedule has lost all its jobs"]
    for each in schedules:
        client.put(each.key, each.value)
    assert team.news()[-1] == "Daily report: 1 run of poll went wrong"


def test_the_report_can_be_turned_off(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    team = Team(desk, service, daily_report=None)
    team.end("poll", FAILED, 5)
    team.end("poll")
    assert (team.next_morning(), team.status()) == ([], ("well", ["undone runs"]))


def test_the_report_is_due_at_its_time_in_the_zone_of_the_crontabs() -> None:
    jobs = {name: replace(health(name, "well"), zone="Europe/Berlin") for name in "ab"} | {
        "c": health("c", "well")
    }
    spring = datetime(2027, 3, 28, 7, tzinfo=UTC)  # the clocks have changed this night
    assert reports.last_due(time(9), jobs, spring) == spring
    assert reports.last_due(time(9), jobs, spring - timedelta(seconds=1)) == spring - timedelta(hours=23)


@pytest.mark.parametrize(("typed", "meant"), [("8:30", time(8, 30)), ('"17:00"', time(17)), ("OFF", None)])
def test_the_time_of_the_report_is_a_setting(
    typed: str, meant: time | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_DAILY_REPORT", typed)
    assert Settings.from_environment().daily_report == meant
    monkeypatch.setenv("JOBGUARD_DAILY_REPORT", "9am")
    with pytest.raises(ConfigurationError, match='such as "08:30", or "off"'):
        Settings.from_environment()
