"""When a message that a worker has used up is sent again, and what its next delivery may give.

These tests need neither processes nor a store. They hand in what a process finds there.
"""

import signal
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any

import gevent
import pytest
from celery import Celery
from celery.app.task import Context, Task
from celery.backends import cache
from celery.backends.rpc import RPCBackend
from celery.canvas import Signature
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError
from celery.signals import before_task_publish
from celery.utils.dispatch import Signal
from kombu import Connection, Producer
from kombu.common import Broadcast
from msgspec.structs import replace

from jobguard.celery.compat import keep_receivers_in_one_list
from jobguard.celery.task import body_end, claiming, rejected
from jobguard.celery.task.claiming import Claim
from jobguard.celery.task.guard import ClaimedRun, TaskGuard, after_delivery
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery, Dropped, notes_of
from jobguard.celery.task.messages.message_fate import Death, MessageAction, NotRun
from jobguard.celery.task.pool.shared_files import ENVIRONMENT, WorkerLease
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.request import guarded_request
from jobguard.celery.worker.wrap_tasks import wrap_tasks
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.etcd.store_kinds import NODES
from jobguard.jobs.policy import policy_of
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Attempt, Done, Open, Verdict
from jobguard.runs.transaction_parts import Seen
from jobguard.settings import Settings
from tests.celery.stage import START

PLANNED = header("default", Occurrence("work", START), 1)
OWN = {**PLANNED, "own_call": True}
HANDED_ON_ENOUGH = {"handed_on": 45, "handed_on_r": 1}
CLAIMED = Attempt(n=1, r=1, host="here", pid=1, nonce="b", since=START, task_id="1")


def turn(page: int) -> int:
    return page


@pytest.fixture
def task() -> Iterator[Any]:
    with Celery("again", broker="memory://", set_as_current=False) as app:
        task = app.task(shared=False, name="again.turn")(turn)
        wrap_tasks(app, TaskGuard(app))
        yield task


def test_a_held_retry_does_not_expire_because_it_waits(task: Any) -> None:
    delivery, expiries = Delivery.read(task, delivered(PLANNED, expires=START.isoformat()), PLANNED), []

    def note(headers: dict[str, Any], **_: object) -> None:
        expiries.append(datetime.fromisoformat(headers["expires"]))

    before_task_publish.connect(note)
    try:
        fate = resend.carry_out(delivery, delivery.fate(NotRun.HELD))
    finally:
        before_task_publish.disconnect(note)
    assert [(each - START).total_seconds() for each in expiries] == [fate.after_s] == [30]


def delivered(ours: dict[str, Any], **more: Any) -> Context:
    """The request of the second try of page 7."""
    request = {"id": "1", "retries": 1, "args": (7,), "kwargs": {}, "delivery_info": {}, HEADER: ours}
    return Context({**request, **more})


def assert_later(sent: list[dict[str, Any]]) -> None:
    (message,) = sent
    assert (message["id"], message["retries"], message["argsrepr"]) == ("1", 1, "(7,)")
    assert message[HEADER]["own_call"]
    assert datetime.fromisoformat(message["eta"])


class Tenants(Task):  # type: ignore[misc]
    def apply_async(self, *args: Any, **options: Any) -> Any:
        return super().apply_async(*args, **{**options, "headers": {"tenant": "a"}})


@pytest.mark.parametrize("how", ["retried", "replaced", "sent again"])
def test_a_message_keeps_our_header_though_its_task_replaces_the_headers(
    sent: list[dict[str, Any]], how: str
) -> None:
    """Without it, a worker ran the retry unguarded, and a beat sent the retry once more."""
    with Celery("again", broker="memory://", set_as_current=False) as app:
        task = app.task(shared=False, name="again.turn", base=Tenants)(turn)
        wrap_tasks(app, TaskGuard(app))
        request = delivered(PLANNED, called_directly=False)
        notes_of(request).passed = True
        task.request_stack.push(request)
        if how == "retried":
            with pytest.raises(Retry):
                task.retry(countdown=1)
        elif how == "replaced":
            with pytest.raises(Ignore):
                task.replace(task.s(8))
        else:
            delivery = Delivery.read(task, request, OWN)
            assert resend.send(delivery, delivery.header)
    (message,) = sent
    assert (message["tenant"], message[HEADER].get("own_call", False)) == ("a", how != "retried")


