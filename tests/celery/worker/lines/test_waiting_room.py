"""Real workers whose calls wait for a limit, judged by the tasks' own journal."""

import os
import signal
import time
from bisect import bisect_left
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import redis
from celery.exceptions import TaskRevokedError

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import LockLost
from jobguard.operate import release_holders
from jobguard.operate.audited import Actor
from jobguard.runs.keys import task_id
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Verdict
from tests.harness import redis_broker
from tests.harness.ports import free_ports
from tests.harness.proxy import Proxy
from tests.harness.stores import Node
from tests.harness.workers import PATIENCE_S, Bench, WorkerProcess, until

pytestmark = pytest.mark.slow


def start(bench: Bench, *options: str, **environment: str) -> WorkerProcess:
    return bench.worker("-c", "3", *options, app="tests.celery.call_limits_app", **environment)


def operator(bench: Bench) -> Client:
    return Client([bench.store.url], namespace=bench.namespace, timeout=30)


def wait_for_backlog(bench: Bench, calls: int) -> None:
    with operator(bench) as client:
        until(lambda: sum(it.calls for it in observe.waiting_calls(client)) == calls, f"{calls} calls wait")


def send(bench: Bench, numbers: range, gate: Path | None = None, task: str = "in_line") -> None:
    with bench.caller() as app:
        for number in numbers:
            app.send_task(task, (number, gate and str(gate)), ignore_result=True)


def started(bench: Bench) -> list[int]:
    return [line["number"] for line in bench.journal() if line["event"] == "started"]


def assert_each_ran_once_and_alone(bench: Bench, calls: int) -> None:
    until(lambda: len(bench.journal()) >= 2 * calls, "all calls have finished")
    until(lambda: not bench.client.prefix(bench.keys.prefix("locks")).kvs, "no ticket is left")
    wait_for_backlog(bench, 0)
    assert sorted(started(bench)) == list(range(calls))
    assert [line["event"] for line in bench.journal()] == ["started", "finished"] * calls


def test_a_shutdown_hands_the_waiting_calls_back_while_a_body_still_runs(bench: Bench) -> None:
    old, gate = start(bench), bench.gate("first")
    send(bench, range(30), gate)
    wait_for_backlog(bench, 29)
    old.process.terminate()
    with redis.Redis.from_url(bench.broker) as broker:
        until(lambda: broker.llen("celery") == 29, "the calls are back in their queue")
    start(bench)
    wait_for_backlog(bench, 29)
    gate.touch()
    assert old.process.wait(PATIENCE_S) == 0
    assert_each_ran_once_and_alone(bench, 30)
    assert started(bench) == list(range(30))


def test_a_cold_shutdown_hands_the_waiting_calls_back(bench: Bench) -> None:
    worker = start(bench)
    send(bench, range(30), bench.gate("first"))
    wait_for_backlog(bench, 29)
    worker.process.send_signal(signal.SIGQUIT)
    worker.process.wait(PATIENCE_S)
    with redis.Redis.from_url(bench.broker) as broker:
        assert broker.llen("celery") == 29


def test_a_cancelled_queue_gets_its_waiting_calls_back_and_other_queues_keep_theirs(bench: Bench) -> None:
    start(bench, "-Q", "celery,other")
    send(bench, range(1), gate := bench.gate("first"))
    until(lambda: started(bench), "the first call runs")
    send(bench, range(100, 120))
    with bench.caller() as app, redis.Redis.from_url(bench.broker) as broker:
        app.send_task("in_line", (1,), queue="other", ignore_result=True)
        wait_for_backlog(bench, 21)
        app.control.cancel_consumer("celery")
        until(lambda: broker.llen("celery") == 20, "the calls are back in their queue")
    gate.touch()
    assert_each_ran_once_and_alone(bench, 2)


def test_a_second_delivery_of_a_running_call_is_dropped(bench: Bench) -> None:
    start(bench)
    gate = bench.gate("first")
    with bench.caller() as app:
        call = app.send_task("in_line", (0, str(gate)), ignore_result=True)
        until(lambda: started(bench), "the original runs")
        send(bench, range(1, 4))
        app.send_task("in_line", (0, str(gate)), task_id=call.id, ignore_result=True)
    until(lambda: "second delivery" in bench.workers[0].log, "the duplicate is dropped")
    gate.touch()
    assert_each_ran_once_and_alone(bench, 4)


def test_calls_that_have_waited_keep_to_celerys_rate_limit(bench: Bench) -> None:
    worker = start(bench)
    send(bench, range(5), gate := bench.gate("first"), task="throttled")
    until(lambda: started(bench) and worker.log.count("] received") >= 5, "the worker has all calls")
    # By then, Celery's rate has admitted each of them.
    time.sleep(2.5)
    gate.touch()
    assert_each_ran_once_and_alone(bench, 5)
    times = [line["at"] for line in bench.journal() if line["event"] == "started"]
    assert times[4] - times[1] >= 1


