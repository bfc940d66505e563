"""What the leading beat knows of the workers: which ones guard, can have run a message, or still have it."""

import signal
import time
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
import redis
from celery import Celery
from celery.worker import state as worker_state
from kombu import Exchange, Queue
from kombu.asynchronous.timer import Timer
from kombu.exceptions import ContentDisallowed, OperationalError
from msgspec import structs

from jobguard.celery import ask_workers
from jobguard.celery.ask_broker import queue_lengths, urgency
from jobguard.celery.ask_workers import TaskRoute, WorkerNode, ask, can_be_asked, route_of
from jobguard.celery.beat.recover import lost_messages, message_search
from jobguard.celery.beat.recover.lost_messages import LostMessages
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.request import guarded_request
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.worker import Deliveries
from jobguard.runs.transaction_parts import Fence
from jobguard.runs.whereabouts import Workers
from tests.celery.beat.questions import DUE, WORK, answered, planned, run
from tests.harness.ports import refusing_port
from tests.harness.redis_broker import clients_of_other_processes
from tests.harness.workers import WORLDS, Bench, until

pytestmark = pytest.mark.covers("C11")

TAKEN = frozenset({"celery"})


@pytest.fixture
def app(bench: Bench) -> Celery:
    return Celery("beats", broker=bench.broker, set_as_current=False)


@pytest.fixture(autouse=True)
def each_question_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_messages, "_GAP_S", 0.0)


