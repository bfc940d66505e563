"""How a body ended, as a value, and what a run with a claim records for each way."""

import asyncio
import signal
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import gevent
import pytest
from celery import Celery
from celery.exceptions import Ignore, Reject, WorkerShutdown
from celery.states import RETRY

from jobguard.body.current import HandedOver
from jobguard.celery.task import body_end, guard
from jobguard.celery.task.body_end import BodyEnd, BodyFacts, ClaimStep, How
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages.delivery import Revoked, notes_of
from jobguard.celery.task.stopping import RunAborted
from jobguard.celery.worker.main_process import MainProcess
from jobguard.errors import LockLost
from jobguard.runs.records.header import header
from jobguard.system.exits import note_signals
from tests.harness.workers import Bench


class Timeout(Exception):
    """An ordinary error with the name of gevent's, as `requests` has one."""


ENDINGS: dict[How, BaseException | None] = {
    How.RETURNED: None,
    How.IGNORED: Ignore(),
    How.RAISED: Timeout("slow"),
    How.REJECTED: Reject("no", requeue=False),
    How.HANDED_BACK: Reject("not now", requeue=True),
    How.HANDED_OVER: HandedOver(),
    How.STOPPED: RunAborted("told to"),
    How.TIMED_OUT: gevent.Timeout(5),
    How.KILLED: gevent.GreenletExit(),
    How.SHUT_DOWN: WorkerShutdown(0),
    How.EXITED: KeyboardInterrupt(),
}


@pytest.mark.parametrize("how", How)
def test_an_end_is_recorded_while_its_error_is_handled_and_then_goes_on_to_celery(how: How) -> None:
    """An error of the recording then names the body's error as its context."""
    error, seen = ENDINGS[how], []
    process: Any = SimpleNamespace(recording=nullcontext, report_file=None)

    def body() -> str:
        if error is not None:
            raise error
        return "result"

    with pytest.raises(type(error)) if error is not None else nullcontext():
        assert body_end.run(process, body, lambda end: seen.append((end.how, sys.exception()))) == "result"
    assert seen == [(how, error)]