def test_a_pool_grows_for_the_calls_that_leave_their_lines(bench: Bench) -> None:
    gate = bench.gate("first")
    bench.store.pause()
    try:
        worker = start(bench, "--autoscale=3,1", AUTOSCALE_KEEPALIVE="3600")
        send(bench, range(3), gate, task="by_number")
        until(lambda: worker.log.count("] received") == 3, "the worker has all calls")
    finally:
        bench.store.resume()
    until(lambda: len(started(bench)) == 3, "each call has a process")
    gate.touch()


def test_a_worker_that_cannot_fill_the_slots_shares_its_backlog(bench: Bench) -> None:
    other, first, later = start(bench), bench.gate("first"), bench.gate("later")
    send(bench, range(2), first, task="two_in_line")
    until(lambda: len(started(bench)) == 2, "the slots are taken")
    with bench.caller() as app:
        app.control.cancel_consumer("celery")
        until(lambda: "Canceling queue" in other.log, "the larger worker takes no calls")
        start(bench, "-c", "1")
        send(bench, range(2, 40), later, task="two_in_line")
        wait_for_backlog(bench, 38)
        app.control.add_consumer("celery")
    first.touch()
    until(lambda: len(started(bench)) == 4, "both slots are in use again")
    later.touch()
    until(lambda: len(bench.journal()) == 2 * 40, "all calls have finished")
    assert sorted(started(bench)) == list(range(40))


def test_calls_that_wait_only_for_the_pool_stay_in_the_broker_for_other_workers(bench: Bench) -> None:
    gate = bench.gate("first")
    send(bench, range(100), gate, task="by_number")
    for workers in (1, 2):
        start(bench)
        until(lambda: len(started(bench)) == 3 * workers, "each process has a call")  # noqa: B023
    with redis.Redis.from_url(bench.broker) as broker:
        assert broker.llen("celery") >= 50
    gate.touch()
    until(lambda: len(started(bench)) == 100, "all calls have started")


def test_calls_wait_beyond_the_visibility_timeout_and_through_a_pause(bench: Bench) -> None:
    paused, gate = start(bench, TEST_VISIBILITY="4", TEST_TTL="60"), bench.gate("first")
    send(bench, range(10), gate)
    wait_for_backlog(bench, 9)
    with redis.Redis.from_url(bench.broker) as broker:

        def oldest() -> float:
            return float(broker.zrange("unacked_index", 0, 0, withscores=True)[0][1])

        delivered = oldest()
        until(lambda: oldest() > delivered + 4, "the worker has renewed its messages")
        paused.process.send_signal(signal.SIGSTOP)
        until(lambda: oldest() < time.time() - 4, "their visibility timeout is over")
    # A worker requeues such messages when it starts.
    start(bench, TEST_VISIBILITY="4")
    wait_for_backlog(bench, 18)
    paused.process.send_signal(signal.SIGCONT)
    gate.touch()
    assert_each_ran_once_and_alone(bench, 10)


def test_waiting_calls_outlast_a_store_outage(bench: Bench) -> None:
    worker = start(bench, TEST_TTL="3", TEST_TIMEOUT="1")
    bench.store.pause()
    try:
        send(bench, range(20))
        until(lambda: "wait for the store" in worker.log, "the worker has noticed")
    finally:
        bench.store.resume()
    assert_each_ran_once_and_alone(bench, 20)


def test_a_worker_that_alone_lacks_the_store_leaves_its_calls_and_runs_to_another(bench: Bench) -> None:
    with closing(Proxy(bench.store.url)) as proxy:
        cut_off = start(bench, TEST_STORE=proxy.url, TEST_TTL="3", TEST_CLAIM_TIMEOUT="1")
        proxy.freeze()
        send(bench, range(3))
        bench.send(run := bench.plan("nightly", "in_line"), "in_line", 1, 3)
        until(lambda: cut_off.log.count("] received") >= 4, "the worker has all messages")
        start(bench)
        assert bench.verdict(run).verdict is Verdict.RAN
        until(lambda: len(bench.journal()) >= 2 * 4, "all calls have finished")
    assert sorted(started(bench)) == [0, 1, 2, 3]


def test_a_run_that_waits_for_a_busy_pool_leaves_its_slot_to_other_workers(bench: Bench) -> None:
    start(bench, "-c", "1")
    send(bench, range(7, 8), gate := bench.gate("export"), task="by_number")
    until(lambda: started(bench), "the only process is busy")
    bench.send(run := bench.plan("nightly", "in_line"), "in_line", 1, 0)
    until(lambda: bench.workers[0].log.count("] received") == 2, "the busy worker has the run")
    start(bench, "-Q", "other")
    with bench.caller() as app:
        assert app.send_task("in_line", (1,), queue="other").get(PATIENCE_S) == 1
    gate.touch()
    assert bench.verdict(run).verdict is Verdict.RAN
    assert started(bench) == [7, 1, 0]


