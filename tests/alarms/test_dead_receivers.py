"""If a receiver accepts no alarms, the others hear of it once, and a short failure is no news."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from jobguard import observe
from jobguard.alarms import notify, outbox
from jobguard.cli.notify import send_test
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import Receipt
from jobguard.settings import Settings
from tests.alarms.desk import TOKEN, Desk, chat_texts, chat_url, titles, work
from tests.alarms.stand_ins import PAGERDUTY, stand_ins
from tests.harness.receiver import Receiver, receiver
from tests.harness.sample_records import put

DEAD = "mmost-2 is not accepting alarms"


@pytest.fixture
def broken(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    """A channel that was archived, while a job of the team Billing has failed."""
    monkeypatch.setattr(outbox, "_PAUSE_S", (0.0, 0.0))
    desk.add("invoices", "refunds", owner="Billing")
    desk.fail("invoices")
    with receiver() as found:
        found.status = 410
        yield found


@pytest.mark.parametrize(("working_tag", "broken_tag"), [("", "billing="), ("sales=", "")])
def test_the_others_hear_once_of_a_final_answer_and_what_waits(
    desk: Desk, service: Receiver, broken: Receiver, working_tag: str, broken_tag: str
) -> None:
    beat = desk.sender(notify=(working_tag + chat_url(service), broken_tag + chat_url(broken)))
    work(beat, beat, beat)
    assert titles(service) == [DEAD]
    assert "it answered 410" in chat_texts(service)[0]
    assert "invoices failed" in chat_texts(service)[0]
    broken.status = 200
    work(beat, beat)
    assert titles(service) == [DEAD, f"Recovered: {DEAD}"]
    assert {*titles(broken)} == {"invoices failed"}


@pytest.mark.parametrize("status", [404, 503])
def test_another_failure_is_reported_when_it_has_lasted_also_across_a_deploy(
    desk: Desk, service: Receiver, broken: Receiver, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    broken.status = status
    first, second = (desk.sender(notify=(chat_url(service), f"billing={chat_url(broken)}")) for _ in "12")
    work(first, first)
    assert titles(service) == []
    since = observe.overview(desk.client).alarms.receivers[1].failing_since
    with monkeypatch.context() as later:
        later.setattr(outbox, "DEAD_AFTER", timedelta())
        work(first, first)
    first.close()
    work(second, second)
    assert titles(service) == [DEAD]
    assert observe.overview(desk.client).alarms.receivers[1].failing_since == since


def test_a_receiver_that_refuses_only_one_message_is_not_called_dead(
    desk: Desk, service: Receiver, broken: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox, "_PAUSE_S", (3600.0, 3600.0))
    beat = desk.sender(notify=(chat_url(service), f"billing={chat_url(broken)}"))
    broken.status = 400
    work(beat)
    broken.refuses = b"invoices"
    broken.status = 200
    desk.fail("refunds", error="KeyError")
    monkeypatch.setattr(outbox, "DEAD_AFTER", timedelta())
    work(beat, beat, beat)
    assert titles(broken) == ["invoices failed", "refunds failed", "invoices failed"]
    assert titles(service) == []


@pytest.mark.parametrize("has_chat", [True, False])
def test_a_person_on_call_is_woken_only_if_no_other_receiver_is_left(
    desk: Desk, service: Receiver, broken: Receiver, has_chat: bool
) -> None:
    chats = [chat_url(service)] if has_chat else []
    with stand_ins() as outside:
        beat = desk.sender(notify=(*chats, PAGERDUTY, f"billing={chat_url(broken)}"))
        work(beat, beat)
    assert (len(service.requests), outside.states("pagerduty")) == ((1, []) if has_chat else (0, ["open"]))


def test_a_dead_webhook_is_reported_with_its_own_setting(
    desk: Desk, service: Receiver, broken: Receiver
) -> None:
    work(desk.sender(webhook=broken.url), desk.sender(notify=(chat_url(service),)))
    assert titles(service) == ["invoices failed", "webhook is not accepting alarms"]
    assert "jobguard_webhook" in chat_texts(service)[1]


def test_an_unusable_url_is_reported_before_an_alarm_needs_it_and_until_it_is_corrected(
    desk: Desk, service: Receiver
) -> None:
    desk.add("digest")
    beat = desk.sender(notify=(chat_url(service), "billing=mmost://"))
    work(beat, beat, beat)
    assert titles(service) == [DEAD]
    assert "Apprise cannot use" in chat_texts(service)[0]
    beat.close()
    corrected = desk.sender(notify=(chat_url(service), f"billing={chat_url(service)}"))
    work(corrected, corrected)
    assert titles(service) == [DEAD, f"Recovered: {DEAD}"]


def test_a_corrected_url_gets_its_ten_minutes_however_the_former_sender_has_worded_its_error(
    desk: Desk, service: Receiver, broken: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    beat = desk.sender(notify=(chat_url(service), "billing=mmost://"))
    work(beat, beat)
    beat.close()
    monkeypatch.setattr(notify, "UNUSABLE", "a later release has other words")
    broken.status = 503
    work(desk.sender(notify=(chat_url(service), f"billing={chat_url(broken)}")))
    corrected = observe.overview(desk.client).alarms.receivers[1]
    assert (corrected.error, corrected.is_dead) == ("it answered 503", False)


def test_a_test_message_fails_only_for_the_unusable_url(desk: Desk, service: Receiver) -> None:
    settings = Settings(notify=(f"nosuch://127.0.0.1/{TOKEN}", chat_url(service)))
    unusable, usable = send_test(settings, desk.client, "ann")
    assert "Apprise cannot use" in unusable.error
    assert TOKEN not in unusable.error
    assert not usable.error


def test_a_failure_of_last_week_does_not_shorten_the_ten_minutes(
    desk: Desk, service: Receiver, broken: Receiver
) -> None:
    old = Receipt(at=datetime.now(UTC) - timedelta(days=7), error="it answered 503")
    put(desk.client, Keys(desk.client.namespace).undelivered("mmost-2"), old)
    broken.status = 503
    beat = desk.sender(notify=(chat_url(service), f"billing={chat_url(broken)}"))
    work(beat, beat)
    assert titles(service) == []


def test_a_refused_message_about_the_store_counts_too(
    desk: Desk, service: Receiver, broken: Receiver
) -> None:
    desk.succeed("invoices")
    beat = desk.sender(notify=(f"sales={chat_url(service)}", chat_url(broken)))
    beat.channel.report_store("no node answers")
    work(beat, beat)
    broken.status = 200
    work(beat, beat)
    assert titles(service) == [DEAD, f"Recovered: {DEAD}"]
    assert "All jobs may have stopped" in chat_texts(service)[0]


def test_the_first_receiver_that_works_again_hears_of_the_other(
    desk: Desk, service: Receiver, broken: Receiver
) -> None:
    service.status = 410
    beat = desk.sender(notify=(chat_url(service), chat_url(broken)))
    work(beat, beat)
    service.status = 200
    service.requests.clear()
    work(beat, beat)
    assert titles(service) == ["invoices failed", DEAD]


def test_a_receiver_recovers_while_another_is_still_dead(
    desk: Desk, service: Receiver, broken: Receiver
) -> None:
    beat = desk.sender(notify=(chat_url(service), f"billing={chat_url(broken)}", "nosuch://"))
    work(beat, beat)
    broken.status = 200
    work(beat, beat)
    assert titles(service)[2:] == [f"Recovered: {DEAD}"]
