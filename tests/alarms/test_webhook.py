"""Each event reaches a real receiver, also if that was down, or if the sender changed meanwhile."""

import base64
import json
import logging
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from msgspec.structs import replace

from jobguard import schedules
from jobguard.alarms import outbox
from jobguard.alarms.call_url import NotTaken, call
from jobguard.alarms.webhook import signed
from jobguard.errors import ConfigurationError
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from jobguard.settings import Settings
from tests.alarms.desk import ANN, SECRET, TOKEN, Desk, work
from tests.alarms.webhook_events import told
from tests.harness.receiver import Receiver
from tests.harness.sample_records import done, ended


class Clock:
    """Both clocks of the module, which only the test moves."""

    def __init__(self) -> None:
        self.seconds = 0
        self._start = datetime.now(UTC)

    def monotonic(self) -> float:
        return 1000.0 + self.seconds

    def now(self, zone: object = UTC) -> datetime:
        return self._start + timedelta(seconds=self.seconds)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    found = Clock()
    monkeypatch.setattr(outbox, "time", found)
    monkeypatch.setattr(outbox, "datetime", found)
    return found


def test_the_signature_is_that_of_standard_webhooks() -> None:
    """The expected one was made with the library `standardwebhooks`."""
    headers = signed(SECRET, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}')
    assert headers["webhook-signature"] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


def test_events_that_are_not_signed_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="jobguard_webhook needs jobguard_webhook_secret"):
        Settings(webhook="https://example.org/")


def test_a_failure_and_its_end_are_sent(desk: Desk, service: Receiver) -> None:
    desk.add("digest", "report")
    beat = desk.sender(webhook=service.url)
    work(beat)
    assert service.requests == []
    desk.fail("digest")
    work(beat, beat, beat)
    desk.succeed("digest")
    work(beat)
    assert [told(each) for each in service.requests] == [("digest", "failed"), ("digest", "recovered")]
    failed = json.loads(service.requests[0].body)["data"]
    assert failed["why"] == "the database is down. It failed on worker-1 pid 4242 as attempt 1."
    assert list(failed) == ["namespace", "job", "state", "why", "since", "run_id"]


def test_a_run_that_fails_after_its_job_was_removed_is_sent(desk: Desk, service: Receiver) -> None:
    desk.add("digest", "report")
    beat = desk.sender(webhook=service.url)
    schedules.remove(desk.client, "digest", actor=ANN)
    ended(desk.client, replace(done("digest", 600, Verdict.FAILED), finished=desk.client.store_time()))
    work(beat, beat)
    assert [told(each) for each in service.requests] == [("digest", "failed")]


@pytest.mark.parametrize(
    ("error", "quoted"),
    [
        ("1 validation error for User\nemail\n  field required", None),
        ("no route to " + "a far " * 40 + "host", None),
        ("locked\n[SQL: SELECT 1]\n[parameters: ('zoe',)]", "locked\n[statement left out]"),
    ],
    ids=["several lines", "a long line", "a statement"],
)
def test_an_event_has_more_than_the_first_line_of_an_error(
    desk: Desk, service: Receiver, error: str, quoted: str | None
) -> None:
    desk.add("digest")
    desk.fail("digest", error=error)
    work(desk.sender(webhook=service.url))
    why = json.loads(service.requests[0].body)["data"]["why"]
    assert why == f"{quoted or error}. It failed on worker-1 pid 4242 as attempt 1."


def test_an_event_has_what_was_said_about_its_job(desk: Desk, service: Receiver) -> None:
    desk.add("digest", owner="ann", runbook="https://wiki.example.org/digest", alert_after=2)
    beat = desk.sender(webhook=service.url, ui_url="https://jobs.example.org/")
    desk.fail("digest")
    work(beat)
    assert service.requests == []
    desk.fail("digest")
    work(beat)
    data = json.loads(service.requests[0].body)["data"]
    assert (data["owner"], data["runbook"]) == ("ann", "https://wiki.example.org/digest")
    assert data["url"] == f"https://jobs.example.org/runs/{data['run_id']}"


