"""Results, chains, groups and chords of guarded tasks, when processes die and messages come twice."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError, WorkerLostError

from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Attempt, Verdict
from tests.celery.worker.faults import stopped
from tests.harness.celery_version import needs_celery
from tests.harness.workers import PATIENCE_S, Bench, until

# Celery leaves the connection it heard results on to the collector.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")]


@pytest.fixture
def app(bench: Bench) -> Iterator[Celery]:
    """The app of a caller that waits for results."""
    with bench.caller() as app:
        yield app


def get(result: Any) -> Any:
    """Wait for a result as a caller does, but fail instead of waiting for ever."""
    return result.get(timeout=PATIENCE_S, interval=0.02)


@pytest.mark.covers("T19")
def test_copies_cost_no_link_and_add_none(bench: Bench, app: Celery) -> None:
    """A chain, a group, a chord and a link each have a guarded task whose message comes three times."""
    bench.worker("-c", "2")
    chained, grouped, counted = (bench.plan(job, "run_once") for job in ("chained", "grouped", "counted"))

    link = bench.signature(app, chained, "run_once") | app.signature("tell")
    assert get(link.apply_async()) == "result"

    together = group(bench.signature(app, grouped, "run_once"), app.signature("plain", (1,)))
    assert get(together.apply_async()) == ["result", 2]

    header = [bench.signature(app, counted, "run_once"), app.signature("plain", (2,))]
    assert get(chord(header)(app.signature("tell"))) == ["result", 3]

    for occurrence in (chained, grouped, counted):
        for _ in range(2):
            bench.send(occurrence, "run_once")
        assert bench.verdict(occurrence).verdict is Verdict.RAN
        assert bench.events(occurrence) == ["started", "finished"]
    ignored = bench.plan("ignored", "run_once")  # without a result to tell whether the link was called
    for _ in range(3):
        bench.send(ignored, "run_once", link=app.signature("tell"), ignore_result=True)
    until(lambda: bench.workers[0].log.count(" not run: ") == 8, "the copies are dropped")
    until(lambda: len(bench.told()) >= 3, "the link is called")
    assert bench.told() == ["result", ["result", 3], "result"]


def test_a_copy_that_comes_before_the_result_is_stored_calls_no_link_again(bench: Bench, app: Celery) -> None:
    """The link was called and the result is about to be stored, so the copy waits a moment for it."""
    bench.worker("-c", "2")
    gate, occurrence = bench.gate("backend"), bench.plan("linked", "tell_slowly")
    link = bench.signature(app, occurrence, "tell_slowly", str(gate)).set(link=app.signature("tell"))
    result = link.apply_async()
    until(Path(f"{gate}.held").exists, "the result is about to be stored")
    until(bench.told, "the link has run")
    link.apply_async()
    until(lambda: bench.workers[0].log.count("received") >= 3, "both copies and the link are there")
    gate.touch()
    assert get(result) == "result"
    until(lambda: "this attempt ran already" in bench.workers[0].log, "the copy is dropped")
    assert "returning the recorded outcome" not in bench.workers[0].log
    assert bench.told() == ["result"]


@pytest.mark.covers("T14")
def test_a_copy_that_is_dropped_leaves_the_state_as_it_is(bench: Bench, app: Celery) -> None:
    """Celery writes STARTED before our guard sees the copy, but not over SUCCESS."""
    bench.worker("-c", "2", TEST_TRACK_STARTED="1")
    occurrence, gate = bench.plan("tracked", "run_once"), bench.gate("tracked")
    waiting = bench.signature(app, occurrence, "run_once", str(gate)).apply_async()
    bench.started(occurrence)
    bench.send(occurrence, "run_once", 1, str(gate))
    until(lambda: bench.workers[0].log.count(" not run: ") == 1, "the copy is dropped")
    assert bench.state(waiting.id) == "STARTED"
    gate.touch()
    assert get(waiting) == "result"
    bench.send(occurrence, "run_once", 1, str(gate))
    until(lambda: bench.workers[0].log.count(" not run: ") == 2, "so is the next")
    assert bench.state(waiting.id) == "SUCCESS"


@pytest.mark.covers("T19")
def test_a_link_belongs_to_no_run(bench: Bench, app: Celery) -> None:
    """Celery gives a link none of our headers. So it is a plain task, and may run twice like any other."""
    bench.worker()
    occurrence = bench.plan("first", "run_once")
    again = bench.signature(app, occurrence, "run_once") | app.signature("run_once", immutable=True)
    with pytest.raises(Exception, match="not the body of a scheduled run"):
        get(again.apply_async())  # its body asks for `current()`
    assert bench.verdict(occurrence).verdict is Verdict.RAN


@pytest.mark.covers("X5")
def test_the_caller_of_a_run_whose_process_was_killed_gets_an_error(bench: Bench, app: Celery) -> None:
    """get() raises, the chain ends and the chord fails, because a rerun has another task id."""
    bench.worker("-c", "2")
    for job, build in (
        ("alone", lambda first: first),
        ("chained", lambda first: chain(first, app.signature("tell"))),
        ("counted", lambda first: chord([first, app.signature("plain", (1,))], app.signature("tell"))),
    ):
        occurrence = bench.plan(job, "run_once")
        first = bench.signature(app, occurrence, "run_once", str(bench.gate("never")))
        waiting = build(first).apply_async()
        os.kill(bench.started(occurrence)["pid"], signal.SIGKILL)
        with pytest.raises((WorkerLostError, ChordError)):
            get(waiting)
        until(lambda occurrence=occurrence: bench.active(occurrence) is None, "the claim is freed")  # type: ignore[misc]
        attempt = bench.attempt(occurrence, 1)
        assert attempt is not None
        assert attempt.outcome == "lost"
    assert bench.told() == []


@pytest.mark.covers("C4", "X7")
@pytest.mark.parametrize("task", ["run_once", "run_late"])
def test_a_process_killed_after_its_outcome_was_recorded_costs_nobody_anything(
    bench: Bench, app: Celery, task: str
) -> None:
    """Celery has not stored the outcome. Another delivery gives it, and the chain goes on."""
    # With a short TTL, the worker may check its claims between the verdict and the kill, and stop the body.
    bench.worker("-c", "2", TEST_TTL="600")
    for job, build, expected in (
        ("chained", lambda first: chain(first, app.signature("tell")), "kept"),
        (
            "counted",
            lambda first: chord([first, app.signature("plain", (1,))], app.signature("tell")),
            ["kept", 2],
        ),
    ):
        occurrence = bench.plan(job, task)
        waiting = build(bench.signature(app, occurrence, task, str(bench.gate("never")))).apply_async()
        start = bench.started(occurrence)
        bench.record(occurrence, "kept")
        os.kill(start["pid"], signal.SIGKILL)
        assert get(waiting) == expected
        assert bench.told()[-1] == expected
    occurrence = bench.plan("ignored", task)
    first = bench.signature(app, occurrence, task, str(bench.gate("never")))
    first.set(link=app.signature("tell"), ignore_result=True).apply_async()
    start = bench.started(occurrence)
    bench.record(occurrence, "kept")
    os.kill(start["pid"], signal.SIGKILL)
    until(lambda: len(bench.told()) == 3, "its link is called, though nobody keeps its result")


@pytest.mark.covers("T11", "C5")
def test_the_caller_of_an_attempt_that_will_not_run_gets_an_error(bench: Bench, app: Celery) -> None:
    """A superseded or skipped attempt is revoked, so get() raises and the chord fails."""
    bench.worker("-c", "2")
    slow, gate = bench.plan("slow", "run_once"), bench.gate("slow")
    bench.send(slow, "run_once", 1, str(gate))
    bench.started(slow)
    skipped, counted = bench.plan("slow", "run_once"), bench.plan("slow", "run_once")
    with pytest.raises(TaskRevokedError):
        get(bench.signature(app, skipped, "run_once").apply_async())
    header = [bench.signature(app, counted, "run_once"), app.signature("plain", (1,))]
    with pytest.raises((TaskRevokedError, ChordError)):
        get(chord(header)(app.signature("tell")))
    gate.touch()
    assert [bench.verdict(each).verdict for each in (slow, skipped, counted)] == [
        Verdict.RAN,
        Verdict.SKIPPED,
        Verdict.SKIPPED,
    ]
    assert bench.told() == []


@pytest.mark.covers("T12")
def test_a_task_that_is_replaced_by_many_waits_for_them_and_they_give_its_result(
    bench: Bench, app: Celery
) -> None:
    bench.worker("-c", "2")
    occurrence = bench.plan("replaced", "replace_by_many")
    assert get(bench.signature(app, occurrence, "replace_by_many").apply_async()) == [2, 3]
    assert bench.verdict_after_workflow(occurrence).verdict is Verdict.RAN


@pytest.mark.covers("C2")
def test_autoretry_is_a_retry(bench: Bench, app: Celery) -> None:
    bench.worker("-c", "2")
    occurrence = bench.plan("again", "autoretry")
    assert get(bench.signature(app, occurrence, "autoretry").apply_async()) == 2
    assert (bench.verdict(occurrence).verdict, bench.verdict(occurrence).r) == (Verdict.RAN, 2)
    assert [line["r"] for line in bench.journal(occurrence)] == [0, 1, 2]
    history = readable(bench.client.prefix(bench.keys.attempts(occurrence)).kvs, Attempt)
    assert [each.error for each in history] == ["ValueError: not yet", "ValueError: not yet", ""]
    assert bench.verdict(occurrence).retried_s > 0


@pytest.mark.covers("C2", "P13")
@pytest.mark.timeout(400)
@pytest.mark.release
def test_a_thousand_retries_at_once(bench: Bench, app: Celery) -> None:
    """Each retry is published, and taken by another process, long before the retry before it has ended."""
    jobs, times = 10, 100
    bench.worker("-c", "4", "--prefetch-multiplier", "4", TEST_SLOW_FINISH="0.01")
    occurrences = [bench.plan(f"job {number}", "retry_many") for number in range(jobs)]
    waiting = [bench.signature(app, each, "retry_many", times).apply_async() for each in occurrences]
    assert [result.get(timeout=300, interval=0.1) for result in waiting] == [times] * jobs
    for occurrence in occurrences:
        assert bench.verdict(occurrence).r == times
        assert [line["r"] for line in bench.journal(occurrence)] == list(range(times + 1))


@needs_celery(5, 5, "soft shutdown")
def test_a_soft_shutdown_lets_a_body_end(bench: Bench) -> None:
    """After SIGQUIT a body has some time to end. The worker then leaves nothing in the store."""
    worker = bench.worker(TEST_SOFT_SHUTDOWN="3", TEST_TTL="600")
    occurrence, gate = bench.plan("ending", "run_once"), bench.gate("ending")
    bench.send(occurrence, "run_once", 1, str(gate))
    bench.started(occurrence)
    bench.wait_until_busy(worker)
    worker.process.send_signal(signal.SIGQUIT)
    until(lambda: "Initiating Soft Shutdown" in worker.log, "the worker waits")
    with stopped(worker.process.pid):  # its time would be over before a busy host runs the body
        gate.touch()
        assert bench.verdict(occurrence).verdict is Verdict.RAN
    worker.process.wait(PATIENCE_S)
    until(lambda: not bench.advertised(), "nothing is left")
