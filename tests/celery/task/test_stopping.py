"""Stopping a body from within its process: the right body is stopped, whatever it does, and no other."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from threading import Event, Thread
from typing import Any

import pytest

from jobguard.celery.task import stopping
from jobguard.celery.task.pool.shared_files import Rival, Sparing, WorkerDirectory, WorkerLease
from jobguard.celery.task.stopping import RunAborted, StoppableBody, Stopper, without_soft_limit
from jobguard.errors import Unavailable
from jobguard.system.clock import boottime

pytestmark = pytest.mark.covers("C6")

SIGNAL = signal.SIGUSR2


@pytest.fixture
def stopper() -> Iterator[Stopper]:
    before = signal.getsignal(SIGNAL)
    yield Stopper(SIGNAL)
    signal.signal(SIGNAL, before)


def hit() -> None:
    """Let the signal arrive now, in the main thread."""
    signal.raise_signal(SIGNAL)


def test_a_flagged_body_is_interrupted_in_whatever_it_called(stopper: Stopper) -> None:
    stoppable = StoppableBody("nonce")
    stopper.arm(stoppable)

    def deeper() -> None:
        stoppable.flag("the lease ended", 0.0)
        try:
            hit()
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001 - as around a command
            pytest.fail(f"a stop can be swallowed: {error!r}")

    with pytest.raises(RunAborted, match="the lease ended"):
        stoppable.call(lambda: deeper())


def test_a_stopped_body_may_finish_its_clean_up(stopper: Stopper) -> None:
    stoppable, cleaned = StoppableBody("nonce"), []
    stopper.arm(stoppable)

    def body() -> None:
        stoppable.flag("the lease ended", 0.0)
        try:
            hit()
        finally:
            hit()
            cleaned.append("the half-written file")

    with pytest.raises(RunAborted):
        stoppable.call(body)
    assert cleaned


def test_a_clean_up_that_takes_too_long_is_interrupted_once(stopper: Stopper) -> None:
    stoppable, cleaned = StoppableBody("nonce", clean_up_s=1.0), []
    stopper.arm(stoppable)

    def body() -> None:
        stoppable.flag("the lease ended", boottime() - 2)
        try:
            try:
                hit()
            finally:
                hit()
                cleaned.append("a pool that waits for all its work")
        finally:
            hit()
            cleaned.append("the half-written file")

    with pytest.raises(RunAborted):
        stoppable.call(body)
    assert cleaned == ["the half-written file"]


def test_it_is_interrupted_again_when_it_swallowed_the_first(stopper: Stopper) -> None:
    stoppable = StoppableBody("nonce")
    stopper.arm(stoppable)
    swallowed = []

    def body() -> None:
        stoppable.flag("the lease ended", 0.0)
        try:
            hit()
        except BaseException as error:  # noqa: BLE001 - what a worse one does
            swallowed.append(error)
        hit()

    with pytest.raises(RunAborted):
        stoppable.call(body)
    assert len(swallowed) == 1


def test_a_body_that_is_not_flagged_never_notices(stopper: Stopper) -> None:
    first, second = StoppableBody("first"), StoppableBody("second")
    stopper.arm(first)
    first.flag("the lease ended", 0.0)
    stopper.arm(second)  # the signal for the first comes late, and meets the second
    assert second.call(lambda: hit() or "unharmed") == "unharmed"  # type: ignore[func-returns-value]


def test_code_around_a_body_is_never_interrupted(stopper: Stopper) -> None:
    """Outcomes are recorded after the body has returned, so a signal must do nothing there."""
    stoppable = StoppableBody("nonce")
    stoppable.flag("the lease ended", 0.0)
    stopper.arm(stoppable)
    hit()
    stoppable.call(lambda: None)
    hit()
    stopper.disarm()
    hit()


def test_it_takes_its_signal_back_from_a_library(stopper: Stopper) -> None:
    stoppable = StoppableBody("nonce")
    stopper.arm(stoppable)
    signal.signal(SIGNAL, signal.SIG_IGN)
    stopper.arm(stoppable)
    stoppable.flag("the lease ended", 0.0)
    with pytest.raises(RunAborted):
        stoppable.call(lambda: hit())


def test_a_blocking_call_is_interrupted(stopper: Stopper) -> None:
    """The watchdog sends the signal from another thread, and repeats it until the body is gone."""
    stoppable, gone, given_up = StoppableBody("nonce"), Event(), Event()
    stopper.arm(stoppable)
    stoppable.flag("the lease ended", 0.0)

    def interrupt() -> None:
        for _ in range(600):
            if gone.wait(0.05):
                return
            stopper.interrupt(stoppable)
        given_up.set()

    thread = Thread(target=interrupt)
    thread.start()
    try:
        with pytest.raises(RunAborted):
            stoppable.call(given_up.wait)
    finally:
        gone.set()
        thread.join()
    assert not given_up.is_set()


def test_a_watchdog_that_looks_late_kills_before_the_lease_can_pass_on(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The grace was counted from its look, so on a busy host a deaf body outlived the lease."""
    killed: list[int] = []
    monkeypatch.setattr(stopping, "kill_group", killed.append)
    lease = directory.lease_file()
    lease.write(WorkerLease(id=7, expires_at=boottime() + 0.01, ttl=60))  # kill_at was three seconds ago
    stoppable = StoppableBody("nonce", frame=sys._getframe())
    watchdog = stopping.Watchdog(directory, SIGNAL)
    watchdog._look(stoppable, lease.read())
    assert killed == [os.getpid()]
    assert directory.why_killed(os.getpid()) == stopping.NOT_RENEWED


