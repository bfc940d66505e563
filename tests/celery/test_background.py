"""Work is repeated in a thread, which a signal handler can close."""

import sys
from threading import Event
from typing import Any

import pytest

from jobguard.errors import Unavailable
from jobguard.system.threads import BackgroundWork
from tests.harness.patience import in_time
from tests.harness.workers import PATIENCE_S


def test_periodic_work_outlives_a_store_that_is_down_and_may_choose_its_pause(
    caplog: pytest.LogCaptureFixture,
) -> None:
    outcomes, done = [Unavailable("no quorum"), None, 3600.0], Event()

    def work() -> float | None:
        outcome = outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        if not outcomes:
            thread.add(done.set, 0.05)
        return outcome

    thread = BackgroundWork().every(0.001, work)
    thread.start()
    in_time(done.wait(PATIENCE_S))
    thread.stop(PATIENCE_S)
    assert not caplog.records


def test_close_may_interrupt_any_line_of_add_and_of_close() -> None:
    """As a signal handler does. If either held a lock that `close` needs, this would never end."""
    thread = BackgroundWork().every(3600, lambda: None)
    thread.start()

    def interrupt(*_: Any) -> Any:
        thread.close()
        return interrupt

    before = sys.gettrace()
    sys.settrace(interrupt)
    try:
        thread.add(lambda: None)
        thread.close()
    finally:
        sys.settrace(before)
    thread.stop(PATIENCE_S)
    assert thread._thread
    assert not thread._thread.is_alive()
