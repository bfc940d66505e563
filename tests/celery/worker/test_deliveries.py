"""Deliveries on real workers: each attempt runs once, and every outcome is recorded."""

import os
import re
import signal
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from jobguard.inputs.masking import MASK
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.transaction_parts import next_attempt
from tests.harness.ports import refusing_port
from tests.harness.stores import KINDS
from tests.harness.workers import Bench, until

both_stores = pytest.mark.parametrize("store", KINDS, indirect=True, scope="session")


@pytest.mark.promise
@pytest.mark.covers("T14", "P2")
@both_stores
def test_the_same_message_four_times_runs_once(bench: Bench) -> None:
    worker = bench.worker("-c", "2")
    occurrence = bench.plan("digest", "run_once")
    sent = [bench.send(occurrence, "run_once") for _ in range(4)]
    done = bench.verdict(occurrence)
    until(lambda: worker.log.count(" not run: ") == 3, "three deliveries are dropped, with a reason")
    assert bench.events(occurrence) == ["started", "finished"]
    assert (done.verdict, done.n, done.r, done.worker) == (Verdict.RAN, 1, 0, "w1@test")
    until(lambda: bench.state(sent[0]) == "SUCCESS", "its result is stored")  # after the verdict
    assert bench.result(sent[0])["result"] == "result"  # type: ignore[index]
    attempt = bench.attempt(occurrence, 1)
    assert attempt is not None
    assert attempt.task_id == sent[0]
    assert (bench.open(occurrence), bench.active(occurrence)) == (None, None)
    assert done.started
    facts = {
        "2026-11-24T02:00:00Z": occurrence.stamp,
        "5c1f8a52-0b7e-5d3c-9a41-6e2f7d90b3c8": sent[0],
        "web3 pid 4121": attempt.holder,
        "token 8812": f"token {done.token}",
        "12.345 s": f"{(done.finished - done.started).total_seconds():.3f} s",
    }
    for line in log_in_the_docs(facts):
        until(partial(lambda line: f"{line}\n" in worker.log, line), line)
    assert worker.log.count(" started on ") == worker.log.count(" ended on ") == 1


def log_in_the_docs(facts: dict[str, str]) -> list[str]:
    """The two lines of a worker's log that docs/runs.md shows, with the facts of this run."""
    page = (Path(__file__).parents[3] / "docs/runs.md").read_text()
    lines = [line for line in page.splitlines() if line.startswith("digest 2026-")]
    assert len(lines) == 2
    for shown, fact in facts.items():
        lines = [line.replace(shown, fact) for line in lines]
    return lines


def _host(bench: Bench, occurrence: Occurrence) -> str:
    active = bench.active(occurrence)
    assert active is not None
    return active.host


@pytest.mark.slow
def test_a_retry_begins_when_celery_has_stored_that_its_predecessor_asked_for_it(bench: Bench) -> None:
    """Both write the same result. A retry that ended before RETRY was written lost its result for ever."""
    bench.worker("-c", "2")
    occurrence, gate = bench.plan("retried", "retry_slowly"), bench.gate("retry")
    held = gate.with_name(f"{gate.name}.held")
    sent = bench.send(occurrence, "retry_slowly", 1, str(gate))
    until(held.exists, "the backend is about to write RETRY")
    asked = bench.attempt(occurrence, 1, 0)
    assert asked is None or asked.outcome != "retry"
    gate.touch()
    assert bench.verdict(occurrence).r == 1
    until(lambda: bench.state(sent) == "SUCCESS", "the result of the retry is stored")


@pytest.mark.slow
def test_a_retry_that_celery_does_not_publish_is_a_failure(bench: Bench) -> None:
    """If a body calls another task as a function, `self.retry()` there only raises Retry."""
    bench.worker()
    occurrence = bench.plan("calling", "call_a_task_that_retries")
    bench.send(occurrence, "call_a_task_that_retries")
    done = bench.verdict(occurrence)
    assert (done.verdict, done.error) == (Verdict.FAILED, "Retry: Task can be retried")


