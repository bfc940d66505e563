"""Each reason why people get no message, next to the smallest change that lets the message come."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard.alarms.cases import Quiet, Send
from jobguard.jobs.policy import About
from jobguard.observe.facts.workers import Route
from jobguard.observe.health.concern import Acknowledged
from jobguard.observe.health.jobs.episode import Episode
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.ids import run_id
from jobguard.observe.views.overview import Trouble
from jobguard.runs.keys import Occurrence
from tests.alarms.person import DAY, HOUR, NIGHT, Person, at, bad, system, well
from tests.harness.forked import ROOT

USUAL = Episode(since=NIGHT, failed=3, runs=20, is_routine=True)
NO_BEAT = system("beats", "no leader")


def outcomes(person: Person, second: float, *facts: JobHealth | Trouble, **how: Any) -> list[object]:
    """Play one round, and return the outcome of each cause."""
    person.gets(second, *facts, **how)
    return [each.outcome for each in person.causes.cases.values()]


def soon(*facts: JobHealth | Trouble, after: Person | None = None, second: float = 0, **how: Any) -> object:
    """Return the outcome of a new problem, once it has lasted for a minute."""
    person = after or Person()
    person.gets(second, *facts, **how)
    (outcome,) = outcomes(person, second + 60, *facts, **how)
    return outcome


def alarmed(*facts: JobHealth | Trouble) -> Person:
    person = Person()
    assert len(person.learns(0, *facts)) == 1
    return person


# --- is it worth an alarm? ------------------------------------------------------------------------


def test_a_silenced_job_raises_no_alarm_even_if_it_has_stopped() -> None:
    assert soon(bad("a", must_alarm=True, silenced_until=at(DAY))) is Quiet.SILENCED
    assert soon(bad("a", state="fails often", silenced_until=at(DAY))) is Quiet.SILENCED
    assert soon(bad("a")) is Send.FIRST


def test_advice_can_wait_unless_it_is_about_the_store() -> None:
    job = well("a", 0)
    assert soon(bad("a", state="slower")) is Quiet.CAN_WAIT
    assert soon(job, system("beats", "alone", urgent=False)) is Quiet.CAN_WAIT
    assert soon(job, system("node", "degraded", "The store", urgent=False)) is Send.FIRST


def test_a_job_that_has_stopped_lately_raises_no_alarm_yet() -> None:
    assert soon(bad("a", state="stopped")) is Quiet.STOPPED_LATELY
    assert soon(bad("a", state="stopped", must_alarm=True)) is Send.FIRST


def test_alert_after_tolerates_bad_runs_until_the_job_has_stopped() -> None:
    patient = bad("a", about=About(alert_after=3), failed_in_a_row=2)
    assert soon(patient) is Quiet.ALERT_AFTER
    assert soon(replace(patient, failed_in_a_row=3)) is Send.FIRST
    assert soon(replace(patient, must_alarm=True)) is Send.FIRST


def test_alert_after_also_tolerates_a_job_that_fails_often() -> None:
    assert soon(bad("a", state="fails often", about=About(alert_after=2))) is Quiet.ALERT_AFTER
    assert soon(bad("a", state="fails often")) is Send.FIRST


def test_a_dropped_run_raises_no_alarm_if_a_newer_one_follows() -> None:
    assert soon(bad("a", state="replaced")) is Quiet.REPLACED
    assert soon(bad("a", state="late")) is Send.FIRST


def test_a_routine_failure_raises_no_alarm_until_the_job_has_stopped() -> None:
    assert soon(bad("a", episode=USUAL)) is Quiet.ROUTINE
    assert soon(bad("a", episode=USUAL, must_alarm=True)) is Send.FIRST
    assert soon(bad("a", episode=replace(USUAL, is_routine=False))) is Send.FIRST


def test_a_hold_excuses_stopped_beats_and_a_stopped_broker_but_no_other_problem() -> None:
    job = well("a", 0)
    assert soon(job, NO_BEAT, held=True) is Quiet.HELD
    assert soon(job, NO_BEAT) is Send.FIRST
    assert soon(job, system("broker", "no broker"), held=True) is Quiet.HELD
    assert soon(job, system("plan", "cannot plan"), held=True) is Send.FIRST
    assert soon(bad("a"), held=True) is Send.FIRST


def test_a_new_installation_needs_a_store_but_no_beat() -> None:
    assert soon(NO_BEAT) is Quiet.NO_JOBS
    assert soon(system("store", "down", "The store")) is Send.FIRST


# --- is it news, and is it time? ------------------------------------------------------------------


def test_an_alarm_that_has_just_lost_some_jobs_gets_its_reminder_a_round_later() -> None:
    person = alarmed(bad("a"))
    assert person.learns(200, bad("a"), bad("b", 200)) == ["database 1"]
    jobs = bad("a"), well("b", 2 * DAY)
    assert outcomes(person, 2 * DAY, *jobs) == [Quiet.CHANGING]
    assert outcomes(person, 2 * DAY + 5, *jobs) == [Send.REMINDER]


def test_unsettled_beats_excuse_late_and_stopped_jobs_but_no_failure() -> None:
    assert soon(bad("a", state="not planned"), settled=False) is Quiet.UNSETTLED
    assert soon(bad("a", state="stopped", must_alarm=True), settled=False) is Quiet.UNSETTLED
    assert soon(bad("a"), settled=False) is Send.FIRST


def test_workers_get_a_minute_to_restart() -> None:
    card = replace(system("gone", "not started", "a"), route=Route(task="t", problem="no worker"))
    person, facts = Person(), (card, bad("a", cause="gone", state="not started"))
    assert [outcomes(person, second, *facts) for second in (0, 50, 55, 60)] == [
        *([Quiet.WORKERS_RESTART], [Quiet.WORKERS_RESTART], [Quiet.GATHERING], [Send.FIRST])
    ]


@pytest.mark.parametrize("outage", ["no broker", "unreadable"])
def test_late_jobs_get_a_minute_when_the_broker_or_the_scheduler_is_back(outage: str) -> None:
    person = alarmed(well("a", 0), system("broker", outage))
    jobs = bad("a", cause="dropped", state="late"), bad("b")
    assert [outcomes(person, second, *jobs) for second in (300, 355, 360, 365)] == [
        [Quiet.WORKERS_RESTART, Quiet.GATHERING],
        [Quiet.WORKERS_RESTART, Send.FIRST],
        [Quiet.GATHERING, Quiet.RAISED],
        [Send.FIRST, Quiet.RAISED],
    ]


def test_a_late_job_that_hosts_start_does_not_wait_for_workers_to_reconnect() -> None:
    person = alarmed(well("a", 0), system("broker", "no broker"))
    facts = bad("a", cause="cron", state="late"), replace(system("cron", "late", "a"), by_hosts=True)
    assert [outcomes(person, second, *facts) for second in (300, 330)] == [[Quiet.GATHERING], [Send.FIRST]]


def test_a_new_schedule_gets_ten_minutes_to_reach_every_beat() -> None:
    person, facts = Person(), (well("a", 0), system("beats", "different schedules"))
    assert [outcomes(person, second, *facts) for second in (0, 590, 600)] == [
        *([Quiet.GATHERING], [Quiet.GATHERING], [Send.FIRST])
    ]


def test_a_job_that_is_late_already_is_left_out_of_the_next_alarm_about_late_jobs() -> None:
    person = alarmed(bad("a", cause="busy", state="not started"))
    a, b = (bad(name, cause="gone", state="not started") for name in "ab")
    assert soon(a, after=person, second=2 * HOUR) is Quiet.LATE_ALREADY
    assert soon(a, b, after=person, second=2 * HOUR + 100) is Send.FIRST
    assert person.causes.cases["gone"].left_out == {"a": Quiet.LATE_ALREADY}


def test_an_open_alarm_stands_for_another_error_of_its_job_unless_that_is_new() -> None:
    known = replace(USUAL, is_routine=False, new_since=NIGHT)
    old, new = (bad("a", HOUR, "disk", episode=replace(known, new_since=at(each))) for each in (0, HOUR))
    assert soon(old, after=alarmed(bad("a")), second=HOUR) is Quiet.OTHER_ALARM
    assert soon(new, after=alarmed(bad("a")), second=HOUR) is Send.FIRST


def test_the_alarm_about_an_abandoned_run_stands_for_its_verdict() -> None:
    first, second = (run_id(Occurrence("a", at(due))) for due in (0, HOUR))
    episode = replace(USUAL, is_routine=False, new_since=at(2 * HOUR))
    for lost, outcome in ((first, Quiet.OTHER_ALARM), (second, Send.FIRST)):
        card = replace(system("gone", "abandoned", "a"), state="lost")
        person = alarmed(card, bad("a", cause="gone", state="abandoned", run_id=first))
        verdict = bad("a", 2 * HOUR, "repeated", "lost", run_id=lost, episode=episode)
        assert soon(verdict, after=person, second=2 * HOUR) is outcome


def test_a_message_waits_for_more_jobs() -> None:
    person, one, two = Person(), [bad("a")], [bad("a"), bad("b")]
    rounds = (0, one), (4, two), (8, two), (9, two)
    assert [outcomes(person, second, *jobs) for second, jobs in rounds] == [
        *([Quiet.GATHERING], [Quiet.GATHERING], [Quiet.GATHERING], [Send.FIRST])
    ]


def test_a_job_that_joins_an_alarm_waits_until_that_is_two_minutes_old() -> None:
    person, jobs = alarmed(bad("a")), (bad("a"), bad("b", 40))
    assert soon(*jobs, after=person, second=40) is Quiet.GATHERING
    assert outcomes(person, 150, *jobs) == [Send.JOINED]
    assert person.causes.cases["database"].left_out == {"a": Quiet.RAISED}


def test_a_job_that_fails_often_gets_no_reminder() -> None:
    often = bad("a", state="fails often", episode=replace(USUAL, fails_often=True))
    assert outcomes(alarmed(often), 2 * DAY, often) == [Quiet.OFTEN]


def test_an_acknowledged_problem_gets_no_reminder() -> None:
    card = replace(system("database", "failed", "a"), acknowledged=Acknowledged(by="ann", at=at(60)))
    assert outcomes(alarmed(bad("a")), 2 * DAY, card, bad("a")) == [Quiet.ACKNOWLEDGED]


def test_a_cause_gets_no_reminder_if_all_its_jobs_are_paused() -> None:
    person, paused = alarmed(bad("a"), bad("b")), bad("a", paused=True)
    assert outcomes(person, 2 * DAY, paused, bad("b", paused=True)) == [Quiet.PAUSED]
    assert outcomes(person, 2 * DAY + 5, paused, bad("b")) == [Send.REMINDER]


def test_a_reminder_comes_a_day_after_the_alarm() -> None:
    person = alarmed(bad("a"))
    due = (person.alarms["database"].at + timedelta(days=1) - NIGHT).total_seconds()
    assert outcomes(person, due - 1, bad("a")) == [Quiet.RAISED]
    assert outcomes(person, due, bad("a")) == [Send.REMINDER]


def test_the_manual_has_each_reason_in_the_words_and_the_order_of_the_tables() -> None:
    page = ROOT / "docs/decisions/0140-trouble-is-an-episode.md"
    rules = page.read_text().partition("## The rules")[2].replace("`", "")
    rows = [line.split("|")[1].strip() for line in rules.partition("\n## ")[0].splitlines() if "|" in line]
    reasons = [each.value.partition(" because ")[2].removesuffix(".") for each in Quiet]
    assert [each for each in rows if each in reasons] == reasons