@pytest.fixture
def workers_answer_in_time(bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each question wait for all workers that are not frozen. On a busy host, a second is too short."""
    broadcast = app.control.broadcast

    def wait_for_all(command: str, **how: Any) -> Any:
        states = (Path(f"/proc/{each.process.pid}/stat").read_text() for each in bench.workers)
        limit = how["limit"] or sum(") T " not in each for each in states)
        return broadcast(command, **how | {"limit": limit, "timeout": 5.0})

    monkeypatch.setattr(app.control, "broadcast", wait_for_all)


# --- who guards ---


def test_a_project_that_answers_in_pickle_can_be_kept_apart_by_a_setting(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Celery drops all answers because of one that it refuses to read."""

    def refuse(*_: Any, **__: Any) -> None:
        raise ContentDisallowed("Refusing to deserialize untrusted content of type pickle")

    monkeypatch.setattr(app.control, "broadcast", refuse)
    fleet = LostMessages(app, bench.client, bench.keys)
    for _ in range(2):
        assert answered(fleet) is Workers.UNKNOWN
    assert caplog.text.count("set control_exchange") == 1


@pytest.mark.slow
def test_a_guarded_worker_whose_lease_expired_still_counts_as_guarded(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an outage of the store all leases have expired, and no message would ever be sent again."""
    monkeypatch.setattr(
        "jobguard.celery.ask_workers.WORKER_ANSWER_S", 5.0
    )  # a silent worker might be an old one
    fleet = LostMessages(app, bench.client, Keys("elsewhere"))
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    state = until(lambda: found if (found := answered(fleet)) is not Workers.NONE else None, "it answers")
    assert state is Workers.GUARDED


@pytest.mark.slow
def test_a_worker_says_with_its_queues_that_it_guards(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have no lease, and die before the next question. Then no lost message was sent again."""
    monkeypatch.setattr(ask_workers, "ask", lambda *_, **__: {})
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    which_queues = ask_workers.Question(app, "active_queues")
    routes = [TaskRoute(WORK, "celery")]
    found = until(lambda: ask_workers.find_workers(which_queues, [], routes), "it answers")
    assert found == [WorkerNode("w1@test", TAKEN, guards=True)]


def test_a_guarded_worker_that_dies_without_its_lease_counts_as_guarded(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It named its queues, and died before it named its tasks. An unguarded worker would stop all resends."""
    silent = WorkerNode("w1@test", TAKEN)

    def find_workers(app: Celery, listed: Any, routes: Any) -> list[WorkerNode]:
        return [replace(silent, guards=silent.name in listed)]

    monkeypatch.setattr(message_search, "find_workers", find_workers)
    fleet, listed = LostMessages(app, bench.client, bench.keys), bench.keys.key("workers", "w1@test")
    assert answered(fleet) is Workers.UNKNOWN, "one that was never listed may be an old one"
    fleet = LostMessages(app, bench.client, bench.keys)
    bench.client.put(listed, b"{}")
    assert answered(fleet) is Workers.GUARDED
    bench.client.delete(listed)
    assert answered(fleet) is Workers.NONE


@pytest.mark.slow
def test_a_worker_that_has_yet_to_name_its_tasks_is_asked_again(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its host stood still between two questions. No store lists the worker, because it had just started."""
    monkeypatch.setattr("jobguard.celery.ask_workers.WORKER_ANSWER_S", 5.0)
    fleet = LostMessages(app, bench.client, Keys("elsewhere"))
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    until(lambda: "w1@test" in (app.control.inspect().ping() or {}), "it answers")
    with monkeypatch.context() as patch:
        patch.setattr(message_search, "find_workers", lambda *_: [WorkerNode("w1@test", TAKEN)])
        assert answered(fleet) is Workers.UNKNOWN
    until(lambda: answered(fleet) is Workers.GUARDED, "it has been up for longer than the question")
    assert "w1@test" not in caplog.text


def test_a_worker_that_never_names_its_tasks_counts_as_unguarded(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It may be an old one that stopped with a message. A new process under its name cannot know."""
    silent = WorkerNode("w1@test", TAKEN)
    upgraded = replace(silent, tasks=frozenset({WORK}), guards=True)
    nodes = [silent]
    monkeypatch.setattr(message_search, "find_workers", lambda *_: nodes)
    gone, replaced = (LostMessages(app, bench.client, bench.keys) for _ in range(2))
    assert answered(gone) is answered(replaced) is Workers.UNKNOWN
    nodes = []
    assert answered(gone) is Workers.UNKNOWN
    gone._search._unguarded._unclear["w1@test"] = time.monotonic() - 30, silent
    assert answered(gone) is Workers.MIXED

    def ask(_app: Celery, command: str, *_: Any, **__: Any) -> dict[str, Any]:
        return {"w1@test": {"uptime": 0}} if command == "stats" else {}

    replaced._search._unguarded._unclear["w1@test"] = time.monotonic() - 5, silent
    nodes = [upgraded]
    monkeypatch.setattr(message_search, "ask", ask)
    assert answered(replaced) is Workers.MIXED
    assert replaced.who_may_have_run(run(), planned()) == ("w1@test",)
    assert caplog.text.count("stopped before it said whether it guards its tasks") == 2


@pytest.mark.slow
def test_an_unguarded_worker_counts_for_a_while_after_it_has_stopped(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet, old = LostMessages(app, bench.client, bench.keys), bench.worker(app="tests.celery.beat_app")
    until(lambda: answered(fleet) is Workers.MIXED, "it answers")
    old.stop()
    assert answered(fleet) is Workers.MIXED
    assert fleet.who_may_have_run(run(), planned()) == ("w1@test",)
    monkeypatch.setattr(message_search, "_GONE_S", 0.0)
    assert answered(fleet) is Workers.NONE
    assert fleet.who_may_have_run(run(), planned()) == ()


def test_an_unguarded_worker_is_remembered_while_the_broker_is_away(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker comes back, and the beat asks before the worker has connected again."""
    old = WorkerNode("w1@test", TAKEN, tasks=frozenset({WORK}))
    nodes: list[WorkerNode] | None = [old]

    def find_workers(*_: Any) -> list[WorkerNode]:
        if nodes is None:
            raise ConnectionResetError("the broker is away")
        return nodes

    monkeypatch.setattr(message_search, "find_workers", find_workers)
    fleet = LostMessages(app, bench.client, bench.keys)
    assert answered(fleet) is Workers.MIXED
    nodes = None
    assert answered(fleet) is Workers.UNKNOWN
    fleet._search._unguarded._met["w1@test"] = time.monotonic() - 40, old
    nodes = []
    assert answered(fleet) is Workers.MIXED, "it may have a message, and has yet to answer"


def test_the_next_leading_beat_remembers_an_unguarded_worker_that_has_stopped(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader published a run and died. The last old worker ran it and stopped. It must not run again."""
    nodes = [WorkerNode("w1@test", TAKEN, tasks=frozenset({WORK}))]
    monkeypatch.setattr(message_search, "find_workers", lambda *_: nodes)
    leaders = [LostMessages(app, bench.client, bench.keys) for _ in range(3)]
    for number, fleet in enumerate(leaders):
        key = f"leader-{number}".encode()
        fleet.begin_term(Fence(key, bench.client.put(key, b"").revision))
    assert answered(leaders[0]) is Workers.MIXED
    nodes = []
    assert answered(leaders[1]) is Workers.MIXED
    assert leaders[1].who_may_have_run(run(), planned()) == ("w1@test",)
    with monkeypatch.context() as patch:
        patch.setattr(message_search, "_GONE_S", 0.0)
        assert answered(leaders[1]) is Workers.NONE
    assert answered(leaders[2]) is Workers.NONE, "it has been gone for half a minute"


def test_a_beat_that_leads_again_remembers_an_unguarded_worker_that_has_stopped(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store was away for 40 seconds. The worker ran what was sent meanwhile, and stopped."""
    old = WorkerNode("w1@test", TAKEN, tasks=frozenset({WORK}))
    nodes = [old]
    monkeypatch.setattr(message_search, "find_workers", lambda *_: nodes)
    fleet = LostMessages(app, bench.client, bench.keys)
    fleet.begin_term(Fence(b"first", bench.client.put(b"first", b"").revision))
    assert answered(fleet) is Workers.MIXED
    nodes, fleet._search._unguarded._in_touch_since = [], time.monotonic() - 100
    fleet._search._unguarded._met["w1@test"] = time.monotonic() - 40, old
    fleet.begin_term(Fence(b"second", bench.client.put(b"second", b"").revision))
    assert answered(fleet) is Workers.MIXED


# --- who can have run it ---


@pytest.mark.slow
@pytest.mark.usefixtures("workers_answer_in_time")
def test_a_worker_of_another_project_keeps_no_message_from_being_sent_again(
    bench: Bench, app: Celery, caplog: pytest.LogCaptureFixture
) -> None:
    """Every worker on the broker answers. This one knows `beats.work`, and takes messages from one queue."""
    fleet = LostMessages(app, bench.client, bench.keys)
    bench.worker("-Q", "theirs", app="tests.celery.beat_app")
    until(lambda: answered(fleet, planned(queue="theirs")) is Workers.MIXED, "it answers")
    assert "w1@test answers but does not guard" in caplog.text
    fleet = LostMessages(app, bench.client, bench.keys)
    caplog.clear()
    assert answered(fleet, planned()) is Workers.NONE
    assert caplog.text == ""
    assert answered(fleet, planned("ours.work", queue="theirs")) is Workers.NONE
    assert "w1@test takes messages from queue theirs and does not know task ours.work" in caplog.text


@pytest.mark.parametrize(("all_guarded", "expected"), [(False, Workers.UNSERVED), (True, Workers.GUARDED)])
def test_a_guarded_worker_says_nothing_about_a_queue_that_it_does_not_consume(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch, all_guarded: bool, expected: Workers
) -> None:
    """The queue `billing` has a worker without jobguard, which is busy with the run and does not reply."""
    nodes = [WorkerNode("w1@test", TAKEN, guards=True)]
    monkeypatch.setattr(message_search, "find_workers", lambda *_: nodes)
    fleet = LostMessages(app, bench.client, bench.keys, all_guarded=all_guarded)
    bench.client.put(bench.keys.worker("w1@test"), b"{}")
    billing = planned(queue="billing")
    assert answered(fleet, billing) is expected
    nodes = [WorkerNode("w1@test", frozenset({"billing"}), guards=True)]
    assert answered(fleet, billing) is Workers.GUARDED


def test_a_worker_can_run_a_task_that_it_receives_and_knows() -> None:
    ours, elsewhere = TaskRoute(WORK, "celery"), TaskRoute(WORK, "mail")
    node = WorkerNode("w1", TAKEN, frozenset({WORK}))
    assert (node.may_run(ours), node.throws_away(ours)) == (True, False)
    assert (node.may_run(elsewhere), node.throws_away(elsewhere)) == (False, False)
    assert (node.may_run(TaskRoute(WORK, None)), node.throws_away(TaskRoute("other", None))) == (True, False)
    stranger = WorkerNode("w2", TAKEN, frozenset({"other"}))
    assert (stranger.may_run(ours), stranger.throws_away(ours)) == (False, True)
    silent = WorkerNode("w3", TAKEN)
    assert (silent.may_run(ours), silent.throws_away(ours)) == (True, False)


def test_a_jobs_queue_is_found_as_celery_finds_it() -> None:
    with Celery("routed", broker="memory://", set_as_current=False) as app:
        app.conf.task_routes = {"routed": {"queue": "slow"}}
        app.conf.task_queues = [Queue("celery"), Queue("all", Exchange("all", type="fanout"))]

        @app.task(name="own", queue="tasks-own")
        def own() -> None: ...

        assert route_of(app, "any", {}).queue == "celery"
        assert route_of(app, "any", {"queue": "mail"}).queue == "mail"
        assert route_of(app, "routed", {}).queue == "slow"
        assert route_of(app, "own", {}).queue == "tasks-own"
        assert route_of(app, "any", {"queue": "all"}).queue is None
        assert route_of(app, "any", {"exchange": "topics", "routing_key": "a.b"}).queue is None


# --- who has it ---


@pytest.mark.slow
@pytest.mark.usefixtures("workers_answer_in_time")
def test_a_worker_says_which_runs_it_has_received(bench: Bench, app: Celery) -> None:
    """That includes runs that wait for their time. A silent worker may have any message."""
    fleet = LostMessages(app, bench.client, bench.keys)
    worker = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    bench.send(Occurrence("work", DUE), WORK, countdown=600)
    until(lambda: answered(fleet) is Workers.RECEIVED, "it has it")
    assert answered(fleet, minute=1) is Workers.GUARDED
    assert fleet.state_for(run(), planned()) is Workers.RECEIVED
    assert fleet.state_for(run(2), planned()) is Workers.UNASKED
    second = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    until(lambda: "w2@test" in fleet._search._nodes or not answered(fleet, minute=1), "they both answer")
    worker.process.send_signal(signal.SIGSTOP)
    assert answered(fleet, minute=1) is Workers.PERHAPS
    assert answered(fleet, planned(queue="mail"), minute=2) is Workers.UNSERVED
    second.stop()


@pytest.mark.slow
@pytest.mark.usefixtures("workers_answer_in_time")
def test_a_prefetched_message_is_lost_when_redis_restarts_empty(bench: Bench, app: Celery) -> None:
    fleet = LostMessages(app, bench.client, bench.keys)
    worker = bench.worker("--concurrency=1", app="tests.celery.beat_app", TEST_GUARD="1")
    app.send_task("beats.wait", [str(bench.gate("busy"))])
    bench.wait_until_busy(worker)
    bench.send(Occurrence("work", DUE), WORK)
    until(lambda: answered(fleet) is Workers.RECEIVED, "it has it")
    with redis.Redis.from_url(bench.broker) as broker:
        broker.flushdb()
        # Later tests use this process's pooled connections, so only the worker's are closed.
        for client in clients_of_other_processes(broker):
            broker.client_kill_filter(_id=client["id"])
    until(lambda: answered(fleet) is Workers.GUARDED, "it is known to be lost")
    bench.gate("busy").touch()


def prefetched_delivery() -> Any:
    class Prefetched:
        content_type = "application/json"
        id, acknowledged, request_dict, time_start = "1", False, {HEADER: {}}, None

    request = guarded_request(Prefetched, Any)()
    worker_state.task_reserved(request)
    return request


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_prefetched_run_is_dropped_with_the_connection_unless_a_thread_will_start_it(pool: str) -> None:
    request = prefetched_delivery()
    request._future = Future() if pool == "threads" else None
    before = remote_control.held_requests()
    worker_state.reserved_requests.clear()  # Celery before 5.7 does only this, and keeps it in `requests`
    after = remote_control.held_requests()
    worker_state.task_ready(request)
    assert (before, after) == ([request], [request] if pool == "threads" else [])


def delivery_with_timer() -> Any:
    retry = prefetched_delivery()
    retry._eta_timer_entry = Timer().call_after(600, print, (retry,))
    return retry


def test_a_worker_does_not_have_a_retry_that_it_dropped_with_its_connection(app: Celery) -> None:
    """It and its timer refer to each other, so they may stay in memory for hours."""
    retry = delivery_with_timer()
    state = SimpleNamespace(app=app, consumer=SimpleNamespace(disable_rate_limits=True))
    assert remote_control.received(state, ["1"], [])["received"] == ["1"]
    worker_state.task_ready(retry)  # Celery forgets it, as it does with the connection
    assert remote_control.received(state, ["1"], [])["received"] == []


def test_a_worker_has_a_retry_that_came_before_the_delivery_with_the_same_id_had_ended() -> None:
    earlier, retry = delivery_with_timer(), delivery_with_timer()
    worker_state.task_ready(earlier)
    held = remote_control.held_requests()
    worker_state.task_ready(retry)
    assert held == [retry]


def test_a_worker_does_not_have_a_message_whose_process_hangs(
    app: Celery, caplog: pytest.LogCaptureFixture
) -> None:
    """A process that hung before the claim kept the beat from sending the run again, for ever."""
    guarded = set[str]()
    runs = SimpleNamespace(is_guarded=lambda _, task: task in guarded)

    class Taken:
        content_type = "application/json"
        id, acknowledged, request_dict, worker_pid = "1", False, {HEADER: {}}, 7
        task = SimpleNamespace(name=WORK)
        time_start = time.time() - 30

    taken = guarded_request(Taken, SimpleNamespace(unclaimed_runs=runs))()  # type: ignore[arg-type]
    state = SimpleNamespace(app=app, consumer=SimpleNamespace(disable_rate_limits=True))

    def has_it() -> bool:
        return bool(remote_control.received(state, ["1"], [])["received"])

    assert has_it()
    taken.time_start -= 31
    assert has_it(), "its body may run past the guard"
    guarded.add(WORK)
    assert not has_it()
    assert not has_it()
    assert caplog.text.count("process 7 took it 61 s ago") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("workers_answer_in_time")
def test_a_message_that_a_guarded_worker_has_is_not_with_an_unguarded_one(bench: Bench, app: Celery) -> None:
    """During a roll-out, a retry that waited in a new worker ended as unclaimed, and was then dropped."""
    fleet = LostMessages(app, bench.client, bench.keys)
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    bench.send(Occurrence("work", DUE), WORK, countdown=600)
    until(lambda: answered(fleet) is Workers.RECEIVED, "it has it")
    bench.worker(app="tests.celery.beat_app")
    until(lambda: answered(fleet, minute=1) is Workers.MIXED, "the old worker answers")
    assert answered(fleet) is Workers.RECEIVED
    noted = structs.replace(run(2), unguarded="w2@test")
    assert fleet.state_for(noted, planned()) is Workers.UNASKED, "so the beat asks before it ends the run"


@pytest.mark.slow
@WORLDS
@pytest.mark.usefixtures("workers_answer_in_time")
def test_a_message_waits_until_its_queue_has_moved_past_it(bench: Bench, app: Celery) -> None:
    """The queue is never empty. The first run's message is in it, and the second run's was lost."""
    fleet = LostMessages(app, bench.client, bench.keys)

    def send(gate: str, count: int) -> None:
        for _ in range(count):
            app.send_task("beats.wait", [str(bench.gate(gate))])

    send("first", 3)
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    until(lambda: answered(fleet, minute=1) is Workers.QUEUED, "the worker answers")
    assert answered(fleet, minute=1) is Workers.QUEUED
    assert answered(fleet, planned(queue="mail"), minute=2) is not Workers.QUEUED
    send("first", 6)
    send("second", 4)
    bench.send(Occurrence("work", DUE), WORK)
    assert answered(fleet) is answered(fleet) is Workers.QUEUED
    bench.gate("first").touch()
    until(lambda: answered(fleet, minute=1) is Workers.GUARDED, "later messages have passed it")
    assert answered(fleet) is Workers.QUEUED


def test_a_message_is_looked_for_in_the_queue_to_which_it_went(bench: Bench, app: Celery) -> None:
    fleet, record = (
        LostMessages(app, bench.client, bench.keys, all_guarded=True),
        structs.replace(run(), queue="slow"),
    )
    bench.send(record.occurrence, WORK, queue="slow")
    fleet.ask_about({"work": planned()}, [record])
    until(lambda: not fleet._probe.is_open(), "the search has ended")
    assert fleet.state_for(record, planned()) is Workers.QUEUED


@pytest.mark.slow
def test_a_retry_or_replacement_says_to_which_queue_it_went(bench: Bench) -> None:
    bench.worker()
    runs = {how: bench.plan(how, "move_to_queue", queue="celery") for how in ("retry", "replace")}
    for how, occurrence in runs.items():
        bench.send(occurrence, "move_to_queue", 1, how)
    until(lambda: all(bench.open(each).r for each in runs.values()), "both have moved on")
    assert [bench.open(each).queue for each in runs.values()] == ["slow"] * 2


def test_messages_that_overtake_ours_do_not_count(bench: Bench, app: Celery) -> None:
    """On Redis, 0 is the highest priority, and 3 to 5 share a list."""
    fleet, route = LostMessages(app, bench.client, bench.keys), route_of(app, WORK, {"priority": 5})
    taken = ("celery", 0, 1000), ("celery", 3, 1), ("celery", 9, 10), ("mail", 5, 100)
    assert fleet._search._taken(route, {"w1": Deliveries(taken=taken)}) == {"w1": 11}
    with Celery("ranked", broker="amqp://", set_as_current=False) as rabbit:
        rabbit.conf.task_queues = [Queue("plain"), Queue("ranked", max_priority=5)]
        assert [urgency(rabbit, "plain")(each) for each in (0, 9)] == [0, 0]
        assert [urgency(rabbit, "ranked")(each) for each in (0, 5, 9)] == [0, 5, 5]


def test_a_queue_on_redis_is_measured_at_all_priorities_and_under_its_prefix(app: Celery) -> None:
    app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
    for priority in (0, 5, 9):
        app.send_task(WORK, priority=priority)
    assert queue_lengths(app, ["celery", "mail", None]) == {"celery": 3, "mail": 0, None: None}


@pytest.mark.slow
@WORLDS
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_another_worker_gets_the_runs_that_a_stopping_worker_has_prefetched(
    bench: Bench, app: Celery, pool: str
) -> None:
    environment = {"app": "tests.celery.beat_app", "TEST_GUARD": "1"}
    old = bench.worker("-P", pool, "--prefetch-multiplier", "4", **environment)
    app.send_task("beats.wait", [str(bench.gate("never"))])
    run = bench.plan("work", WORK)
    sent = bench.send(run, WORK)
    until(lambda: f"[{sent}] received" in old.log, "it waits behind the long task")
    bench.worker(**environment)
    old.process.terminate()
    assert bench.verdict(run).worker == "w2@test"
    until(lambda: bench.advertised()["w1@test"].shutting_down, "it says that it is shutting down")
    entry = bench.advertised()["w1@test"]
    assert (entry.queues, entry.last_queues) == ((), ("celery",))
    assert old.process.poll() is None
    fleet = LostMessages(app, bench.client, bench.keys)
    until(lambda: answered(fleet, minute=1) is Workers.GUARDED, "its silence holds up no other run")
    assert fleet.a_worker_stops


@pytest.mark.slow
def test_a_stopping_worker_that_still_answers_counts_as_holding_nothing(bench: Bench, app: Celery) -> None:
    """With gevent, the worker waits for a free greenlet, and notices the signal only then."""
    fleet = LostMessages(app, bench.client, bench.keys)
    worker = bench.worker(
        "-P", "gevent", "--prefetch-multiplier", "4", app="tests.celery.beat_app", TEST_GUARD="1"
    )
    app.send_task("beats.wait", [str(bench.gate("never"))])
    bench.send(Occurrence("work", DUE), WORK)
    until(lambda: answered(fleet) is Workers.RECEIVED, "it waits behind the long task")
    worker.process.terminate()
    until(lambda: answered(fleet) is Workers.GUARDED, "another worker may have a copy")


# --- without remote control ---


def test_without_remote_control_nothing_is_sent_to_the_workers(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Celery("beats", broker="sqla+sqlite://", set_as_current=False) as on_a_database:
        assert not can_be_asked(on_a_database)
    app.conf.worker_enable_remote_control = False
    monkeypatch.setattr(app.control, "broadcast", pytest.fail)
    monkeypatch.setattr(message_search, "HELD_S", 0.0)
    assert ask(app, "ping") == {}
    assert answered(LostMessages(app, bench.client, bench.keys)) is Workers.VANISHED
    assert answered(LostMessages(app, bench.client, bench.keys, all_guarded=True)) is Workers.GUARDED


def test_a_lasting_refusal_means_that_there_is_no_remote_control(
    bench: Bench, app: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with redis.Redis.from_url(bench.broker) as server:
        server.execute_command("ACL SETUSER no-channels on >secret ~* +@all resetchannels")
    app.conf.broker_url = bench.broker.replace("//", "//no-channels:secret@")
    fleet = LostMessages(app, bench.client, bench.keys)
    assert answered(fleet) is answered(fleet) is Workers.UNKNOWN
    for module in (lost_messages, message_search):
        monkeypatch.setattr(module, "UNANSWERED_MAX_S", 0.0)
    monkeypatch.setattr(message_search, "HELD_S", 0.0)
    assert answered(fleet) is Workers.VANISHED
    assert [each.levelname for each in caplog.records if each.name == "jobguard.beat"] == ["WARNING"]


@pytest.mark.parametrize(
    ("broker", "error", "is_refusal"),
    [
        ("redis://", redis.ConnectionError("Connection closed by server."), False),
        ("redis://", redis.exceptions.NoPermissionError("no permissions to access a channel"), True),
        ("amqp://", amqp.ConnectionForced("broker forced connection closure"), False),
        ("amqp://", amqp.InternalError("transient_nonexcl_queues is deprecated"), True),
        ("amqp://", amqp.exceptions.MessageNacked(), False),
    ],
    ids=["Redis restarts", "Redis refuses", "RabbitMQ restarts", "RabbitMQ refuses", "a node is down"],
)
def test_a_lost_connection_is_no_refusal_even_if_the_broker_is_back_at_once(
    monkeypatch: pytest.MonkeyPatch, broker: str, error: Exception, is_refusal: bool
) -> None:
    monkeypatch.setattr(ask_workers, "connection_error", lambda _: None)
    wrapped = OperationalError(str(error))
    wrapped.__cause__ = error
    with Celery("beats", broker=broker, set_as_current=False) as app:
        for each in (error, wrapped):
            assert bool(ask_workers.why_no_remote_control(app, each)) is is_refusal


def test_a_verdict_does_not_wait_for_a_broker_that_stays_down(bench: Bench) -> None:
    with Celery("beats", broker=f"redis://127.0.0.1:{refusing_port()}", set_as_current=False) as app:
        app.conf.broker_transport_options = {"max_retries": 0}
        fleet = LostMessages(app, bench.client, bench.keys)
        assert answered(fleet) is Workers.UNKNOWN
        fleet._unanswered_since -= 30
        assert answered(fleet) is Workers.NONE