def test_a_run_on_a_worker_without_lines_gets_a_place_in_the_queue(bench: Bench) -> None:
    start(bench, "-Q", "bulk")
    with bench.caller() as app:
        app.send_task("in_line", (7, str(gate := bench.gate("import"))), queue="bulk", ignore_result=True)
    until(lambda: started(bench), "a call from a line has the slot")
    start(bench, "-P", "threads")
    bench.send(run := bench.plan("nightly", "in_line"), "in_line", 1, 0)
    until(lambda: len(bench.client.prefix(bench.keys.prefix("locks")).kvs) == 2, "the run is in the queue")
    gate.touch()
    assert bench.verdict(run).verdict is Verdict.RAN
    assert started(bench) == [7, 0]


def test_waiting_calls_return_at_once_after_a_restart_of_the_broker(
    tmp_path: Path, store: Node, redis_url: str
) -> None:
    (port,) = free_ports(1)
    server = redis_broker.Server(tmp_path / "redis", port, {"appendonly": "yes", "appendfsync": "always"})
    server.start()
    bench = Bench(tmp_path, store, f"redis://127.0.0.1:{port}/0", f"restart {port}", backend=redis_url)
    try:
        start(bench)
        start(bench)
        send(bench, range(30), gate := bench.gate("first"))
        wait_for_backlog(bench, 29)
        server.kill()
        until(
            lambda: len(bench.client.prefix(bench.keys.prefix("locks")).kvs) == 1, "the tickets are given up"
        )
        server.start()
        gate.touch()
        assert_each_ran_once_and_alone(bench, 30)
    finally:
        bench.close()
        bench.client.close()
        server.kill()


def test_a_waiting_call_ends_when_it_expires_or_is_revoked(bench: Bench) -> None:
    start(bench)
    send(bench, range(2), gate := bench.gate("first"))
    with bench.caller() as app:
        revoked, expired = app.send_task("in_line", (8,)), app.send_task("in_line", (9,), expires=4)
        until(lambda: revoked.id in bench.workers[0].log, "the worker has the call")
        revoked.revoke()
        for call in (revoked, expired):
            with pytest.raises(TaskRevokedError):
                call.get(PATIENCE_S)
    wait_for_backlog(bench, 1)
    gate.touch()
    assert_each_ran_once_and_alone(bench, 2)


def test_a_released_or_killed_call_fails_alone_although_its_slot_would_pass_on(bench: Bench) -> None:
    start(bench)
    gates = [bench.gate(name) for name in ("first", "released", "killed")]
    with bench.caller() as app, operator(bench) as client:
        calls = [app.send_task("in_line", (number, str(gate))) for number, gate in enumerate(gates)]
        last = app.send_task("in_line", (3,))
        wait_for_backlog(bench, 3)
        gates[0].touch()
        until(lambda: 1 in started(bench), "the second call runs")
        (lock,) = observe.locks(client).items
        release_holders.release(
            client, lock.id, revision=lock.revision, actor=Actor(by="ann", via="test", reason="it hangs")
        )
        gates[1].touch()
        with pytest.raises(LockLost):
            calls[1].get(PATIENCE_S)
        until(lambda: 2 in started(bench), "the third call runs")
        os.kill(next(line["pid"] for line in bench.journal() if line["number"] == 2), signal.SIGKILL)
        assert last.get(PATIENCE_S) == 3
    assert started(bench) == [0, 1, 2, 3]


def test_a_scheduled_run_gets_the_next_slot_or_a_verdict_that_names_the_limit(bench: Bench) -> None:
    start(bench)
    send(bench, range(10), gate := bench.gate("first"))
    wait_for_backlog(bench, 9)
    deadline = datetime.now(UTC) + timedelta(seconds=4)
    late = bench.plan("late", "in_line", deadline=deadline)
    headers = {HEADER: header(bench.namespace, late, 1, "skip") | {"deadline": deadline.timestamp()}}
    with bench.caller() as app:
        app.send_task(
            "in_line", (99,), task_id=task_id(bench.namespace, late, 1), headers=headers, ignore_result=True
        )
    done = bench.verdict(late)
    assert done.verdict is Verdict.LATE
    assert "limit had no room before its start_deadline: in_line() is held by" in done.reason
    run = bench.plan("patient", "in_line")
    bench.send(run, "in_line", 1, 10)
    wait_for_backlog(bench, 10)
    gate.touch()
    assert bench.verdict(run).verdict is Verdict.RAN
    assert_each_ran_once_and_alone(bench, 11)
    assert started(bench)[:3] == [0, 10, 1]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_two_tasks_share_a_rate_across_workers_and_a_restart(bench: Bench, pool: str) -> None:
    first = start(bench)
    start(bench, "-P", pool)
    send(bench, range(12), task="rated")
    send(bench, range(12, 24), task="rated_too")
    until(lambda: len(started(bench)) >= 4, "the first window is full")
    first.stop()
    start(bench)
    until(lambda: len(started(bench)) >= 24, "all calls have started")
    assert sorted(started(bench)) == list(range(24))
    times = sorted(line["at"] for line in bench.journal() if line["event"] == "started")
    assert max(bisect_left(times, at + 1.5) - number for number, at in enumerate(times)) <= 4