ALONE = {
    How.RETURNED: "ran",
    How.IGNORED: "ran",
    How.RAISED: "failed",
    How.REJECTED: "failed",
    How.HANDED_BACK: "GIVE_BACK",
    How.HANDED_OVER: "HAND_OVER",
    How.STOPPED: "LOSE",
    How.TIMED_OUT: "failed",
    How.KILLED: "LOSE",
    How.SHUT_DOWN: "LOSE",
    How.EXITED: "LOSE",
}
CAUGHT = dict.fromkeys((How.RETURNED, How.IGNORED, How.RAISED), "HAND_OVER")
FATAL = dict.fromkeys((How.TIMED_OUT, How.KILLED, How.SHUT_DOWN, How.EXITED), "LEAVE")
RETRIED = dict.fromkeys(set(How) - {How.STOPPED}, "RETRY")
SKIPPED = dict.fromkeys(set(How) - {How.STOPPED, How.HANDED_OVER}, "skipped")
DUE = datetime(2027, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("in_pool_process", [False, True])
@pytest.mark.parametrize(
    ("body", "facts", "changes"),
    [
        (BodyFacts(), {}, {}),
        (BodyFacts(), {"revoked": True}, {How.KILLED: "failed"}),
        (BodyFacts(), {"refused": True}, {How.RAISED: "LOSE"}),
        (BodyFacts(failure="no"), {}, {How.IGNORED: "failed"}),
        (BodyFacts(failure="no", workflow=True), {}, {}),
        (BodyFacts(failure="no", replaced=True), {}, {How.IGNORED: "RETRY"}),
        (BodyFacts(skipped="taken"), {}, SKIPPED),
        (BodyFacts(asked_to_leave=True), {"refused": True}, CAUGHT),
        (BodyFacts(asked_to_leave=True, workflow=True), {}, {}),
        (BodyFacts(asked_to_leave=True, replaced=True), {}, {How.IGNORED: "RETRY"}),
        (BodyFacts(retry_at=DUE, skipped="taken", asked_to_leave=True), {}, RETRIED),
        (BodyFacts(retry_at=DUE, skipped="taken"), {"flagged": "told to"}, dict.fromkeys(How, "LOSE")),
    ],
)
def test_each_fact_changes_these_endings_and_no_others(
    body: BodyFacts, facts: dict[str, Any], changes: dict[How, str], in_pool_process: bool
) -> None:
    def decided(how: How) -> str:
        ended = body_end.ending(BodyEnd(how, ENDINGS[how], in_pool_process), body, **facts)
        assert (ended.step is ClaimStep.FINISH and ended.verdict == "failed") == bool(ended.error)
        return ended.verdict if ended.step is ClaimStep.FINISH else ended.step.name

    assert {how: decided(how) for how in How} == ALONE | changes | (FATAL if in_pool_process else {})


@pytest.fixture
def task(bench: Bench, main: MainProcess) -> Iterator[Any]:
    """A task in a worker without pool processes, while it is called."""
    app = Celery("endings", set_as_current=False)
    app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
    task = app.tasks["celery.backend_cleanup"]
    task.ours = TaskGuard(app)
    yield task
    task.ours.own_process().client.close()


@pytest.mark.parametrize("code", [0, 3, "no rows"])
def test_a_body_that_calls_exit_has_failed_and_gets_no_rerun(
    bench: Bench, task: Any, code: int | str
) -> None:
    run = bench.plan("mails", "t", reruns=3)
    task.push_request(id="1", retries=0)
    try:
        with pytest.raises(body_end.TaskExited):
            task.ours.run(task, task.request, header(bench.namespace, run, 1), lambda: sys.exit(code))
    finally:
        task.pop_request()
    done = bench.verdict(run)
    assert (done.verdict, f"sys.exit({code!r})" in done.error, bench.open(run)) == ("failed", True, None)


def test_a_body_that_cancels_itself_has_failed_and_gets_no_rerun(bench: Bench, task: Any) -> None:
    def body() -> None:
        raise asyncio.CancelledError("the feed has closed")

    run = bench.plan("mails", "t", reruns=3)
    task.push_request(id="1", retries=0)
    try:
        with pytest.raises(body_end.TaskExited):
            task.ours.run(task, task.request, header(bench.namespace, run, 1), body)
    finally:
        task.pop_request()
    done = bench.verdict(run)
    assert (done.verdict, bench.open(run)) == ("failed", None)
    assert "CancelledError: the feed has closed" in done.error


@pytest.mark.parametrize("error", [gevent.Timeout(5), gevent.GreenletExit()], ids=["Timeout", "GreenletExit"])
def test_an_error_of_gevent_in_a_pool_process_is_a_failure(
    bench: Bench, task: Any, error: BaseException
) -> None:
    def body() -> None:
        raise error

    process = task.ours.own_process()
    process.report_file = process.directory.new_report_file(process.pid)
    run = bench.plan("mails", "t", reruns=3)
    task.push_request(id="1", retries=0)
    try:
        with pytest.raises(BaseException) as raised:
            task.ours.run(task, task.request, header(bench.namespace, run, 1), body)
    finally:
        task.pop_request()
    assert raised.type is body_end.TaskExited
    done = bench.verdict(run)
    assert (done.verdict, type(error).__name__ in done.error, bench.open(run)) == ("failed", True, None)


def test_a_cancelled_wait_for_a_lock_is_no_signal(bench: Bench) -> None:
    async def wait() -> None:
        asyncio.current_task().cancel()
        async with bench.client.lock("x"):
            pytest.fail("it was cancelled")

    with pytest.raises(body_end.TaskExited, match="CancelledError"):
        body_end.failing_at_exit(lambda: asyncio.run(wait()))


def test_the_exit_of_a_signal_handler_stays_an_exit() -> None:
    """Celery's pool ends a process like this, whose run is then lost, and may be rerun."""

    def handle(_number: int, _frame: object) -> None:
        sys.exit(0)

    note_signals()
    before = signal.signal(signal.SIGUSR2, handle)
    assert signal.getsignal(signal.SIGUSR2) is handle
    try:
        with pytest.raises(SystemExit):
            body_end.failing_at_exit(lambda: signal.raise_signal(signal.SIGUSR2))
    finally:
        signal.signal(signal.SIGUSR2, before)


def ending(bench: Bench, task: Any, how: How, fact: str) -> tuple[str, bool]:
    """End a body. Return the verdict or the attempt's outcome, and whether Celery gets LockLost."""
    occurrence, error, lock_lost = bench.plan(f"{how.name} {fact}", "t"), ENDINGS[how], False
    task.push_request(id=fact, retries=0)
    notes = notes_of(task.request)

    def body() -> None:
        assert notes.claimed is not None
        notes.claimed[0].flagged = "told to" if fact == "flagged" else None
        notes.body.retry_at = datetime.now(UTC) if fact in ("flagged", "retried") else None
        notes.body.skipped = "taken" if fact in ("flagged", "retried", "skipped") else ""
        notes.body.replaced = fact == "replaced"
        if error is not None:
            raise error

    try:
        task.ours.run(task, task.request, header(bench.namespace, occurrence, 1), body)
    except BaseException as raised:  # noqa: BLE001 - each is compared
        lock_lost = raised is not error and not isinstance(raised, Revoked)
        assert isinstance(raised, LockLost) == lock_lost  # noqa: PT017
    guard.after_delivery(task, RETRY)
    task.pop_request()
    done, attempt = bench.done(occurrence), bench.attempt(occurrence, 1)
    assert bench.active(occurrence) is None
    return done.verdict if done else attempt.outcome if attempt else "given back", lock_lost


PLAIN = {
    How.RETURNED: ("ran", False),
    How.IGNORED: ("ran", False),
    How.RAISED: ("failed", False),
    How.REJECTED: ("failed", False),
    How.HANDED_BACK: ("given back", False),
    How.HANDED_OVER: ("handed over", False),
    How.STOPPED: ("lost", True),
    How.TIMED_OUT: ("failed", False),
    How.KILLED: ("lost", False),
    How.SHUT_DOWN: ("lost", False),
    How.EXITED: ("lost", True),
}
STOPPED = {How.STOPPED: ("lost", True)}
TABLE = {
    "plain": PLAIN,
    "revoked": PLAIN | {How.KILLED: ("failed", False)},
    "replaced": PLAIN | {How.IGNORED: ("retry", False)},
    "skipped": dict.fromkeys(How, ("skipped", False)) | STOPPED | {How.HANDED_OVER: PLAIN[How.HANDED_OVER]},
    "retried": dict.fromkeys(How, ("retry", False)) | STOPPED,
    "flagged": dict.fromkeys(How, ("lost", True)),
}


@pytest.mark.parametrize("fact", TABLE)
def test_a_run_with_a_claim_ends_as_the_table_says(
    bench: Bench, task: Any, monkeypatch: pytest.MonkeyPatch, fact: str
) -> None:
    monkeypatch.setattr(guard, "revoked", {"revoked"})
    assert {how: ending(bench, task, how, fact) for how in How} == TABLE[fact]


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_the_memory_of_a_body_that_has_run_out_of_it_is_free_when_its_end_is_recorded(
    is_scheduled: bool,
) -> None:
    remaining: WeakSet[Timeout] = WeakSet()
    seen = []

    def fill() -> None:
        rows = Timeout()
        remaining.add(rows)
        raise MemoryError

    def body() -> None:
        # The interpreter may need memory to handle the first error, and then raises another.
        try:
            fill()
        finally:
            raise MemoryError

    process: Any = SimpleNamespace(recording=nullcontext, report_file=None)

    def note(_end: BodyEnd | None = None) -> None:
        seen.append(len(remaining))

    def inside_the_guards_blocks() -> None:
        try:
            body_end.failing_at_exit(body)
        finally:
            note()

    with pytest.raises(MemoryError):
        body_end.run(process, inside_the_guards_blocks if is_scheduled else body, note)
    assert set(seen) == {0}
