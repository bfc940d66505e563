"""The leading beat calls the heartbeat's URL while it works, and only that URL."""

import signal
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from urllib3.util.ssl_ import create_urllib3_context

from jobguard.alarms.call_url import NotTaken, call
from jobguard.celery.beat.report import heartbeat
from jobguard.celery.beat.report.heartbeat import Heartbeat
from jobguard.doctor.store import _check_heartbeat
from tests.harness.beats import beats
from tests.harness.certificates import Authority
from tests.harness.clocks import HOUR_S
from tests.harness.ports import REFUSING, free_ports
from tests.harness.receiver import Receiver, receiver
from tests.harness.workers import Bench, until


@pytest.fixture
def service() -> Iterator[Receiver]:
    with receiver() as found:
        yield found


def test_each_call_follows_a_finished_tick(
    bench: Bench, service: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.0)
    beat = Heartbeat(f"{service.url}/ping/secret", iter([0, 1, 1, 1, 3, 4]).__next__, bench.client)
    for calls in (0, 1, 1, 1, 2, 3):
        beat.look()
        assert len(service.requests) == calls
    assert {(each.method, each.path) for each in service.requests} == {("GET", "/ping/secret")}


@pytest.mark.parametrize("body", [b"OK", b"OK (not found)", 1000 * b"x"], ids=len)
def test_the_doctor_notices_a_check_that_healthchecks_does_not_know(
    bench: Bench, service: Receiver, body: bytes
) -> None:
    service.body = body
    Heartbeat(service.url, lambda: 1, bench.client).look()
    assert ("does not know this check" in _check_heartbeat(bench.client, []).text) is (b"not found" in body)


@pytest.mark.skipif(
    not create_urllib3_context().verify_flags & ssl.VERIFY_X509_STRICT,
    reason="this urllib3 accepts such an authority",
)
def test_the_error_about_an_authority_without_key_usage_names_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cacert))
    service = Receiver(*free_ports(1), certificate=authority.issue("service"))
    with service.listening():
        call(service.url)
        # The remedy is the reverse of this: the authority's key and the service's certificate stay.
        authority.drop_key_usage()
        with pytest.raises(NotTaken, match=r"key usage.*issue that certificate again.*keyCertSign"):
            call(service.url)
    assert len(service.requests) == 1


def test_no_redirect_is_followed(service: Receiver) -> None:
    service.status, service.location = 302, f"{service.url}/elsewhere"
    with pytest.raises(NotTaken, match="it answered 302, and no redirect is followed"):
        call(f"{service.url}/ping")
    assert [each.path for each in service.requests] == ["/ping"]


def test_a_url_that_does_not_answer_is_logged_without_its_secret_path(
    bench: Bench,
    caplog: pytest.LogCaptureFixture,
) -> None:
    beat = Heartbeat(f"http://{REFUSING}/ping/secret", lambda: 1, bench.client)
    beat._call()
    beat._call()
    (record,) = caplog.records
    assert record.getMessage() == "jobguard: the URL in jobguard_heartbeat is unreachable: Connection refused"


@pytest.mark.slow
def test_a_leader_that_stands_still_is_silent_and_its_successor_calls(
    bench: Bench, service: Receiver
) -> None:
    with beats(bench) as found:
        first = found.start(JOBGUARD_HEARTBEAT=f"{service.url}/first", TEST_TTL=str(HOUR_S))
        until(lambda: service.requests, "the leader calls")
        first.process.send_signal(signal.SIGSTOP)
        bench.expire(first)
        found.start(JOBGUARD_HEARTBEAT=f"{service.url}/second", TEST_TTL=str(HOUR_S))
        until(lambda: len(service.requests) > 1, "the next leader calls")
    assert [each.path for each in service.requests] == ["/first", "/second"]
