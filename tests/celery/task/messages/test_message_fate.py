"""The table of what happens to a message that did not run: its two laws, and that workers follow it."""

import itertools
import logging
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

import gevent
import msgspec
import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded, Terminated, WorkerLostError
from msgspec.structs import replace

from jobguard.celery.task import body_end, claiming
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery
from jobguard.celery.task.messages.message_fate import (
    Callers,
    Death,
    MessageAction,
    MessageFacts,
    NotRun,
    decide,
)
from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.celery.worker.request import guarded_request
from jobguard.errors import Unavailable
from jobguard.jobs.policy import policy_of
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.header import HEADER, Header
from jobguard.runs.records.run import Attempt, Done, Open, Verdict
from jobguard.runs.transaction_parts import Seen
from tests.celery.stage import START

RUN = Occurrence("work", START)
BOTH = (False, True)
EVENTS = {*NotRun, *Death}
APP = Celery(set_as_current=False)


def messages() -> Iterator[MessageFacts]:
    """Yield every kind of message, with its counters on both sides of each limit."""
    counters = [(0, 0), (2, 9), (3, 10), (0, 2999), (3, 3000)]
    for own_call, without_store, replaces, (deaths, passed_on), *rest in itertools.product(
        BOTH, BOTH, (-1, 1), counters, BOTH, BOTH, BOTH
    ):
        header = Header(job=RUN.job, nominal=RUN.stamp, n=1, own_call=own_call, without_store=without_store)
        header = replace(header, handed_on=passed_on, handed_on_r=1)
        message = MessageFacts(
            replace(header, replaces=replaces, deaths=deaths, passed_on=passed_on), 1, *rest
        )
        if message.unacknowledged or not message.celery_requeues:  # else the broker does not have it
            yield message


# --- the laws ---

NEED_NOT_RUN = {
    NotRun.ANSWERED,
    NotRun.RESULT_MISSING,
    NotRun.OVER,
    Death.NOT_NEEDED,
    Death.OTHERWISE,
}
ELSEWHERE = {NotRun.OTHER_NAMESPACE, NotRun.OTHER_STORE}
ERRORS = {NotRun.HARD_LIMIT, *Death}
"""Events at which Celery itself may return the message to the broker."""

DROPPED_ON_PURPOSE: dict[str, Callable[[NotRun | Death, Header], bool]] = {
    "after a day, the beat that planned the run has ended it": lambda event, header: (
        event in ELSEWHERE and header.passed_on >= 3000
    ),
    "its store is gone": lambda event, _: event is NotRun.FORMER_STORE,
    "the run is not open, and no beat is about to plan it": lambda event, header: (
        event is NotRun.NOT_PLANNED and (not header.without_store or header.passed_on >= 10)
    ),
    "the store has the run, so a beat has planned it after all": lambda event, header: (
        not header.own_call and event in (NotRun.IN_USE, NotRun.MUST_WAIT, NotRun.HELD, Death.FOUND_LATE)
    ),
    "it is left to the beat that plans its run when the store is back": lambda event, header: (
        not header.own_call
        and event in (NotRun.SOFT_LIMIT, NotRun.HARD_LIMIT, NotRun.HANDED_BACK, Death.BEFORE_BODY)
    ),
}


def test_a_message_that_no_beat_can_send_is_not_dropped_while_it_may_have_to_run() -> None:
    dropped = [
        (event, message)
        for event, message in itertools.product(EVENTS - NEED_NOT_RUN, messages())
        if message.header.own_call or message.header.without_store
        if decide(event, message).action
        not in (MessageAction.RESEND, MessageAction.REQUEUE, MessageAction.GIVE_UP)
    ]
    reasons = {
        cell: [why for why, fits in DROPPED_ON_PURPOSE.items() if fits(cell[0], cell[1].header)]
        for cell in dropped
    }
    assert [cell for cell, found in reasons.items() if not found] == []
    assert {why for found in reasons.values() for why in found} == set(DROPPED_ON_PURPOSE)


def test_a_message_has_at_most_one_successor() -> None:
    """A fate has one action. So a second successor could come only from Celery, or from the broker."""
    for event, message in itertools.product(EVENTS, messages()):
        fate = decide(event, message)
        comes_again = message.unacknowledged if event is NotRun.HANDED_BACK else False
        if comes_again or (event in ERRORS and message.celery_requeues):
            assert fate.action is MessageAction.REQUEUE, (event, message)
        assert (fate.header is not None) == (fate.action is MessageAction.RESEND), (event, message)
        assert fate.if_unsent is None or fate.if_unsent.action in (MessageAction.DROP, MessageAction.REQUEUE)