@pytest.mark.parametrize(
    ("looks_at", "renewed_at", "flagged_by"),
    [
        pytest.param((4.75, 13.5, 13.75, 14.0, 14.25, 14.5), 13.9, None, id="renewed after the pause"),
        pytest.param((4.75, 12.0, 12.25, 13.0, 13.25), 99, 13.25, id="not renewed within the patience"),
        pytest.param((4.75, 13.5, 14.0, 14.25), 99, 14.25, id="the time for the kill has come"),
        pytest.param(range(13), 99, 12, id="no pause"),
    ],
)
def test_only_a_watchdog_that_has_overslept_waits_for_a_renewal(
    directory: WorkerDirectory,
    monkeypatch: pytest.MonkeyPatch,
    looks_at: Iterable[float],
    renewed_at: float,
    flagged_by: float | None,
) -> None:
    now = 0.0
    killed_at: list[float] = []
    monkeypatch.setattr(stopping, "boottime", lambda: now)
    monkeypatch.setattr(stopping, "kill_group", lambda _: killed_at.append(now))
    directory.lease_file().write(lease := WorkerLease(id=7, expires_at=15, ttl=15))
    body = StoppableBody("nonce", frame=sys._getframe(), began=now)
    watchdog = stopping.Watchdog(directory, SIGNAL)
    for now in looks_at:
        assert body.flagged is None
        if now >= renewed_at:
            directory.lease_file().write(WorkerLease(id=7, expires_at=renewed_at + 15, ttl=15))
        watchdog._look(body, lease)
    assert (now if body.flagged else None) == flagged_by
    assert killed_at == ([lease.kill_at] if flagged_by == lease.kill_at else [])


@pytest.mark.parametrize(("stopped_s_ago", "is_killed"), [(300, False), (601, True)])
def test_a_retiring_process_is_killed_one_ttl_after_the_stop(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch, stopped_s_ago: float, is_killed: bool
) -> None:
    """A handler of `worker_process_shutdown` may resume the stopped task, while the lease is renewed."""
    killed: list[int] = []
    monkeypatch.setattr(stopping, "kill_group", killed.append)
    directory.lease_file().write(lease := WorkerLease(id=7, expires_at=boottime() + 600, ttl=600))
    body = StoppableBody("nonce")
    body.flag(stopping.CLAIM_TAKEN, boottime() - stopped_s_ago)
    watchdog = stopping.Watchdog(directory, SIGNAL)
    watchdog.unwatch(retires=True)
    watchdog._look(body, lease)
    assert bool(killed) == is_killed