def test_a_successor_says_whether_a_beat_could_send_it(task: Any) -> None:
    """If a retry has other arguments, no beat can send it, nor any retry after it."""

    def says(ours: dict[str, Any], **changed: Any) -> bool:
        successor = task.signature_from_request(delivered(ours), **changed)
        return bool(successor.options["headers"][HEADER].get("own_call"))

    assert not says(PLANNED)
    assert not says(PLANNED, args=(7,))
    assert says(PLANNED, args=(8,))
    assert says(OWN, args=(7,))
    replacement = task.s(7)
    task.request_stack.push(delivered(PLANNED))
    notes_of(task.request).passed = True
    with pytest.raises(Ignore):
        task.on_replace(replacement)
    assert replacement.options["headers"][HEADER]["own_call"]


# --- by the pool process, which could not claim ---


def pool_process(answer: Rejected | BaseException) -> Any:
    """A process whose store gives this answer to each claim, or raises it for every question."""

    def give(*_: object, **__: object) -> Rejected:
        if isinstance(answer, BaseException):
            raise answer
        return answer

    def nothing(*_: object) -> None: ...

    return SimpleNamespace(
        settings=Settings(claim_timeout=0.05),
        keys=Keys("default"),
        policy=lambda job: policy_of({}, job),
        lease=WorkerLease,
        lease_to_claim_on=lambda until: WorkerLease(1, 1.0, 1.0),
        client=SimpleNamespace(
            txn=give, key=str, endpoints=SimpleNamespace(kind=NODES), store_replaced_at=0.0
        ),
        send=give,
        pid=1,
        report_file=None,
        may_wait_at=float("inf"),
        directory=SimpleNamespace(leave_rejected=nothing),
        incarnation="a",
        recording=nullcontext,
        **dict.fromkeys(("report", "leave_unsent", "take_new_incarnation", "stop_sparing"), nothing),
    )


@pytest.mark.parametrize(
    "answer",
    [
        Unavailable("it is away"),
        Rejected(RejectionReason.PREDECESSOR, "it has not handed over yet"),
        Rejected(RejectionReason.OVERLAP, "another one runs"),
        Rejected(RejectionReason.RUNNING, "by a claim that is about to be taken back", CLAIMED.as_active()),
        Rejected(RejectionReason.CLAIMED, "by one whose lease has ended", CLAIMED),
        SoftTimeLimitExceeded(),
    ],
    ids=["store away", "predecessor", "overlap", "running", "claimed", "soft limit"],
)
def test_what_cannot_be_claimed_comes_again_though_no_beat_can_send_it(
    task: Any, sent: list[dict[str, Any]], answer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejected, "_running_instead", lambda *_: ("running", "another one"))

    def claim(ours: dict[str, Any]) -> None:
        delivery = Delivery.read(task, delivered(ours), {**ours, "overlap": "wait", **HANDED_ON_ENOUGH})
        with pytest.raises((Ignore, SoftTimeLimitExceeded)):
            claiming.claim(pool_process(answer), delivery)

    claim(PLANNED)
    assert sent == []
    claim(OWN)
    assert_later(sent)