def test_only_a_message_that_the_broker_still_has_is_requeued() -> None:
    for event, message in itertools.product(EVENTS, messages()):
        fate = decide(event, message)
        if MessageAction.REQUEUE in (fate.action, fate.if_unsent and fate.if_unsent.action):
            assert message.unacknowledged, (event, message)


def test_the_callers_of_a_message_that_comes_again_are_not_told_that_it_was_revoked() -> None:
    for event, message in itertools.product(EVENTS, messages()):
        fate = decide(event, message)
        assert fate.callers is not Callers.REVOKE or fate.action is MessageAction.DROP, (event, message)


def test_a_message_is_passed_on_after_growing_pauses() -> None:
    message, pauses = next(messages()), []
    for _ in range(8):
        fate = decide(NotRun.OTHER_STORE, message)
        assert fate.header is not None
        message = MessageFacts(fate.header, 1, unacknowledged=False, redelivered=False)
        pauses.append(fate.after_s)
    assert pauses == [0, 1.5, 2.5, 3.5, 7.5, 15.5, 30.5, 30.5], (
        "whole seconds keep step with the polls of Redis"
    )


def test_a_message_that_cannot_be_claimed_is_handed_on_quickly_and_then_slowly_for_five_minutes() -> None:
    message, pauses = next(messages()), []
    while (fate := decide(NotRun.CANNOT_CLAIM, message)).header and len(pauses) < 100:
        message = MessageFacts(fate.header, 1, unacknowledged=False, redelivered=False)
        pauses.append(fate.after_s)
    assert pauses == [0, 1.5, 1.5, 2.5, 3.5, 4.5] + [7.5] * 39
    assert fate.action is MessageAction.DROP
    assert not message.is_stray, "its run was not looked for"
    next_retry = MessageFacts(message.header, 2, unacknowledged=False, redelivered=False)
    assert decide(NotRun.CANNOT_CLAIM, next_retry).action is MessageAction.RESEND


def test_a_held_retry_stays_in_the_broker_and_a_held_attempt_goes_back_to_the_beat() -> None:
    header = Header(job=RUN.job, nominal=RUN.stamp, n=1)
    first, retry = (MessageFacts(header, r, unacknowledged=False, redelivered=False) for r in (0, 1))
    assert decide(NotRun.HELD, first).action is MessageAction.RETURN_TO_BEAT
    assert (decide(NotRun.HELD, retry).action, decide(NotRun.HELD, retry).after_s) == (
        MessageAction.RESEND,
        30,
    )


# --- workers follow the table ---


