"""A job that fails now and then is one incident. A new error or an outage is another."""

import json
from dataclasses import replace
from datetime import timedelta
from functools import partial, reduce
from random import Random

import pytest

from jobguard import observe
from jobguard.observe.facts.workers import route
from jobguard.observe.health.jobs.episode import Episode, episode_of
from jobguard.observe.health.jobs.job_health import JobFacts
from jobguard.observe.health.jobs.judge import judge
from jobguard.observe.problems import Kind
from jobguard.runs.records.schedule import Control
from jobguard.runs.records.subtasks import Failing
from jobguard.runs.summary.job_summary import JobSummary, add
from jobguard.runs.summary.setbacks import after_verdict
from tests.alarms.desk import Desk, chat_texts
from tests.alarms.team import ERRORS, Team
from tests.harness.receiver import Receiver, receiver
from tests.runs.summary.verdicts import DAY, FAILED, HOUR, RAN, at, run

# --- the judge ---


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


def test_a_failure_is_not_routine_if_the_next_run_comes_only_after_three_hours() -> None:
    """The job runs every five minutes during office hours, and the last run of the day has failed."""
    recent = reduce(after_verdict, (run(n * 5, FAILED if n % 3 == 0 else RAN) for n in range(10)), None)
    found = (episode_of(recent, at(46 + wait), at(46)) for wait in (4, 15 * HOUR))
    assert [each and each.is_routine for each in found] == [True, False]


def test_a_new_class_of_exception_is_news_however_many_errors_a_job_has() -> None:
    def is_routine_after_four_errors(error: str) -> bool:
        errors = ["ReadTimeout: no answer", *(f"HTTPError: {code} Server Error" for code in (502, 503, 504))]
        failures = (run(n * 20, FAILED, error=each) for n, each in enumerate((*errors, *errors, error)))
        dones = [done for n, each in enumerate(failures) for done in (run(n * 20 - 10), each)]
        found = episode_of(reduce(after_verdict, dones, None), at(165), at(161))
        assert found
        return found.is_routine

    assert is_routine_after_four_errors("HTTPError: 500 Server Error")
    assert not is_routine_after_four_errors("KeyError: 'currency'")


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


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.02, 0.2, 0.5])
def test_chance_alone_seldom_makes_a_streak_that_counts_as_an_outage(share: float) -> None:
    assert 1 <= alarms_of([share] * 7) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.5, 0.9])
def test_a_job_that_suddenly_fails_far_more_often_raises_a_few_alarms(share: float) -> None:
    calm = [0.02] * 3
    assert 1 <= alarms_of([*calm, share]) - alarms_of(calm) <= 6


# --- what people get ---


@pytest.mark.slow
def test_a_job_that_fails_now_and_then_is_one_incident(team: Team) -> None:
    assert team.play("poll", "x..") == ["poll failed", "Recovered: poll failed"]
    assert team.play("poll", "x..x") == ["poll fails often: 3 of 7 runs"]
    assert team.status() == ("trouble", ["failed", "fails often", "undone runs"])
    assert team.play("poll", "..xx.x..x.") == []
    assert team.status() == ("well", ["fails often", "undone runs"])
    assert observe.health_of(team.desk.client, "poll").state == "fails often"
    assert team.next_morning() == ["Daily report: 7 runs of poll are undone"]
    assert "\npoll (fails often): 10 of 17 runs succeeded; 7 failed (due " in team.last
    assert team.last.count("fails often") == 1


@pytest.mark.slow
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
    monkeypatch.setattr("jobguard.runs.summary.setbacks.EPISODE_GAP", timedelta())
    assert team.play("poll", ".") == ["Recovered: poll failed often"]
    assert team.status() == ("well", ["undone runs"])


def test_an_open_alarm_hides_no_new_error_and_two_errors_in_turn_are_two_alarms(team: Team) -> None:
    assert team.play("poll", "xxyxyxy") == ["poll failed", "poll failed (3 bad runs in a row)"]


@pytest.mark.slow
@pytest.mark.usefixtures("due_soon")
def test_the_webhook_gets_such_a_job_as_one_incident_too(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    with receiver() as hook:
        team = Team(desk, service, notify=(), webhook=f"http://127.0.0.1:{hook.port}/")
        team.play("poll", "x..x..x..xx.x..x..y.")
        events = [json.loads(each.body)["type"] for each in hook.requests]
    assert events == ["failed", "recovered", "failed", "recovered", "failed", "failed", "recovered"]


def test_a_routine_failure_does_not_hide_subtasks_that_have_failed() -> None:
    """The failure raises no alarm, so the job would get none at all if it were the problem that is shown."""
    verdicts = [run(5 * n, RAN if n % 3 else FAILED, error=ERRORS["x"]) for n in range(4)]
    facts = JobFacts(
        job=verdicts[0].job,
        summary=reduce(add, verdicts, JobSummary()),
        due_next=at(20),
        definition=None,
        by_hosts=False,
        started_by="",
        left_by_hosts=None,
        control=Control(),
        runs=[],
        late=[],
        failing=None,
        unreported=None,
        accounts=[],
        closed=None,
    )
    find_route = partial(route, workers=[])
    assert judge(facts, find_route, at(16)).has_routine_failure

    failing = Failing(nominal=at(10), sent=3, failed=1, error="LookupError", since=at(11), at=at(11))
    assert judge(replace(facts, failing=failing), find_route, at(16)).kind is Kind.SUBTASKS_FAILED
