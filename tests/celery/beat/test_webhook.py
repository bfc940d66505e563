"""Each event reaches a real receiver, also if that was away, or if the leading beat died meanwhile."""

import base64
import hmac
import json
import signal
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from jobguard import Client, schedules
from jobguard.celery.beat import webhook
from jobguard.celery.beat.send_as_leader import LeadershipEnded
from jobguard.celery.beat.webhook import Webhook, signed
from jobguard.errors import ConfigurationError
from jobguard.operate.audited import Actor
from jobguard.runs.records.run import Verdict
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from tests.celery.stage import Stage, operators
from tests.harness.beats import beats
from tests.harness.ports import free_ports
from tests.harness.receiver import Receiver, Request, receiver
from tests.harness.sample_records import done, ended
from tests.harness.workers import Bench, until

ANN = Actor(by="ann", via="test", reason="asked for")
NIGHTLY = schedules.Definition(task="t", cron="30 2 * * *")
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


def told(request: Request) -> tuple[str, str]:
    """Read an event as a receiver does, which first checks who sent it."""
    headers = request.headers
    to_sign = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + request.body
    digest = hmac.digest(base64.b64decode(SECRET.removeprefix("whsec_")), to_sign, "sha256")
    assert headers["webhook-signature"] == f"v1,{base64.b64encode(digest).decode()}"
    message = json.loads(request.body)
    assert message["id"] == headers["webhook-id"]
    return message["data"]["job"], message["type"]


@pytest.fixture
def service() -> Iterator[Receiver]:
    with receiver() as found:
        yield found


@pytest.fixture
def operator(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        for job in ("digest", "report"):
            schedules.add(client, job, NIGHTLY, actor=ANN)
        yield client


@pytest.fixture
def leader(stage: Stage, operator: Client, service: Receiver) -> Callable[[], Webhook]:
    """Make the webhook of a beat that has just won the election."""

    def make() -> Webhook:
        fence: Fence = stage.term().fence
        settings = Settings(
            endpoints=tuple(stage.client.urls),
            namespace=stage.keys.namespace,
            timeout=30,
            webhook=f"{service.url}/events",
            webhook_secret=SECRET,
        )
        return Webhook(settings, lambda: fence)

    return make


def test_the_signature_is_that_of_standard_webhooks() -> None:
    """The expected one was made with the library `standardwebhooks`."""
    headers = signed(SECRET, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}')
    assert headers["webhook-signature"] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


def test_a_failure_and_its_end_are_told(
    operator: Client, service: Receiver, leader: Callable[[], Webhook]
) -> None:
    beat = leader()
    beat.round()
    assert service.requests == []
    ended(operator, done("digest", 60, Verdict.FAILED))
    for _ in range(3):
        beat.round()
    ended(operator, done("digest", 10))
    beat.round()
    assert [told(each) for each in service.requests] == [("digest", "failed"), ("digest", "recovered")]
    failed = json.loads(service.requests[0].body)["data"]
    assert failed["why"] == "Failed on worker-1 pid 4242 as attempt 1: no error recorded."


def test_the_next_leader_sends_what_the_last_one_could_not(
    operator: Client, service: Receiver, leader: Callable[[], Webhook]
) -> None:
    service.status = 503
    ended(operator, done("digest", 60, Verdict.FAILED))
    first = leader()
    first.round()
    second = leader()
    service.status = 200
    ended(operator, done("report", 60, Verdict.LOST))
    with pytest.raises(LeadershipEnded):
        first.round()
    second.round()
    refused, *taken = service.requests
    assert sorted(told(each) for each in taken) == [("digest", "failed"), ("report", "lost")]
    assert refused.headers["webhook-id"] in {each.headers["webhook-id"] for each in taken}
    third = leader()
    third.round()
    assert len(service.requests) == 3


def test_a_record_of_newer_code_keeps_no_event_back(
    stage: Stage, operator: Client, service: Receiver, leader: Callable[[], Webhook]
) -> None:
    for key in (stage.keys.event("new"), stage.keys.told("report")):
        operator.put(key, b'{"v":2}')
    ended(operator, done("digest", 60, Verdict.FAILED))
    leader().round()
    assert [told(each) for each in service.requests] == [("digest", "failed")]


def test_pauses_grow_and_after_a_day_the_event_is_given_up(
    operator: Client,
    service: Receiver,
    leader: Callable[[], Webhook],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock = Clock()
    monkeypatch.setattr(webhook, "time", clock)
    monkeypatch.setattr(webhook, "datetime", clock)
    service.status = 500
    ended(operator, done("digest", 60, Verdict.FAILED))
    beat, tries = leader(), []
    while clock.seconds < 90_000:
        service.requests.clear()
        beat.round()
        tries += [clock.seconds for each in service.requests if told(each) == ("digest", "failed")]
        clock.seconds += 5 if clock.seconds < 2000 else 600
    pauses = [later - earlier for earlier, later in pairwise(tries) if later < 2000]
    assert pauses == sorted(pauses)
    assert (pauses[0], pauses[-1]) == (5, 300)
    assert 85_000 < tries[-1] <= 86_400
    assert "the receiver has not taken 'failed' of 'digest' for a day" in caplog.text


class Clock:
    """Both clocks of the module, which only the test moves."""

    def __init__(self) -> None:
        self.seconds = 0

    def monotonic(self) -> float:
        return 1000.0 + self.seconds

    def time(self) -> float:
        return self.now().timestamp()

    def now(self, zone: object = UTC) -> datetime:
        return datetime(2026, 12, 24, tzinfo=UTC) + timedelta(seconds=self.seconds)


def test_events_that_are_not_signed_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="jobguard_webhook needs jobguard_webhook_secret"):
        Settings(webhook="https://example.org/")


def test_an_event_survives_the_leader_while_its_receiver_is_away(bench: Bench) -> None:
    (port,) = free_ports(1)
    service = Receiver(port)
    how = {
        "JOBGUARD_WEBHOOK": service.url,
        "JOBGUARD_WEBHOOK_SECRET": SECRET,
        "TEST_SCHEDULE": {"digest": 86400.0},
    }
    with beats(bench) as found:
        leader = found.start(**how)
        until(lambda: leader.leads, "it leads")
        with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
            ended(client, done("digest", 60, Verdict.FAILED))
            until(lambda: client.prefix(bench.keys.prefix("events")).kvs, "the event is in the store")
            until(lambda: "takes no events" in leader.log, "the receiver was missed")
            leader.process.send_signal(signal.SIGKILL)
            successor = found.start(**how)
            until(lambda: successor.leads, "the other beat leads")
            with service.listening():
                until(lambda: service.requests, "the event")
                ended(client, done("digest", 10))
                until(lambda: told(service.requests[-1])[1] == "recovered", "the recovery")
            events = dict.fromkeys((each.headers["webhook-id"], told(each)) for each in service.requests)
            assert [event for _, event in events] == [("digest", "failed"), ("digest", "recovered")]
            until(lambda: not client.prefix(bench.keys.prefix("events")).kvs, "nothing is left to send")