@pytest.mark.parametrize("exchange", ["", "jobs"])
@pytest.mark.parametrize(
    ("queue", "after_s", "groups"), [("jobs.fifo", 5, 2), ("jobs.fifo", 0, 0), ("jobs", 5, 0)]
)
def test_a_copy_that_must_wait_holds_up_no_other_message_of_a_fifo_queue(
    task: Any, exchange: str, queue: str, after_s: float, groups: int
) -> None:
    properties = []

    def keep(**message: Any) -> None:
        properties.append(message["properties"])

    request = delivered(PLANNED, delivery_info={"exchange": exchange, "routing_key": queue})
    delivery = Delivery.read(task, request, PLANNED)
    before_task_publish.connect(keep)
    try:
        assert [resend.send(delivery, delivery.header, after_s) for _ in range(2)] == [True, True]
    finally:
        before_task_publish.disconnect(keep)
    assert len({each["MessageGroupId"] for each in properties if "MessageGroupId" in each}) == groups


def test_no_countdown_is_too_short_for_quorum_queues(task: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    countdowns, delivery = [], Delivery.read(task, delivered(PLANNED), PLANNED)
    monkeypatch.setattr(Signature, "apply_async", lambda _, countdown, **__: countdowns.append(countdown))
    assert all(resend.send(delivery, delivery.header, after_s) for after_s in (0, 0.5, 1.5))
    assert countdowns == [0, 1, 1.5]


@pytest.mark.parametrize(("takes_at_once", "answer"), [(True, Dropped), (False, Reject)])
def test_a_changed_retry_is_not_dropped_if_the_broker_refuses_its_copy(
    task: Any, monkeypatch: pytest.MonkeyPatch, takes_at_once: bool, answer: type[Exception]
) -> None:
    taken = []

    def apply_async(_: Signature, countdown: float, **__: Any) -> None:
        if countdown or not takes_at_once:
            raise ValueError("refused")
        taken.append(countdown)

    monkeypatch.setattr(Signature, "apply_async", apply_async)
    monkeypatch.setattr(resend, "_DELAY_MIN_S", 0.0)
    delivery = Delivery.read(task, delivered(OWN), OWN)
    with pytest.raises(answer):
        resend.drop(delivery, delivery.fate(NotRun.HELD, unacknowledged=True), "held")
    assert len(taken) == takes_at_once


def test_a_process_that_cannot_open_its_workers_files_hands_the_run_on(
    task: Any, sent: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT, "1 /nonexistent/files")
    with pytest.raises(Dropped, match="/nonexistent/files"):
        TaskGuard(task.app).run(task, delivered(PLANNED), PLANNED, pytest.fail)
    assert len(sent) == 1


def test_a_worker_waits_for_its_broker_only_with_a_message_that_no_beat_can_send(
    task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = []
    monkeypatch.setattr(resend, "send", lambda *told: waits.append(told[-1]))
    for ours in (PLANNED, OWN):
        with pytest.raises(Ignore):
            claiming.claim(
                pool_process(Unavailable("it is down")), Delivery.read(task, delivered(ours), ours)
            )
    assert waits == [1, 600]


@pytest.mark.parametrize(("exchange", "times"), [("", 45), ("topics", 4), ("everyone", 0)])
def test_a_message_that_may_multiply_is_handed_on_less_often(
    task: Any, sent: list[dict[str, Any]], exchange: str, times: int
) -> None:
    task.app.amqp.queues.add(Broadcast("everyone"))
    for count in range(50):
        ours = sent[-1][HEADER] if sent else PLANNED
        request = delivered(ours, delivery_info={"exchange": exchange, "routing_key": "celery"})
        with pytest.raises(Ignore):
            claiming.claim(pool_process(Unavailable("it is down")), Delivery.read(task, request, ours))
        assert len(sent) == min(count + 1, times)


@pytest.mark.parametrize(
    ("silent_s", "lease_lives", "waits_s"),
    [(-5, True, 10), (4, True, 6), (60, True, 1), (4, False, 6), (10, False, 0)],
)
def test_the_claim_timeout_counts_from_when_the_store_stopped_answering_the_worker(
    task: Any, monkeypatch: pytest.MonkeyPatch, silent_s: float, lease_lives: bool, waits_s: float
) -> None:
    """So the tasks behind a scheduled one are held up once in an outage, and not by each message."""
    monkeypatch.setattr(claiming, "boottime", lambda: 100.0)
    monkeypatch.setattr(claiming, "time", SimpleNamespace(monotonic=lambda: 0.0))
    lease, waited = WorkerLease(int(lease_lives), float("inf"), 15, 100 - silent_s), []

    def wait(*told: Any) -> None:
        waited.append(told[-1])
        raise Unavailable("it is down")

    process = pool_process(Unavailable("it is down"))
    process.settings, process.lease, process.send = Settings(claim_timeout=10), lambda: lease, wait
    process.lease_to_claim_on = (lambda _: lease) if lease_lives else wait
    with pytest.raises(Ignore):
        claiming.claim(process, Delivery.read(task, delivered(PLANNED), PLANNED))
    assert waited == [waits_s]


@pytest.mark.parametrize(
    ("silent_s", "without_store", "retries", "waits_s"),
    [(0, False, 0, 10), (10, False, 0, 0), (0, True, 0, 0), (0, True, 1, 10)],
    ids=["first to notice", "its worker has waited", "its beat has waited", "a retry inherits the header"],
)
def test_a_run_that_may_start_without_the_store_waits_only_if_no_other_has(
    task: Any,
    monkeypatch: pytest.MonkeyPatch,
    silent_s: float,
    without_store: bool,
    retries: int,
    waits_s: float,
) -> None:
    monkeypatch.setattr(claiming, "boottime", lambda: 100.0)
    monkeypatch.setattr(claiming, "time", SimpleNamespace(monotonic=lambda: 0.0))
    waited = []

    def wait(until: float) -> None:
        waited.append(until)
        raise Unavailable("it is down")

    process = pool_process(Unavailable("it is down"))
    process.settings, process.lease_to_claim_on = Settings(claim_timeout=10), wait
    process.policy = lambda job: policy_of({job: {"no_quorum": "run-unguarded"}}, job)
    process.lease = lambda: WorkerLease(answer_due_at=100 - silent_s)
    ours = {**PLANNED, "without_store": without_store}
    request = delivered(ours)
    request.retries = retries
    assert isinstance(claiming.claim(process, Delivery.read(task, request, ours)), RunWithoutStore)
    assert waited == [waits_s]


@pytest.mark.parametrize("by", ["its worker", "the broker"])
@pytest.mark.parametrize(
    ("answer", "namespace"),
    [
        (Unavailable("it is away"), "default"),
        (Rejected(RejectionReason.ELSEWHERE, "it was planned in another store"), "default"),
        (AssertionError("the store is not asked"), "staging"),
    ],
    ids=["store away", "another store", "another namespace"],
)
def test_a_redelivery_comes_again_if_this_worker_cannot_look_at_its_run(
    task: Any, sent: list[dict[str, Any]], by: str, answer: Any, namespace: str
) -> None:
    """Its run may have ended without a result. No beat sends it then, and its caller would wait for ever."""
    task.acks_late = by == "the broker"
    ours = {**PLANNED, "ns": namespace} | ({} if task.acks_late else {"replaces": 1})
    request = delivered(ours, delivery_info={"redelivered": task.acks_late})
    with pytest.raises(Ignore):
        claiming.claim(pool_process(answer), Delivery.read(task, request, ours))
    assert [message[HEADER]["replaces"] for message in sent] == [1]


@pytest.mark.parametrize(
    "answer",
    [SoftTimeLimitExceeded(), Rejected(RejectionReason.CHILD, "the worker has given up this pool process")],
    ids=["soft limit", "given up"],
)
def test_a_redelivery_comes_again_if_its_process_cannot_claim_it(
    task: Any, sent: list[dict[str, Any]], answer: Any
) -> None:
    """It may be an old worker's retry. Only the run's record says that no beat sends that one.

    It does not fail meanwhile, or its error links would be called each time.
    """
    task.acks_late = True
    request = delivered(PLANNED, delivery_info={"redelivered": True})
    with pytest.raises(Ignore):
        claiming.claim(pool_process(answer), Delivery.read(task, request, PLANNED))
    assert [message[HEADER]["replaces"] for message in sent] == [1]


def test_the_hard_limit_of_gevent_loses_no_message_that_waits_for_its_claim(
    task: Any, sent: list[dict[str, Any]]
) -> None:
    def claim() -> None:
        with pytest.raises(gevent.Timeout):
            claiming.claim(pool_process(gevent.Timeout()), Delivery.read(task, delivered(OWN), OWN))

    claim()
    assert_later(sent)
    task.acks_late, task.acks_on_timeout = True, False
    claim()
    assert len(sent) == 1, "the broker delivers it again, so each time there would be two"
    sent.clear()
    task.acks_on_timeout, task.acks_on_failure_or_timeout = None, False  # before 5.7, Celery just keeps it
    claim()
    assert_later(sent)


def test_what_was_sent_without_the_store_does_not_pile_up_at_a_short_soft_limit(
    task: Any, sent: list[dict[str, Any]]
) -> None:
    """It would never get to its body, and take a process every half a minute until the store is back."""
    ours = {**PLANNED, "without_store": True}
    with pytest.raises(SoftTimeLimitExceeded):
        claiming.claim(pool_process(SoftTimeLimitExceeded()), Delivery.read(task, delivered(ours), ours))
    assert sent == []


@pytest.mark.parametrize(("owner", "step"), [(Connection, "ensure_connection"), (Producer, "publish")])
def test_a_soft_limit_loses_no_message_that_is_being_sent_again(
    task: Any, sent: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    take = getattr(owner, step)

    def exceed(*_: object) -> None:
        raise SoftTimeLimitExceeded

    def take_slowly(*args: Any, **kwargs: Any) -> Any:
        signal.raise_signal(signal.SIGUSR1)
        return take(*args, **kwargs)

    monkeypatch.setattr(owner, step, take_slowly)
    before = signal.signal(signal.SIGUSR1, exceed)
    try:
        delivery = Delivery.read(task, delivered(OWN), OWN | HANDED_ON_ENOUGH)
        assert resend.carry_out(delivery, delivery.fate(NotRun.CANNOT_CLAIM)).action is MessageAction.RESEND
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert_later(sent)


def test_the_retry_of_an_old_worker_says_that_no_beat_sends_it_also_in_a_body_without_the_store(
    task: Any,
) -> None:
    """The answer to its claim was lost, and that claim has told the beats not to send it."""
    before = Seen(Open(job="work", nominal=START, task="again.turn", n=1, r=0), 7)
    answers = [Rejected(RejectionReason.PREDECESSOR, "nobody has claimed it", earlier_retry=before)]
    process = pool_process(Unavailable("it is away"))
    lose_answer = pool_process(OutcomeUnknown("no answer")).send
    process.send = lambda *_: answers.pop() if answers else lose_answer()
    process.settings = Settings(claim_timeout=60)
    process.policy = lambda job: policy_of({job: {"no_quorum": "run-unguarded"}}, job)
    request = delivered(PLANNED)
    unguarded = claiming.claim(process, Delivery.read(task, request, PLANNED))
    assert getattr(request, HEADER).get("own_call"), "a retry copies this header"
    assert isinstance(unguarded, RunWithoutStore)
    assert unguarded._delivery.header.own_call


def test_a_redelivery_of_a_namespace_that_no_worker_serves_ends_within_minutes(
    task: Any, sent: list[dict[str, Any]]
) -> None:
    ours = {**PLANNED, "ns": "renamed", "replaces": 1, "passed_on": 10}
    with pytest.raises(Ignore, match="belongs to jobguard namespace 'renamed'"):
        claiming.claim(pool_process(Unavailable("not asked")), Delivery.read(task, delivered(ours), ours))
    assert sent == []


@pytest.mark.parametrize(("before", "published", "notes"), [(0, 0, 1), (0, 1, 1), (0, 2, 0), (4, 5, 1)])
def test_only_the_last_message_of_a_waiting_run_makes_the_beat_send_another(
    task: Any, before: int, published: int, notes: int
) -> None:
    """A queue may be long, and hold copies. If each of them had a successor, they would pile up."""
    opened = Open(n=1, r=0, job="work", nominal=START, task="again.turn", overlap="wait", published=published)
    answers = [Rejected(RejectionReason.OVERLAP, "another one runs", waiting=Seen(opened, 7)), None]
    process = pool_process(Unavailable("it is away"))
    process.send = process.send_briefly = lambda *_: answers.pop(0)
    ours = header("default", Occurrence("work", START), 1, "wait", published=before)
    delivery = Delivery.read(task, delivered(ours, retries=0), ours)
    with pytest.raises(Ignore):
        claiming.claim(process, delivery)
    assert len(answers) == 1 - notes


@pytest.mark.parametrize(
    "over",
    [
        Rejected(RejectionReason.SUPERSEDED, "a later attempt is open"),
        Rejected(RejectionReason.CLAIMED, "it has handed over", replace(CLAIMED, outcome="retry")),
    ],
    ids=["superseded", "handed over"],
)
def test_what_is_over_does_not_come_again(task: Any, sent: list[dict[str, Any]], over: Rejected) -> None:
    with pytest.raises(Ignore):
        claiming.claim(pool_process(over), Delivery.read(task, delivered(OWN), OWN))
    assert sent == []


def test_a_tracer_hears_that_a_retry_may_begin_though_a_library_left_the_signal() -> None:
    """A tracer looks into the list of receivers that the signal had when the tracer was made."""
    signal = Signal(name="postrun")
    keep_receivers_in_one_list(signal)

    def of_a_library(**_: Any) -> None: ...

    signal.connect(of_a_library)
    known_to_the_tracer = signal.receivers
    del of_a_library
    signal.connect(after_delivery, weak=False)
    assert signal.receivers is known_to_the_tracer
    assert [receiver for _, receiver in known_to_the_tracer] == [after_delivery]


@pytest.mark.parametrize("has_store", [True, False])
@pytest.mark.parametrize("acks_late", [False, True])
def test_a_body_may_hand_back_a_message_that_no_beat_can_send(
    task: Any, sent: list[dict[str, Any]], acks_late: bool, has_store: bool
) -> None:
    """The broker delivers it again only if the worker has not acknowledged it."""

    def rejects() -> None:
        raise Reject("not now", requeue=True)

    def hand_back(ours: dict[str, Any]) -> None:
        process, opened = (
            pool_process(Unavailable("it is away")),
            Open(job="work", nominal=START, task="again.turn", n=1, r=1),
        )
        process.client.cluster_id, process.client.store_time = lambda: 1, lambda: START
        process.watched = lambda *_, **__: nullcontext()
        process.check = process.send_or_leave = process.expect_rerun = lambda *_: None
        claimed = Claim(
            CLAIMED, 9, Seen(opened, 9, 9), WorkerLease(), StoppableBody("b"), may_stop=False, sent_at=0
        )
        delivery = Delivery.read(task, delivered(ours), ours)
        if has_store:
            run = ClaimedRun.start(process, claimed, delivery, "b")
        else:
            run = RunWithoutStore(process, delivery, "it is away")
        with pytest.raises(Reject):
            body_end.run(process, partial(run.call, rejects), run.record)

    task.acks_late = acks_late
    hand_back(PLANNED)
    assert sent == []
    hand_back(OWN)
    if acks_late:
        assert sent == []
    else:
        assert_later(sent)


# --- by the main process, when a pool process died before the body ---


class Request:
    """As much of Celery's request as these tests need."""

    _already_cancelled = _already_revoked = acknowledged = False
    worker_pid = 1

    def __init__(self, task: Any, ours: dict[str, Any]) -> None:
        self.content_type = "application/json"
        self.id, self.task, self.request_dict, self._context = "1", task, {HEADER: ours}, delivered(ours)

    def on_failure(self, *_: object) -> None: ...

    def reject(self, requeue: bool) -> None: ...


def died(task: Any, ours: dict[str, Any], how: Exception) -> Any:
    """A request whose process died, with what MainProcess would call: `then` in time, or `late`."""
    told = SimpleNamespace(lost=[])

    def process_ended(_pid: int, delivery: Delivery, ending: Verdict, *more: Any, late: Any = None) -> None:
        then, late = more[1:] or (None, late)
        told.ending = ending
        told.then = lambda death, **known: then((death, delivery.with_header(**known)))
        told.late = lambda death, **known: late(death and (death, delivery.with_header(**known)))

    main: Any = SimpleNamespace(reaper=SimpleNamespace(process_ended=process_ended, give_up=told.lost.append))
    main.shared = SimpleNamespace(directory=SimpleNamespace(why_killed=lambda _: ""))
    request = guarded_request(Request, main)(task, ours)
    request.on_failure(SimpleNamespace(exception=how))
    told.request = request
    return told


def test_a_worker_no_longer_has_a_message_whose_process_died_before_it_took_it(
    task: Any, sent: list[dict[str, Any]]
) -> None:
    """If the copy is lost too, the beat would wait until Python has collected this request."""
    told = died(task, PLANNED, WorkerLostError())
    remote_control.requests_received[id(told.request)] = told.request
    told.then(Death.BEFORE_BODY)
    assert len(sent) == 1
    assert id(told.request) not in remote_control.requests_received


def test_what_kills_each_process_comes_at_a_pace_though_no_beat_can_send_it(
    task: Any, sent: list[dict[str, Any]]
) -> None:
    died(task, OWN, WorkerLostError()).then(Death.BEFORE_BODY)
    (first,) = sent
    assert (first["eta"], first[HEADER]["replaces"]) == (None, 1)
    sent.clear()
    died(task, {**PLANNED, "replaces": 1}, WorkerLostError()).then(Death.BEFORE_BODY)
    assert sent == []
    died(task, first[HEADER], WorkerLostError()).then(Death.BEFORE_BODY)
    assert_later(sent)


@pytest.mark.parametrize("when", ["then", "late"])
def test_so_does_the_retry_of_an_old_worker_whose_header_does_not_say_so(
    task: Any, sent: list[dict[str, Any]], when: str
) -> None:
    second_death = died(task, {**PLANNED, "replaces": 1}, WorkerLostError())
    getattr(second_death, when)(Death.BEFORE_BODY, own_call=True)
    assert_later(sent)


@pytest.mark.parametrize("when", ["then", "late"])
def test_what_kills_each_process_is_lost_in_the_end(task: Any, sent: list[dict[str, Any]], when: str) -> None:
    """No beat can send it, so its worker did, every half a minute, and the job stood still for ever."""
    ours = OWN
    for _ in range(3):
        getattr(died(task, ours, WorkerLostError()), when)(Death.BEFORE_BODY)
        ours = sent.pop()[HEADER]
    last = died(task, ours, WorkerLostError())
    getattr(last, when)(Death.BEFORE_BODY)
    assert (len(sent), len(last.lost)) == (0, 1)


@pytest.mark.parametrize("name", ["acks_on_timeout", "acks_on_failure_or_timeout"])
def test_a_hard_limit_is_a_loss_where_the_user_wants_another_try(
    task: Any, sent: list[dict[str, Any]], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is `task_acks_on_timeout=False`, or before Celery 5.7 `task_acks_on_failure_or_timeout=False`."""

    def ending() -> Verdict:
        found: Verdict = died(task, PLANNED, TimeLimitExceeded(1)).ending
        return found

    if name == "acks_on_failure_or_timeout":
        monkeypatch.setattr(task, "acks_on_timeout", None, raising=False)
    assert ending() is Verdict.FAILED
    monkeypatch.setattr(task, name, False, raising=False)
    assert ending() is Verdict.FAILED  # only a message that is acknowledged late can come back
    monkeypatch.setattr(task, "acks_late", True)
    assert ending() is Verdict.LOST
    again = died(task, PLANNED, TimeLimitExceeded(1))
    again.request.reject(requeue=True)  # by Celery, when the limit struck
    again.then(Death.BEFORE_BODY)
    assert sent == []


@pytest.mark.parametrize("how", [TimeLimitExceeded(1), WorkerLostError()], ids=repr)
def test_a_failure_that_was_reported_too_early_loses_no_message(
    task: Any, sent: list[dict[str, Any]], how: Exception
) -> None:
    """The limit struck before the claim, or the store was away when the process died."""
    died(task, PLANNED, how).late(Death.BEFORE_BODY)
    for left in (None, Death.OTHERWISE, Death.NOT_NEEDED):
        died(task, OWN, how).late(left)
    returned = died(task, OWN, how)
    returned.request.reject(requeue=True)
    returned.late(Death.BEFORE_BODY)
    assert sent == []
    died(task, OWN, how).late(Death.BEFORE_BODY)
    assert_later(sent)


# --- after the body ---

RAN = Done(job="work", nominal=START, verdict=Verdict.RAN, nonce="a", finished=START, n=1, r=1, result="7")
LINKED = {"callbacks": [{"task": "again.told", "args": (), "kwargs": {}, "options": {}}]}


@pytest.mark.parametrize("backend", ["disabled://", "rpc://", "cache+memory://"])
def test_where_no_result_is_found_only_a_death_calls_the_links_again(
    task: Any, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A beat sends copies while a queue is long, and each of them called the links.

    Where results are kept, this one has expired by then. `rpc://` is not asked, because that would leave a
    queue in the broker.
    """
    task.app.conf.result_backend = backend
    monkeypatch.setattr(RPCBackend, "get_task_meta", None)
    # Other tests of this process may have kept a result with the same task id.
    monkeypatch.setattr(cache, "_DUMMY_CLIENT_CACHE", {})

    def calls_links(ours: dict[str, Any], *, acks_late: bool = False, **delivery_info: Any) -> bool:
        task.acks_late = acks_late
        request = delivered(ours, delivery_info=delivery_info, **LINKED)
        try:
            found = claiming.claim(
                pool_process(Rejected(RejectionReason.DONE, "ran", done=RAN)),
                Delivery.read(task, request, ours),
            )
        except Ignore:
            return False
        assert found == RAN
        return True

    assert not calls_links(PLANNED)
    assert not calls_links(PLANNED, redelivered=True)  # by a worker that stopped: none has begun with it
    assert calls_links(PLANNED, redelivered=True, acks_late=True)
    assert calls_links({**PLANNED, "replaces": 1})


def test_the_retry_of_an_unguarded_copy_gives_the_outcome_that_the_copy_has_overwritten(
    task: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """During a roll-out, callers waited for ever for a run that had ended."""
    monkeypatch.setattr(cache, "_DUMMY_CLIENT_CACHE", {})
    task.app.conf.result_backend = "cache+memory://"
    request = delivered(PLANNED, retries=RAN.r + 1)

    def found() -> object:
        rejected_claim = pool_process(Rejected(RejectionReason.DONE, "ran", done=RAN))
        return claiming.claim(rejected_claim, Delivery.read(task, request, PLANNED))

    task.backend.store_result(request.id, None, "RETRY")
    assert found() == RAN
    task.backend.store_result(request.id, 7, "SUCCESS")
    with pytest.raises(Ignore):
        found()


def test_an_outcome_whose_process_died_is_given_by_a_message_that_says_so(
    task: Any, sent: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.worker.request.is_settled", lambda *_: False)
    died(task, PLANNED, WorkerLostError()).then(Death.AFTER_VERDICT)
    assert [message[HEADER]["replaces"] for message in sent] == [1]
