"""Each way to run a body under `client.once` takes its run and records its end alike."""

import asyncio
import math
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from threading import Event, Thread
from typing import Any

import pytest

from jobguard.client import Client
from jobguard.errors import LeaseExpired, LockLost, ServerError, Unavailable
from jobguard.hosts.start import Start
from jobguard.observe.facts.runs import runs
from jobguard.observe.views.overview import status
from jobguard.once import Once, Turn
from jobguard.runs.transaction_parts import Transaction
from jobguard.session import Session, borrow
from tests.harness.patience import in_time
from tests.harness.stores import eventually

pytestmark = pytest.mark.parametrize("kind", ["jobguard"], scope="session")

YEARLY = {"cron": "@yearly", "zone": "UTC"}
Body = Callable[[], object]
Way = Callable[[Once, Body], object]


def decorated(job: Once, body: Body) -> None:
    job(body)()


def block(job: Once, body: Body) -> None:
    with job:
        body()


def decorated_coroutine(job: Once, body: Body) -> None:
    async def work() -> None:
        body()

    asyncio.run(job(work)())


def async_block(job: Once, body: Body) -> None:
    async def work() -> None:
        async with job:
            body()

    asyncio.run(work())


def step_by_step(job: Once, body: Body) -> None:
    turn = job.take()
    assert isinstance(turn, Turn)
    body()
    turn.finish()


WAYS = [decorated, block, decorated_coroutine, async_block]
in_each_way = pytest.mark.parametrize("way", WAYS)


def verdicts(client: Client) -> list[str | None]:
    return [run.verdict for run in runs(client).items]


@pytest.mark.parametrize("way", [*WAYS, step_by_step])
def test_a_start_that_found_no_quorum_does_not_decide_the_next_one(
    client: Client, monkeypatch: pytest.MonkeyPatch, way: Way
) -> None:
    def no_quorum(*_: object, **__: object) -> None:
        raise Unavailable("no leader")

    job = client.once("report", every="1d", zone="UTC")
    today = job.due()
    with monkeypatch.context() as outage:
        outage.setattr(job, "due", lambda: today - timedelta(days=1))
        outage.setattr(Transaction, "send", no_quorum)
        with pytest.raises(Unavailable):
            way(job, list)
    monkeypatch.setattr(job, "due", lambda: today)
    way(job, list)
    assert [run.nominal_time for run in runs(client).items] == [today]


@in_each_way
@pytest.mark.parametrize(("code", "verdict"), [(0, "ran"), (None, "ran"), (3, "failed"), ("", "failed")])
def test_an_exit_counts_as_it_does_for_a_shell(client: Client, way: Way, code: int, verdict: str) -> None:
    with pytest.raises(SystemExit):
        way(client.once("report", tries=2, **YEARLY), lambda: sys.exit(code))
    assert verdicts(client) == [verdict]


@in_each_way
@pytest.mark.parametrize("handler", [lambda number, frame: sys.exit(0), lambda *_: sys.exit()])
def test_an_exit_by_a_signal_handler_is_no_success(client: Client, way: Way, handler: Body) -> None:
    before = signal.signal(signal.SIGUSR1, handler)  # type: ignore[arg-type]
    try:
        with pytest.raises(SystemExit):
            way(client.once("report", **YEARLY), lambda: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert verdicts(client) == ["failed"]


def test_a_handler_that_the_body_has_set_is_known_too(client: Client) -> None:
    def body() -> None:
        before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
        try:
            signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, before)
            sys.exit(0)

    with pytest.raises(SystemExit):
        client.once("report", **YEARLY)(body)()
    assert verdicts(client) == ["failed"]


@pytest.mark.slow
@pytest.mark.usefixtures("kind")
def test_handlers_that_libraries_have_set_in_c_keep_their_signals() -> None:
    program = """if True:
        import faulthandler, gevent.event, signal, sys
        from jobguard.system.exits import note_signals
        for number in (signal.SIGUSR1, signal.SIGTERM):
            signal.signal(number, lambda *_: sys.exit("a replaced handler was called"))
        faulthandler.register(signal.SIGUSR1, sys.stdout)
        gevent.signal_handler(signal.SIGTERM, (heard := gevent.event.Event()).set)
        note_signals()
        signal.raise_signal(signal.SIGUSR1)
        signal.raise_signal(signal.SIGTERM)
        assert heard.wait(60)
    """
    assert "most recent call first" in subprocess.check_output([sys.executable, "-c", program], text=True)


@pytest.mark.slow
@pytest.mark.usefixtures("kind")
def test_a_python_without_ctypes_knows_signals_too() -> None:
    program = """if True:
        import signal, sys
        sys.modules["_ctypes"] = None
        from jobguard.system.exits import is_from_signal_handler, note_signals
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        note_signals()
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            print(is_from_signal_handler(sys.exception()))
    """
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"


