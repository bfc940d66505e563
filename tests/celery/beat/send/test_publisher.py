"""What a run's message carries, and what a failure says about whether it has left."""

import copy
from datetime import UTC, datetime, timedelta
from typing import Any

import celery.beat
import msgspec
import pytest
from amqp.exceptions import MessageNacked, PreconditionFailed
from amqp.spec import Basic, Queue
from celery import Celery
from celery._state import task_join_will_block
from kombu.exceptions import OperationalError
from redis.exceptions import ResponseError

from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.beat.send.sending import Sent
from jobguard.celery.compat import confirm_option
from jobguard.runs.keys import task_id
from jobguard.runs.records.header import read_header
from tests.celery.beat.messages import NOON, record
from tests.celery.stage import publish
from tests.harness import sqs
from tests.harness.ports import REFUSING

# --- the message ---


def test_a_beat_does_not_wait_for_results(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """While Redis was away, Celery tried for 20 s to subscribe to each, and runs were missed."""
    waits: list[bool] = []
    monkeypatch.setattr(app.backend, "on_task_call", lambda *_: waits.append(not task_join_will_block()))
    scheduler = Scheduler(app)
    assert publish(scheduler, record()).sent is Sent.YES
    assert waits == [False]


@pytest.mark.covers("T18")
def test_a_message_carries_our_header_and_id_beside_what_the_entry_says(
    app: Celery, published: list[dict[str, Any]]
) -> None:
    app.conf.beat_schedule["work"]["options"] = {"queue": "slow", "headers": {"mine": 1}}
    scheduler = Scheduler(app)
    assert publish(scheduler, record(deadline=NOON)).sent is Sent.YES
    (message,) = published
    assert (message["args"], message["queue"]) == ([1], "slow")
    assert "expires" not in message, "retries would inherit it; the deadline is kept by the store"
    assert message["task_id"] == task_id("default", record().occurrence, 1)
    assert message["headers"]["mine"] == 1
    assert message[confirm_option()] > 0
    header = read_header(message["headers"]["jobguard"])
    assert header
    assert header.occurrence == record().occurrence
    assert "jobguard" not in app.conf.beat_schedule["work"]["options"]["headers"]


def test_copies_of_a_message_share_a_result_key_that_others_cannot_derive(
    app: Celery, published: list[dict[str, Any]]
) -> None:
    scheduler = Scheduler(app)
    for beat, n in ((scheduler, 1), (scheduler, 1), (scheduler, 2), (Scheduler(app), 1)):
        publish(beat, msgspec.structs.replace(record(), n=n))
    first, copy, rerun, of_another_beat = (each["headers"]["jobguard"]["result_key"] for each in published)
    assert first == copy
    assert len({first, rerun, of_another_beat}) == 3


def test_a_message_says_whether_it_was_sent_without_the_store(
    app: Celery, published: list[dict[str, Any]]
) -> None:
    scheduler = Scheduler(app)
    publish(scheduler, record(), without_store=True)
    publish(scheduler, record())
    headers = [read_header(message["headers"]["jobguard"]) for message in published]
    assert [each and each.without_store for each in headers] == [True, False]


def test_the_entrys_own_expiry_is_kept(app: Celery, published: list[dict[str, Any]]) -> None:
    app.conf.beat_schedule["work"]["options"] = {"expires": 3}
    publish(Scheduler(app), record(deadline=NOON))
    assert published[0]["expires"] == 3


def test_the_tasks_own_expiry_is_kept(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    @app.task(name="beats.work", expires=3)
    def work(number: int) -> None: ...

    sent: list[Any] = []
    monkeypatch.setattr(app, "send_task", lambda *args, **options: sent.append(options["expires"]))
    publish(Scheduler(app), record(deadline=NOON))
    assert sent == [3]


@pytest.mark.parametrize("option", [{"countdown": 90}, {"eta": datetime(2026, 11, 24, 2, 1, 30)}])
def test_the_countdown_of_an_entry_begins_when_the_run_is_due(
    app: Celery, published: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, option: dict[str, Any]
) -> None:
    """That holds whenever its message is sent or sent again. So its latest start comes later, too."""
    app.conf.beat_schedule["work"]["options"] = option
    scheduler, due = Scheduler(app), datetime(2026, 11, 24, 2, tzinfo=UTC)
    job = scheduler._loop.source.reading.jobs["work"]
    opened = job.opened(due, due, several=False, planner="")
    start = due + timedelta(seconds=90)
    assert opened.eta == start
    assert opened.deadline is not None
    assert opened.deadline >= start + timedelta(minutes=1)
    for now in (due, due + timedelta(seconds=40), start):
        monkeypatch.setattr("jobguard.celery.beat.send.publisher._now", lambda now=now: now)
        publish(scheduler, opened)
    assert [(each["countdown"], each["eta"]) for each in published] == [(None, start)] * 2 + [(None, None)]


def test_a_run_started_by_hand_has_its_countdown_from_the_code(
    app: Celery, published: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store keeps only options that are plain JSON, so an operator has not seen the countdown."""
    app.conf.beat_schedule["work"]["options"] = {"countdown": 90}
    due = datetime(2026, 11, 24, 2, tzinfo=UTC)
    for now in (due, due + timedelta(seconds=90)):
        monkeypatch.setattr("jobguard.celery.beat.send.publisher._now", lambda now=now: now)
        publish(Scheduler(app), record(nominal=due, trigger="backfill"))
    start = due + timedelta(seconds=90)
    assert [(each["countdown"], each["eta"]) for each in published] == [(None, start), (None, None)]


def test_a_message_that_is_sent_again_expires_with_the_first(
    app: Celery, published: list[dict[str, Any]]
) -> None:
    app.conf.beat_schedule["work"]["options"] = {"expires": 40}
    scheduler = Scheduler(app)
    assert scheduler._loop.source.reading.jobs["work"].timing.expiry(NOON) == NOON + timedelta(seconds=40)
    publish(scheduler, record(expires=NOON))
    assert published[0]["expires"] == NOON


def test_a_retry_is_sent_as_that_retry(app: Celery, published: list[dict[str, Any]]) -> None:
    publish(Scheduler(app), record(r=2, deadline=NOON))
    assert published[0]["retries"] == 2


def test_a_hook_around_apply_entry_sees_every_message(
    app: Celery, published: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sentry patches Celery's class, is called with (self, entry) by position, and changes the headers.

    The entry keeps its own headers, because they define the job. New ones each time would look like a deploy.
    """
    original = celery.beat.Scheduler.apply_entry
    seen = []

    def patched(*args: Any, **kwargs: Any) -> Any:
        scheduler, entry = args
        seen.append((entry.name, entry.schedule))
        headers = entry.options.pop("headers", {})
        headers.update({"sentry-monitor": "x"})
        entry.options["headers"] = headers
        return original(scheduler, entry, **kwargs)

    monkeypatch.setattr(celery.beat.Scheduler, "apply_entry", patched)
    app.conf.beat_schedule["work"]["options"] = {"headers": {"mine": 1}}
    scheduler = Scheduler(app)
    definition = scheduler._loop.source.reading.jobs["work"].definition(NOON, 0)
    before = copy.deepcopy(scheduler.schedule["work"].options)
    assert publish(scheduler, record()).sent is Sent.YES
    assert seen[0][0] == "work"
    assert {"mine", "sentry-monitor", "jobguard"} <= set(published[0]["headers"])
    assert scheduler.schedule["work"].options == before
    assert definition.options == {"headers": {"mine": 1}}


def test_arguments_from_a_generator_are_sent_each_time(app: Celery, published: list[dict[str, Any]]) -> None:
    app.conf.beat_schedule["work"]["args"] = (number for number in range(2))
    scheduler = Scheduler(app)
    for n in (1, 2):
        publish(scheduler, record(n=n))
    assert [message["args"] for message in published] == [[0, 1], [0, 1]]


# --- failures ---


@pytest.mark.covers("T7")
def test_a_publication_that_fails_may_have_happened(
    app: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def send_task(*args: Any, **kwargs: Any) -> Any:
        raise OSError("connection reset")

    monkeypatch.setattr(app, "send_task", send_task)
    assert publish(Scheduler(app), record()).sent is Sent.MAYBE
    assert "connection reset" in caplog.text


def test_a_message_without_an_answer_may_be_out(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    def send_task(*args: Any, **kwargs: Any) -> Any:
        raise OperationalError("timed out") from TimeoutError()

    monkeypatch.setattr(app, "send_task", send_task)
    assert publish(Scheduler(app), record()).sent is Sent.UNANSWERED


def once_connected(app: Celery, transport: str) -> Scheduler:
    """Return a scheduler that has published before and keeps its producer, while the broker is gone."""
    app.conf.broker_url = f"{transport}://{REFUSING}//"
    app.conf.broker_transport_options = {"max_retries": 1, "interval_start": 0}
    app.conf.task_publish_retry = False
    scheduler = Scheduler(app)
    scheduler.producer = scheduler.Producer(scheduler.connection, auto_declare=False)
    link = scheduler.broker_link
    # The broker's end is not noticed before the next message is on its way.
    link.open = lambda: delattr(link, "open")  # type: ignore[method-assign,misc,assignment]
    return scheduler


@pytest.mark.covers("B4")
@pytest.mark.parametrize("transport", ["redis", "pyamqp"])
def test_without_a_broker_the_next_message_waits(app: Celery, transport: str) -> None:
    """Celery tries each message several times. A leader that did so for all messages would have to resign."""
    assert publish(once_connected(app, transport), record()).sent is Sent.NO


def test_after_a_message_without_an_answer_the_next_one_is_not_tried_in_vain(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then it is certain that the second one has not arrived."""

    def send_task(*args: Any, **kwargs: Any) -> Any:
        raise OperationalError("timed out") from TimeoutError()

    scheduler = once_connected(app, "redis")
    monkeypatch.setattr(app, "send_task", send_task)
    assert [publish(scheduler, record()).sent for _ in range(2)] == [Sent.UNANSWERED, Sent.NO]


@pytest.mark.parametrize(
    ("transport", "refusal"), [("pyamqp", MessageNacked()), ("redis", ResponseError("WRONGTYPE"))]
)
def test_after_a_rejected_message_the_next_one_does_not_wait(
    app: Celery, transport: str, refusal: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue of the first may be full, and that of the next may not."""

    def refuse(*_: Any, **options: Any) -> None:
        raise refusal

    scheduler = once_connected(app, transport)
    monkeypatch.setattr(scheduler.producer, "_publish", refuse)
    assert publish(scheduler, record()).sent is Sent.REJECTED


@pytest.mark.parametrize(
    ("refusal", "confirms", "sent"),
    [
        (PreconditionFailed("message size is larger than max size", Basic.Publish), True, Sent.UNSENDABLE),
        (PreconditionFailed("of the message before", Basic.Publish), False, Sent.REJECTED),
        (PreconditionFailed("inequivalent arg 'durable'", Queue.Declare), True, Sent.REJECTED),
        (TypeError("this host has the wrong release of amqp"), True, Sent.REJECTED),
    ],
)
def test_only_a_fault_of_the_message_itself_makes_it_unsendable(
    app: Celery, refusal: Exception, confirms: bool, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **options: Any) -> None:
        raise refusal

    scheduler = once_connected(app, "pyamqp")
    app.conf.broker_transport_options["confirm_publish"] = confirms
    monkeypatch.setattr(scheduler.producer, "_publish", refuse)
    assert publish(scheduler, record()).sent is sent


@pytest.mark.slow
def test_a_message_that_is_too_large_for_sqs_is_unsendable(app: Celery) -> None:
    app.conf.beat_schedule["work"]["args"] = ["x" * 2**20]
    with sqs.running() as broker:
        app.conf.broker_url = broker.url
        result = publish(Scheduler(app), record())
    assert (result.sent, "must be shorter" in result.why) == (Sent.UNSENDABLE, True)


def test_without_a_connection_nothing_was_sent(app: Celery) -> None:
    app.conf.broker_url = f"redis://{REFUSING}/0"
    assert publish(Scheduler(app), record()).sent is Sent.NO
