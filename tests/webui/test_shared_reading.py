"""All who look at a page share one reading of the store."""

import time
from threading import Event

import pytest

from jobguard.observe.views.overview import CachedReading
from jobguard_webui.reading import SharedReading
from tests.harness.patience import in_time
from tests.harness.stores import eventually


class Looks:
    """Counts its calls, and returns their number once `go_on` is set."""

    def __init__(self) -> None:
        self.count = 0
        self.go_on = Event()
        self.go_on.set()

    def __call__(self, *, stale: bool) -> tuple[int, bool]:
        self.count += 1
        number = self.count
        in_time(self.go_on.wait(30))
        return number, stale


def test_a_reading_serves_all_requests_until_it_is_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard_webui.reading.FRESH_S", 1e6)
    reading = SharedReading(looks := Looks())
    assert [reading(), reading()] == [(1, False)] * 2
    assert reading(stale=True) == (2, True), "nobody gets an unconfirmed answer for a confirmed one"
    assert looks.count == 2


def test_nobody_waits_while_a_thread_reads_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard_webui.reading.FRESH_S", 0.0)
    monkeypatch.setattr("jobguard_webui.reading.STILL_SHOWN_S", 1e6)
    reading = SharedReading(looks := Looks())
    assert reading() == (1, False)
    looks.go_on.clear()
    assert [reading(), reading()] == [(1, False)] * 2
    eventually(lambda: looks.count == 2)
    # A third reading could replace the second one before the test has seen it.
    monkeypatch.setattr("jobguard_webui.reading.FRESH_S", 1e6)
    looks.go_on.set()
    eventually(lambda: reading() == (2, False))


def test_a_request_waits_if_the_last_reading_is_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard_webui.reading.FRESH_S", 0.0)
    monkeypatch.setattr("jobguard_webui.reading.STILL_SHOWN_S", 0.0)
    reading = SharedReading(Looks())
    assert [reading(), reading()] == [(1, False), (2, False)]


def test_what_took_long_is_not_asked_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])

    def ask() -> float:
        clock[0] += 0.1
        return clock[0]

    kept = CachedReading[float](at_least=0.0)
    first = kept.get(ask)
    clock[0] += 0.9
    assert kept.get(ask) == first
    assert kept.get(ask, about="another question") != first
    clock[0] += 1.1
    assert kept.get(ask, about="another question") > first + 1