@dataclass
class Worker:
    """A worker that has one message, and notes what it does with it."""

    message: MessageFacts
    broker_is_up: bool
    stored: str = "PENDING"  # in the result backend
    did: list[object] = field(default_factory=list)
    callers: Callers = Callers.WAIT

    def send(self, _: Delivery, header: Header, after_s: float, _patience_s: float) -> bool:
        self.did.append((header, after_s))
        return self.broker_is_up

    def tell(self, callers: Callers) -> None:
        self.callers = callers

    def delivery(self, **changes: Any) -> Delivery:
        message = self.message
        backend = SimpleNamespace(
            get_task_meta=lambda _: {"status": self.stored},
            mark_as_revoked=lambda *_, **__: self.tell(Callers.REVOKE),
        )
        task = SimpleNamespace(
            name="t", backend=backend, ignore_result=False, acks_late=message.unacknowledged
        )
        task.app, task.time_limit, task.soft_time_limit = APP, 60, 50
        task.reject_on_worker_lost, task.acks_on_timeout = (
            message.celery_requeues,
            not message.celery_requeues,
        )
        header = msgspec.to_builtins(replace(message.header, **changes))
        request = Context(
            id="1", retries=1, delivery_info={"redelivered": message.redelivered}, **{HEADER: header}
        )
        return Delivery.read(task, request, header)

    def process(self, answer: Rejected | BaseException, **changes: Any) -> Any:
        """Return a pool process whose store gives this answer to a claim."""
        answers = [answer]

        def send(*_: object) -> Rejected | None:
            if not answers:
                if getattr(answer, "waiting", None) and answer.waiting.record.overlap == "wait":
                    self.did.append(MessageAction.RETURN_TO_BEAT)
                return None
            if isinstance(answer, BaseException):
                raise answer
            return answers.pop()

        def unavailable(*_: object, **__: object) -> None:
            raise Unavailable("no leader")

        def nothing(*_: object) -> None: ...

        settings = {"namespace": "default", "claim_timeout": 0, "timeout": 0, "endpoints": (), "jobs": {}}
        return SimpleNamespace(
            settings=SimpleNamespace(**settings | changes),
            keys=Keys("default"),
            policy=partial(policy_of, {}),
            lease=WorkerLease,
            lease_to_claim_on=lambda _: WorkerLease(1, 1.0, 1.0),
            client=SimpleNamespace(
                txn=unavailable, store_time=lambda: START, store_replaced_at=changes.get("replaced_at", 0.0)
            ),
            send=send,
            send_briefly=send,
            pid=1,
            directory=SimpleNamespace(leave_rejected=nothing),
            incarnation="a",
            recording=nullcontext,
            report_file=None,
            **dict.fromkeys(("report", "leave_unsent", "take_new_incarnation"), nothing),
        )

    def answers_celery(self, call: Callable[[], object]) -> None:
        try:
            call()
            self.tell(Callers.RECORDED)
        except Ignore:
            pass
        except Reject as reject:
            if reject.requeue and self.message.unacknowledged:
                self.did.append(MessageAction.REQUEUE)
        except SoftTimeLimitExceeded:
            self.tell(Callers.ERROR)
        except gevent.Timeout:
            self.fails()

    def fails(self, *_: object) -> None:
        self.tell(Callers.ERROR)
        if self.message.celery_requeues:
            self.did.append(MessageAction.REQUEUE)

    def claims(self, answer: Rejected | BaseException, stored: str = "PENDING", **changes: Any) -> None:
        self.stored = stored
        self.answers_celery(lambda: claiming.claim(self.process(answer, **changes), self.delivery()))

    def hands_back(self) -> None:
        def body() -> None:
            raise Reject("not now", requeue=True)

        process = self.process(Unavailable("no leader"))
        run = RunWithoutStore(process, self.delivery(), "no leader")
        self.answers_celery(lambda: body_end.run(process, body, run.record))

    def finds_no_room(self) -> None:
        delivery = self.delivery()
        self.answers_celery(lambda: resend.drop(delivery, delivery.fate(NotRun.NO_ROOM), "it is full"))

    def dies(
        self,
        death: Death,
        how: type[Exception] = WorkerLostError,
        *,
        late: bool = False,
        stored: str = "PENDING",
    ) -> None:
        delivery, worker, self.stored = self.delivery(), self, stored

        class Request:
            _already_cancelled = _already_revoked = acknowledged = False
            id, worker_pid, task = "1", 1, delivery.task
            content_type = "application/json"
            request_dict, _context = vars(delivery.request), delivery.request

            def on_failure(self, *_: object) -> None:
                worker.tell(Callers.ERROR)
                if worker.message.celery_requeues:
                    self.reject(requeue=True)

            def reject(self, requeue: bool) -> None:
                worker.did.append(MessageAction.REQUEUE)

            def acknowledge(self) -> None: ...

        def process_ended(*told: Any) -> None:
            in_time, too_late = told[-2:]
            in_time(None if late else (death, delivery))
            if late:
                too_late((death, delivery))

        reaper = SimpleNamespace(
            process_ended=process_ended, give_up=lambda *_: self.did.append(MessageAction.GIVE_UP)
        )
        shared = SimpleNamespace(directory=SimpleNamespace(why_killed=lambda _: ""))
        main: Any = SimpleNamespace(reaper=reaper, shared=shared)
        guarded_request(Request, main)().on_failure(SimpleNamespace(exception=how()))


def claims(reason: RejectionReason, stored: str = "PENDING", **facts: Any) -> Callable[[Worker], None]:
    return lambda worker: worker.claims(Rejected(reason, "rejected", **facts), stored)


def overlaps(overlap: str) -> Callable[[Worker], None]:
    waiting = Seen(Open(n=1, r=1, job=RUN.job, nominal=START, task="t", overlap=overlap), 7)
    return claims(RejectionReason.OVERLAP, holder=COPY.as_active(), other=RUN, waiting=waiting)