@pytest.mark.slow
def test_a_failure_is_a_verdict(bench: Bench) -> None:
    worker = bench.worker()
    occurrence = bench.plan("failing", "fail")
    sent = bench.send(occurrence, "fail")
    done = bench.verdict(occurrence)
    assert (done.verdict, done.error) == (Verdict.FAILED, f"ValueError: as it must, token={MASK}")
    until(lambda: f" s: failed, {done.error}\n" in worker.log, "the log says it, with no secret")
    stored = until(lambda: bench.result(sent), "celery stores the failure, too")
    assert stored["status"] == "FAILURE"
    where = [line.split('"')[1] for line in stored["traceback"].splitlines() if "File" in line]
    assert [Path(each).name for each in where] == ["trace.py", "worker_app.py"]


@pytest.mark.slow
@pytest.mark.covers("C5", "overlap", "P8", "P10")
@both_stores
def test_an_overlapping_occurrence_ends_as_skipped(bench: Bench) -> None:
    bench.worker("-c", "2")
    first, second = bench.plan("slow", "run_once"), bench.plan("slow", "run_once")
    gate = bench.gate("slow")
    bench.send(first, "run_once", 1, str(gate))
    pid = bench.started(first)["pid"]
    sent = bench.send(second, "run_once", 1, str(gate))
    done = bench.verdict(second)
    assert done.verdict is Verdict.SKIPPED
    assert done.blocked_by == first.nominal
    assert f" is running on {_host(bench, first)} pid {pid} since " in done.reason
    assert re.search(r", renewed \d\d? s ago$", done.reason), done.reason
    until(lambda: bench.state(sent) == "REVOKED", "the caller of the skipped run is told")
    gate.touch()
    assert bench.verdict(first).verdict is Verdict.RAN


@pytest.mark.slow
def test_one_that_waits_to_run_again_overlaps_too_and_is_not_said_to_run(bench: Bench) -> None:
    worker = bench.worker("-c", "2")
    first, second = bench.plan("lost", "run_once"), bench.plan("lost", "run_once")
    bench.send(first, "run_once", 1, str(bench.gate("never")))
    pid = bench.started(first)["pid"]
    os.kill(pid, signal.SIGKILL)
    until(lambda: bench.active(first) is None, "its claim is freed")
    rerun = next_attempt(until(lambda: bench.open(first), "it is open"), lost=1, not_before=first.nominal)
    bench.client.put(bench.keys.open(first), encode(rerun))  # as a beat does
    bench.send(second, "run_once", 1)
    done = bench.verdict(second)
    assert done.verdict is Verdict.SKIPPED
    assert re.fullmatch(rf"{first.stamp} is to run again, last on \S+ pid {pid} since \S+", done.reason), done
    until(lambda: f"skipped: {done.reason}" in worker.log, "the log says it, too")  # after the verdict


@pytest.mark.slow
@pytest.mark.covers("P10")
def test_a_message_that_expired_ends_its_occurrence(bench: Bench) -> None:
    occurrence = bench.plan("expired", "run_once")
    bench.send(occurrence, "run_once", expires=-1)
    bench.worker()
    assert bench.verdict(occurrence).verdict is Verdict.EXPIRED
    assert bench.events(occurrence) == []


@pytest.mark.slow
def test_a_message_found_after_its_deadline_or_after_a_restore_starts_nothing(bench: Bench) -> None:
    """No beat leads, so the worker ends both runs. A run that a backup has open may have run already."""
    late = bench.plan("late", "run_once", deadline=datetime.now(UTC) - timedelta(minutes=1))
    older = bench.plan("older", "run_once", cluster="an older one")
    sent = [bench.send(each, "run_once") for each in (late, older)]
    bench.worker()
    assert [bench.verdict(each).verdict for each in (late, older)] == [Verdict.LATE, Verdict.MISSED]
    until(lambda: all(bench.state(each) == "REVOKED" for each in sent), "its caller is told")
    assert bench.events(late) == bench.events(older) == []