@pytest.mark.parametrize(("due_in_s", "flagged"), [(3600, None), (10, stopping.UNREACHABLE)])
def test_after_a_suspend_a_body_is_stopped_only_shortly_before_its_rival_is_due(
    directory: WorkerDirectory, due_in_s: float, flagged: str | None
) -> None:
    directory.lease_file().write(expired := WorkerLease(7, boottime() - 600, 60))
    body = StoppableBody("nonce", sparing=Sparing(Rival.NEXT_RUN, boottime() + due_in_s))
    stopping.Watchdog(directory, SIGNAL)._look(body, expired)
    assert body.flagged == flagged


def test_a_subtask_regains_its_key_with_each_new_lease_and_is_stopped_if_another_has_it(
    directory: WorkerDirectory,
) -> None:
    file, asked = directory.lease_file(), []

    def regain(lease: int) -> bool:
        asked.append(lease)
        if len(asked) == 1:
            raise Unavailable("as if no node answered")
        return lease == 8

    body = StoppableBody("nonce", sparing=Sparing(Rival.REDELIVERY, float("inf")), regain=regain)
    watchdog = stopping.Watchdog(directory, SIGNAL)
    for lease in (7, 0, 8, 8, 8, 9):
        assert body.flagged is None
        file.write(WorkerLease(lease))
        watchdog._look(body, WorkerLease(7, 0, 60))
    assert (asked, body.flagged) == ([8, 8, 9], stopping.KEY_TAKEN)


def test_the_soft_limit_is_ignored_and_then_back() -> None:
    def limit(*_: Any) -> None:
        raise TimeoutError

    before = signal.signal(signal.SIGUSR1, limit)
    try:
        with without_soft_limit():
            signal.raise_signal(signal.SIGUSR1)
        with pytest.raises(TimeoutError):
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


USES_THE_TERMINAL = """
import os, sys, termios
from jobguard.celery.task.stopping import lead_group

os.login_tty(0)
if (child := os.fork()) == 0:
    lead_group()
    termios.tcsetattr(0, termios.TCSANOW, termios.tcgetattr(0))
    os._exit(os.getpgrp() != os.getpid())
sys.exit(os.waitpid(child, os.WUNTRACED)[1] != 0)
"""
"""A worker in a terminal, whose pool process sets the terminal's modes, as ffmpeg does."""


@pytest.mark.slow
def test_the_terminal_does_not_suspend_a_pool_process_that_leads_a_group() -> None:
    ours, theirs = os.openpty()
    try:
        ended = subprocess.run([sys.executable, "-c", USES_THE_TERMINAL], stdin=theirs, check=False)
    finally:
        os.close(ours)
        os.close(theirs)
    assert ended.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_safe", [True, False])
def test_psycopg_cancels_only_if_an_unreachable_database_cannot_block_it(
    stopper: Stopper, monkeypatch: pytest.MonkeyPatch, is_safe: bool
) -> None:
    import psycopg

    monkeypatch.setattr(psycopg.capabilities, "has_cancel_safe", lambda: is_safe)
    monkeypatch.setattr(psycopg.connection, "_INTERRUPTED", (KeyboardInterrupt,))
    stopper.arm(stoppable := StoppableBody("nonce", flagged="the lease ended"))
    with pytest.raises(RunAborted):
        stoppable.call(hit)
    assert issubclass(RunAborted, psycopg.connection._INTERRUPTED) == is_safe


@pytest.mark.slow
def test_a_body_is_stopped_while_it_imports_psycopg(
    stopper: Stopper, monkeypatch: pytest.MonkeyPatch
) -> None:
    import psycopg

    # The package gets this attribute only after it has imported `psycopg.connection`.
    monkeypatch.delattr(psycopg, "capabilities")
    monkeypatch.setattr(psycopg.connection, "_INTERRUPTED", (KeyboardInterrupt,))
    stopper.arm(stoppable := StoppableBody("nonce", flagged="the lease ended"))
    with pytest.raises(RunAborted):
        stoppable.call(hit)