COPY = Attempt(n=1, r=1, host="here", pid=1, nonce="b", since=START, task_id="1")
RAN = Done(job=RUN.job, nominal=START, verdict=Verdict.RAN, nonce="a", finished=START, n=1, r=1, result="7")
WAITING = Seen(Open(n=1, r=1, job=RUN.job, nominal=START, task="t", overlap="wait"), 7)
OF_ANOTHER_STORE = Rejected(RejectionReason.ELSEWHERE, "elsewhere")
SITUATIONS: dict[str, tuple[NotRun | Death, Callable[[Worker], None]]] = {
    "no store": (NotRun.CANNOT_CLAIM, lambda worker: worker.claims(Unavailable("no leader"))),
    "given up": (NotRun.CANNOT_CLAIM, claims(RejectionReason.CHILD)),
    "soft limit": (NotRun.SOFT_LIMIT, lambda worker: worker.claims(SoftTimeLimitExceeded())),
    "hard limit": (NotRun.HARD_LIMIT, lambda worker: worker.claims(gevent.Timeout())),
    "namespace": (NotRun.OTHER_NAMESPACE, lambda worker: worker.claims(AssertionError(), namespace="other")),
    "other store": (NotRun.OTHER_STORE, claims(RejectionReason.ELSEWHERE)),
    "replaced store": (
        NotRun.FORMER_STORE,
        lambda worker: worker.claims(OF_ANOTHER_STORE, replaced_at=START.timestamp()),
    ),
    "not planned": (NotRun.NOT_PLANNED, claims(RejectionReason.UNKNOWN)),
    "predecessor": (NotRun.IN_USE, claims(RejectionReason.PREDECESSOR)),
    "running": (NotRun.IN_USE, claims(RejectionReason.RUNNING, holder=COPY.as_active())),
    "running with another id": (
        NotRun.OVER,
        claims(RejectionReason.RUNNING, holder=replace(COPY, task_id="2").as_active()),
    ),
    "claimed": (NotRun.IN_USE, claims(RejectionReason.CLAIMED, holder=COPY)),
    "a later retry is open": (NotRun.IN_USE, claims(RejectionReason.CLAIMED)),
    "retried": (NotRun.ANSWERED, claims(RejectionReason.CLAIMED, holder=replace(COPY, outcome="retry"))),
    "lost": (NotRun.OVER, claims(RejectionReason.CLAIMED, holder=replace(COPY, outcome="lost"))),
    "released": (NotRun.OVER, claims(RejectionReason.CLAIMED, holder=replace(COPY, outcome="released"))),
    "superseded": (NotRun.OVER, claims(RejectionReason.SUPERSEDED)),
    "waits": (NotRun.MUST_WAIT, overlaps("wait")),
    "held": (NotRun.HELD, claims(RejectionReason.HELD, waiting=WAITING)),
    "skipped": (NotRun.OVER, overlaps("skip")),
    "ran": (NotRun.ANSWERED, claims(RejectionReason.DONE, "SUCCESS", done=RAN)),
    "ran, overwritten": (
        NotRun.RESULT_MISSING,
        claims(RejectionReason.DONE, "RETRY", done=replace(RAN, r=0)),
    ),
    "ran, not kept": (
        NotRun.OVER,
        claims(RejectionReason.DONE, "RETRY", done=replace(RAN, r=0, result=None)),
    ),
    "another attempt ran": (NotRun.OVER, claims(RejectionReason.DONE, done=replace(RAN, n=2))),
    "late": (NotRun.OVER, claims(RejectionReason.DONE, done=replace(RAN, verdict=Verdict.LATE))),
    "its limit is full": (NotRun.NO_ROOM, Worker.finds_no_room),
    "handed back": (NotRun.HANDED_BACK, Worker.hands_back),
    "died": (Death.BEFORE_BODY, lambda worker: worker.dies(Death.BEFORE_BODY)),
    "died, found late": (
        Death.FOUND_LATE,
        lambda worker: worker.dies(Death.BEFORE_BODY, late=True),
    ),
    "died beside a copy": (Death.NOT_NEEDED, lambda worker: worker.dies(Death.NOT_NEEDED)),
    "died after its verdict": (Death.AFTER_VERDICT, lambda worker: worker.dies(Death.AFTER_VERDICT)),
    "died in the body": (Death.OTHERWISE, lambda worker: worker.dies(Death.OTHERWISE)),
    "died after its result": (
        Death.OTHERWISE,
        lambda worker: worker.dies(Death.AFTER_VERDICT, stored="SUCCESS"),
    ),
    "terminated": (Death.OTHERWISE, lambda worker: worker.dies(Death.BEFORE_BODY, Terminated)),
}


def test_each_event_has_a_situation() -> None:
    assert {event for event, _ in SITUATIONS.values()} == EVENTS


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_worker_does_what_the_table_says(
    situation: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    event, happen = SITUATIONS[situation]
    for message, broker_is_up in itertools.product(messages(), BOTH):
        worker = Worker(message, broker_is_up)
        monkeypatch.setattr(resend, "send", worker.send)
        happen(worker)
        fate, expected = decide(event, message), list[object]()
        if fate.action is MessageAction.RESEND:
            expected.append((fate.header, fate.after_s))
            fate = fate if broker_is_up else fate.if_unsent or fate
        if fate.action not in (MessageAction.DROP, MessageAction.RESEND):
            expected.append(fate.action)
        assert (worker.did, worker.callers) == (expected, fate.callers), (message, broker_is_up)