@pytest.mark.slow
def test_a_retry_may_come_after_the_deadline_and_so_may_a_copy(bench: Bench) -> None:
    """Only the first try has a latest start. An expiry time on the message would also end retries."""
    bench.worker("-c", "2")
    jobs = count(1)

    def started_in_time() -> Occurrence | None:
        soon = datetime.now(UTC) + timedelta(seconds=2)
        occurrence = bench.plan(f"retried {next(jobs)}", "retry_later", deadline=soon)
        bench.send(occurrence, "retry_later", 1, 5.0)
        until(lambda: bench.events(occurrence) or bench.done(occurrence), "it starts, or is late")
        return occurrence if bench.events(occurrence) and datetime.now(UTC) < soon else None

    occurrence = until(started_in_time, "one starts before its deadline")
    done = bench.verdict(occurrence)
    assert (done.verdict, done.r) == (Verdict.RAN, 1)


@pytest.mark.slow
def test_a_successor_of_the_tasks_own_making_is_marked(bench: Bench) -> None:
    """Beats know only the call that was planned, so they cannot send this one."""
    bench.worker()
    for job, task, argument, own_call in (
        ("a", "retry_later", 60, False),
        ("b", "turn_page", 60, True),
        ("c", "hand_on", 60, True),
        # This task changes its argument in place, and so changes the request's, too.
        ("d", "retry_the_rest", [7, 8], True),
    ):
        occurrence = bench.plan(job, task)
        bench.send(occurrence, task, 1, argument)
        waiting = until(lambda: o if (o := bench.open(occurrence)) and o.r else None, "it hands over")  # noqa: B023
        assert waiting.own_call is own_call, task


@pytest.mark.slow
@pytest.mark.covers("T11", "C5")
def test_a_superseded_attempt_is_revoked(bench: Bench) -> None:
    occurrence = bench.plan("old", "run_once")
    bench.client.put(bench.keys.open(occurrence), _reopened(bench, occurrence))
    worker = bench.worker()
    sent = bench.send(occurrence, "run_once", 1)
    until(lambda: bench.state(sent) == "REVOKED", "the caller of the old id is told")
    assert "attempt 2 retry 0 is open by now" in worker.log
    bench.send(occurrence, "run_once", 2)
    assert bench.verdict(occurrence).n == 2


def _reopened(bench: Bench, occurrence: Occurrence) -> bytes:
    import msgspec

    opened = bench.open(occurrence)
    assert opened is not None
    return msgspec.json.encode(msgspec.structs.replace(opened, n=2))


@pytest.mark.slow
def test_a_guarded_worker_says_so(bench: Bench) -> None:
    worker = bench.worker("-c", "2", TEST_TTL="600")
    entry = until(lambda: bench.advertised().get("w1@test"), "the worker's entry")
    assert (entry.pid, entry.pool, entry.concurrency) == (worker.process.pid, "prefork", 2)
    assert entry.version
    assert worker.stop() == 0
    until(lambda: not bench.advertised(), "its lease goes with it")  # by itself it would live on


@pytest.mark.slow
@pytest.mark.covers("C14")
def test_plain_tasks_never_touch_the_store(bench: Bench) -> None:
    """For a message without our header, a process makes no client, no file and no thread."""
    worker = bench.worker(TEST_STORE=f"http://127.0.0.1:{refusing_port()}", TEST_CLAIM_TIMEOUT="600")
    sent = bench.send_plain(1)
    until(lambda: bench.state(sent) == "SUCCESS", "a plain task runs without a store")
    assert bench.shared_files("child-*") == []
    until(lambda: "scheduled tasks wait, others run" in worker.log, "the worker says what it lacks")


@pytest.mark.slow
@pytest.mark.covers("C14")
@pytest.mark.of_nodes  # Python does not see the sockets of libpq
def test_plain_tasks_make_no_call_to_a_store_that_is_there(bench: Bench) -> None:
    """Python itself counts the connections of the process. The guarded task shows that it would see one."""
    bench.worker()
    store = urlsplit(bench.store.url).port
    for number in range(20):
        bench.send_plain(number)
    assert bench.dialled() == {urlsplit(bench.broker).port}
    occurrence = bench.plan("digest", "run_once")
    bench.send(occurrence, "run_once")
    bench.verdict(occurrence)
    assert store in bench.dialled()
