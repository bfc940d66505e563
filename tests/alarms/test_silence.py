"""A silenced job sends people nothing until the silence ends, and `status` still tells the truth."""

from datetime import timedelta

import pytest

from jobguard import observe
from jobguard.errors import ConfigurationError
from jobguard.history.notes import forget_old_notes
from jobguard.operate.acknowledge import acknowledge, undo
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from tests.alarms.desk import ANN, Desk, chat_texts, chat_url, titles, work
from tests.alarms.stand_ins import PAGERDUTY, stand_ins
from tests.alarms.team import Team
from tests.harness.receiver import Receiver

DAY = timedelta(days=1)


def silence(desk: Desk, problem: str) -> observe.Concern:
    return acknowledge(desk.client, problem, actor=ANN, until=desk.client.store_time() + 3 * DAY)


def status(desk: Desk) -> tuple[str, list[str]]:
    found = observe.status(desk.client)
    return found.state, [each.kind for each in found.attention if each.jobs]


def test_a_silence_outlasts_successes_and_a_problem_that_is_left_is_reported_at_its_end(
    desk: Desk, service: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk.add("poll", "other")
    beat = desk.sender(notify=(chat_url(service),))
    assert silence(desk, "poll").headline == "poll is silenced"
    assert status(desk) == ("well", ["silenced"])
    for run in (desk.fail, desk.succeed, desk.fail):
        run("poll")
        work(beat, beat)
    desk.fail("other", error="no disk")
    work(beat, beat)
    assert titles(service) == ["other failed"]
    assert status(desk) == ("trouble", ["failed", "failed", "silenced"])

    later = desk.client.store_time() + 3 * DAY
    monkeypatch.setattr(desk.client, "store_time", lambda: later)
    work(beat, beat)
    assert titles(service) == ["other failed", "poll failed"]
    assert status(desk) == ("trouble", ["failed", "failed"])


@pytest.mark.parametrize("recovers", [True, False])
def test_an_open_alarm_gets_no_all_clear_and_comes_again_only_if_its_problem_is_left(
    desk: Desk, service: Receiver, recovers: bool
) -> None:
    desk.add("poll")
    with stand_ins() as outside:
        beat = desk.sender(notify=(chat_url(service), PAGERDUTY))
        desk.fail("poll")
        work(beat, beat)
        silence(desk, "poll")
        if recovers:
            desk.succeed("poll")
        work(beat, beat)
        assert (titles(service), outside.states("pagerduty")) == (["poll failed"], ["resolved"])
        undo(desk.client, "poll", actor=ANN)
        work(beat, beat)
    assert titles(service) == ["poll failed"] * (1 if recovers else 2)
    assert [each.action for each in observe.audit(desk.client, about="poll").items][:2] == [
        "unsilence",
        "silence",
    ]


def test_a_silenced_job_does_not_hold_back_the_all_clear_of_others(desk: Desk, service: Receiver) -> None:
    desk.add("poll", "digest")
    beat = desk.sender(notify=(chat_url(service),))
    desk.fail("poll", "digest")
    work(beat, beat)
    silence(desk, "poll")
    desk.succeed("digest")
    work(beat, beat)
    assert [each.startswith("Recovered") for each in titles(service)] == [False, True]
    assert status(desk) == ("trouble", ["failed", "silenced"])


@pytest.mark.slow
def test_a_silenced_job_that_fails_often_is_only_in_the_daily_report(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    beat = desk.sender(notify=(chat_url(service),))
    silence(desk, "poll")
    for run in (desk.fail, desk.succeed) * 6:
        run("poll")
        work(beat, beat)
    assert observe.health_of(desk.client, "poll").fails_often
    assert titles(service) == []
    desk.next_morning()
    work(beat, beat)
    (report,) = chat_texts(service)
    assert "poll is silenced. Silenced by ann until" in report


def test_a_cause_silences_all_its_jobs_and_only_jobs_can_be_silenced(desk: Desk) -> None:
    desk.add("poll", "digest", "other")
    desk.fail("poll", "digest")
    failed, *advice = observe.status(desk.client).attention
    assert silence(desk, failed.cause).jobs == ["digest", "poll"]
    assert undo(desk.client, failed.cause, actor=ANN).jobs == ["digest", "poll"]
    with pytest.raises(ConfigurationError, match="only jobs can be silenced"):
        silence(desk, advice[0].cause)
    with pytest.raises(observe.NotFound, match="did you mean 'poll'"):
        silence(desk, "pol")
    with pytest.raises(ConfigurationError, match="would end in the past"):
        acknowledge(desk.client, "poll", actor=ANN, until=desk.client.store_time() - DAY)
    assert status(desk) == ("trouble", ["failed"])


def test_the_record_of_a_silence_is_deleted_when_it_has_ended(desk: Desk) -> None:
    desk.add("poll")
    silence(desk, "poll")
    for days, is_kept in ((2, True), (4, False)):
        forget_old_notes(desk.client, desk.client.store_time() + days * DAY)
        assert bool(desk.client.get(Keys(desk.client.namespace).key("silenced", "poll"))) == is_kept


def test_the_recovery_of_the_other_job_names_that_job(desk: Desk, service: Receiver) -> None:
    desk.add("poll")
    desk.add("digest")
    team = Team(desk, service)
    for job in ("poll", "digest"):
        team.end(job, Verdict.FAILED)
    assert team.news() == ["2 jobs failed for one reason"]
    silence(desk, "poll")
    assert team.play("digest", ".") == ["Recovered: 2 jobs failed for one reason"]
    assert "Later runs have succeeded: digest\n" in f"{team.last}\n"