def test_the_next_sender_sends_what_the_last_one_could_not(desk: Desk, service: Receiver) -> None:
    desk.add("digest", "report")
    service.status = 503
    desk.fail("digest")
    first, second, third = (desk.sender(webhook=service.url) for _ in range(3))
    work(first)
    elections = Keys(desk.client.namespace).prefix("elections", "jobguard-webhook")
    desk.client.delete(desk.client.prefix(elections).kvs[0].key)  # as if its lease had expired unnoticed
    service.status = 200
    desk.fail("report")
    work(first)
    assert (first.fence(), len(service.requests)) == (None, 1)
    work(second)
    refused, *taken = service.requests
    assert [told(each) for each in taken] == [("digest", "failed"), ("report", "failed")]
    assert refused.headers["webhook-id"] == taken[0].headers["webhook-id"]
    second.close()
    work(third)
    assert third.fence()
    assert len(service.requests) == 3


def test_a_record_of_newer_code_keeps_no_event_back(desk: Desk, service: Receiver) -> None:
    desk.add("digest", "report")
    keys = Keys(desk.client.namespace)
    for key in (keys.event("new"), keys.told("report")):
        desk.client.put(key, b'{"v":2}')
    desk.fail("digest")
    work(desk.sender(webhook=service.url))
    assert [told(each) for each in service.requests] == [("digest", "failed")]


@pytest.mark.slow
def test_pauses_grow_and_after_a_day_the_event_is_dropped(
    desk: Desk, service: Receiver, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    desk.add("digest")
    service.status = 500
    desk.fail("digest")
    beat, tries = desk.sender(webhook=service.url), []
    beat.round(timeout=0)
    while clock.seconds < 90_000:
        service.requests.clear()
        beat.channel.outboxes[0].round(beat.fence)
        tries += [clock.seconds for _ in service.requests]
        clock.seconds += 5 if clock.seconds < 2000 else 600
    pauses = [later - earlier for earlier, later in pairwise(tries) if later < 2000]
    assert pauses == sorted(pauses)
    assert (pauses[0], pauses[-1]) == (5, 300)
    assert 85_000 < tries[-1] <= 86_400
    assert "webhook has not accepted 'failed' of 'digest' for a day" in caplog.text


def test_retry_after_pauses_all_events(desk: Desk, service: Receiver, clock: Clock) -> None:
    desk.add("digest", "report")
    desk.fail("digest", "report")
    service.status, service.retry_after = 429, "120"
    beat = desk.sender(webhook=service.url)
    work(beat)
    service.status, clock.seconds = 200, 119
    work(beat)
    assert len(service.requests) == 1
    clock.seconds = 120
    work(beat)
    assert len(service.requests) == 3


@pytest.mark.parametrize(
    ("header", "waits"), [("Fri, 31 Dec 2100 23:59:59 GMT", True), ("soon", False), ("-5", False)]
)
def test_retry_after_may_be_a_date_or_nonsense(service: Receiver, header: str, waits: bool) -> None:
    service.status, service.retry_after = 503, header
    with pytest.raises(NotTaken, match="it answered 503") as raised:
        call(service.url)
    assert (raised.value.retry_after > 0) == waits


def test_a_user_in_the_url_logs_in_and_no_log_has_the_url(
    service: Receiver, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        call(f"http://ann:p%40ss@127.0.0.1:{service.port}/{TOKEN}")
        logging.getLogger("urllib3.connectionpool").debug("the application's own request")
    (request,) = service.requests
    assert base64.b64decode(request.headers["authorization"].removeprefix("Basic ")) == b"ann:p@ss"
    assert request.headers["host"] == f"127.0.0.1:{service.port}"
    assert caplog.messages == ["the application's own request"]