class Errors(Exception):
    def __len__(self) -> int:
        return 0


def raise_errors() -> None:
    raise Errors


@in_each_way
def test_a_falsy_exception_fails_the_run(client: Client, way: Way) -> None:
    with pytest.raises(Errors):
        way(client.once("report", **YEARLY), raise_errors)
    assert verdicts(client) == ["failed"]


@in_each_way
def test_again_applies_to_one_start(client: Client, way: Way) -> None:
    job = client.once("report", **YEARLY)
    way(job, list)
    job.again = True
    way(job, list)
    assert not job.again


def test_a_thread_that_lost_its_run_does_not_end_the_block_of_another(client: Client) -> None:
    job, entered, may_leave = client.once("report", **YEARLY), Event(), Event()

    def take_over() -> None:
        with job:
            entered.set()
            in_time(may_leave.wait(60))

    second = Thread(target=take_over, daemon=True)
    with suppress(LockLost), job as turn:
        turn.session.close()
        second.start()
        in_time(entered.wait(60))
    assert verdicts(client) == ["running"]
    may_leave.set()
    second.join(60)
    assert verdicts(client) == ["ran"]


@pytest.mark.parametrize("first_try", ["finishes", "fails", "is warned"])
def test_status_says_if_a_superseded_try_has_done_the_work_too(client: Client, first_try: str) -> None:
    first = client.once("report", **YEARLY).take()
    assert isinstance(first, Turn)
    first.session.close()
    second = client.once("report", **YEARLY).take()
    assert isinstance(second, Turn)
    if first_try == "is warned":
        with pytest.raises(LockLost):
            first.check()
    with pytest.raises(LockLost):
        first.finish(error="it broke" if first_try == "fails" else "")
    assert status(client).state == "well"
    second.finish()
    headlines = [problem.headline for problem in status(client).attention if problem.is_trouble]
    assert headlines == (["Work of report was done twice"] if first_try == "finishes" else [])
    assert verdicts(client) == ["ran"]


def test_a_standby_outlasts_an_outage_that_ends_its_lease(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = client.once("report", **YEARLY).take()
    assert isinstance(holder, Turn)
    refusals = [Unavailable("no leader")]

    def new_lease(*arguments: Any) -> Session:
        if refusals:
            raise refusals.pop()
        return borrow(*arguments)

    def outage(*_: object) -> None:
        holder.session.close()
        monkeypatch.setattr("jobguard.hosts.start.borrow", new_lease)
        raise LeaseExpired("not renewed in time")

    monkeypatch.setattr(Start, "_wait_for_change", outage)
    taken_over = client.once("report", **YEARLY).take()
    assert isinstance(taken_over, Turn)
    taken_over.finish()
    assert (refusals, verdicts(client)) == ([], ["ran"])


def test_a_body_that_outlives_an_outage_keeps_its_run_from_the_standbys(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store gives each lease a whole TTL when it is back, so the holder can renew its own in time."""
    renewed, keepalive = Event(), client.keepalive

    def renew(lease: int, **how: Any) -> int:
        if lease == turn.session.lease_id:
            renewed.set()
        return keepalive(lease, **how)

    with client.once("report", ttl=3600, **YEARLY) as turn:
        monkeypatch.setattr(client, "keepalive", renew)
        turn.session._lose("no renewal succeeded in time")
        turn.session._wake.set()
        in_time(renewed.wait(30))
        assert not turn.is_valid(), "the body cannot know that its claim has lasted"
    assert verdicts(client) == ["ran"]


def test_the_end_of_a_run_is_recorded_when_a_full_store_has_room_again(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, refusals = Transaction.send, [ServerError(8, "etcdserver: mvcc: database space exceeded")]

    def while_full(step: Transaction[Any], *arguments: Any) -> Any:
        if step.compare and refusals:
            raise refusals.pop()
        return send(step, *arguments)

    monkeypatch.setattr("jobguard.hosts.start._PAUSE_S", 0)
    with client.once("report", **YEARLY):
        monkeypatch.setattr(Transaction, "send", while_full)
    assert (refusals, verdicts(client)) == ([], ["ran"])


def test_a_lost_lease_is_renewed_for_as_long_as_its_body_runs(client: Client) -> None:
    is_lost = Event()
    with client.once("report", **YEARLY) as turn:
        turn.session.on_lost(is_lost.set)
        turn.session._lose("no renewal succeeded in time")
        in_time(is_lost.wait(60))
        eventually(lambda: turn.session._renewals_end_at == math.inf)
