"""`no_quorum: run-unguarded`: which runs start while the store is away, and what the store learns of them."""

from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import gevent
import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import Ignore, Reject, Retry

from jobguard import observe
from jobguard.celery.task import body_end, claiming, held_hooks
from jobguard.celery.task.claiming import Claim
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import NAME, Delivery, Notes, notes_of
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory, WorkerLease
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.errors import Unavailable
from jobguard.etcd.store_kinds import NODES
from jobguard.jobs.policy import policy_of
from jobguard.runs import claims
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import header
from jobguard.runs.records.run import Done, Verdict
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from tests.celery.beat.each_second import assert_every_second_once, runs_per_occurrence
from tests.celery.stage import START, Stage, operators, status_of
from tests.celery.worker.faults import silent
from tests.harness.beats import beats
from tests.harness.stores import Node, etcd
from tests.harness.workers import Bench, until

LIMITS = {"app": Celery(set_as_current=False), "time_limit": 60, "soft_time_limit": 50}

pytestmark = pytest.mark.covers("no_quorum", "P12")


@pytest.fixture
def own(bench: Bench) -> Iterator[Node]:
    """A store for this test alone."""
    with etcd(kind="etcd-now") as nodes:
        bench.store = nodes[0]
        bench.__post_init__()
        yield nodes[0]


@pytest.mark.slow
def test_runs_go_on_without_the_store_and_have_their_verdicts_after(bench: Bench, own: Node) -> None:
    environment = {"JOBGUARD_CLAIM_TIMEOUT": "0.5", "JOBGUARD_TIMEOUT": "0.5"}
    jobs = '{"work": {"no_quorum": "run-unguarded"}}'
    with beats(bench) as on:
        worker = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1", TEST_JOBS=jobs, **environment)
        beat = on.start(TEST_GUARD="1", TEST_JOBS=jobs, **environment)
        until(lambda: bench.journal(), "a run under the store")
        with silent(own):
            before = len(beat.log)
            until(lambda: worker.log.count(" runs unguarded: ") >= 4, "runs without it")
            until(lambda: " is lost: " in beat.log[before:], "the lead has lapsed")
            more = len(bench.journal()) + 2
            until(lambda: len(bench.journal()) >= more, "more runs without it")
        until(lambda: "this beat leads and plans" in beat.log[before:], "it leads again")
        done = bench.keys.prefix("done", "work")

        def told() -> list[Done]:
            return [decode(kv.value, Done) for kv in bench.client.prefix(done).kvs]

        until(lambda: len([each for each in told() if not each.reason]) >= 3, "runs under the store again")
        beat.stop()

        def unguarded() -> list[Done]:
            return [each for each in told() if "unguarded, because the store was unreachable" in each.reason]

        until(lambda: len(unguarded()) >= 4, "those of the runs without it")
    assert {each.verdict for each in unguarded()} == {Verdict.RAN}
    assert set(runs_per_occurrence(on).values()) == {1}
    assert_every_second_once(on)


def test_a_run_that_needs_its_turn_or_whose_process_was_suspended_is_left_unclaimed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the run would fail, and not run when the store is back.

    Its worker sends the message again. Another beat may lead when the store is back, and skip the run, and
    then only a worker that has the message tells the caller.
    """
    sent: list[Any] = []
    monkeypatch.setattr(resend, "send", lambda *message, **_: sent.append(message))
    asked = SimpleNamespace(answers=False)

    def txn(**_: object) -> None:
        if not asked.answers:
            raise Unavailable("it is away")

    process: Any = SimpleNamespace(
        policy=lambda job: policy_of({job: {"no_quorum": "run-unguarded"}}, job),
        client=SimpleNamespace(txn=txn, key=str, endpoints=SimpleNamespace(kind=NODES)),
        keys=Keys("default"),
        settings=Settings(),
    )
    task, request = SimpleNamespace(name="t", acks_late=False, **LIMITS), Context(id="1", retries=0)

    def without_store() -> object:
        ours = header("default", Occurrence("work", START), 1, without_store=True)
        delivery = Delivery.read(task, request, ours)
        return claiming._without_store(process, delivery, Unavailable("it is away"))

    assert isinstance(without_store(), RunWithoutStore)
    asked.answers = True  # so it was this process that was suspended
    with pytest.raises(Ignore, match="left unclaimed"):
        without_store()
    asked.answers = False
    task.jobguard = {"lock": []}
    with pytest.raises(Ignore, match="left unclaimed"):
        without_store()
    assert len(sent) == 2


@pytest.mark.covers("C11")
def test_a_retry_of_a_body_that_ran_unguarded_runs_at_once(stage: Stage, directory: WorkerDirectory) -> None:
    """Such a body has no claim that could end first. Nor has one on a worker without jobguard."""
    keys = stage.keys
    directory.lease_file().write(WorkerLease(stage.client.grant(600).id, boottime() + 600, 600))
    settings = Settings(endpoints=stage.client.urls, namespace=keys.namespace, claim_timeout=20)
    process = PoolProcess(settings, directory)
    leader = stage.term()
    stage.at(60)
    leader.plan_due()

    def deliver(retries: int) -> object:
        request = Context(id="1", retries=retries, hostname="w1@test")
        told = header(keys.namespace, Occurrence("work", stage.now), 1)
        task = SimpleNamespace(name="t", acks_late=False, **LIMITS)
        return claiming.claim(process, Delivery.read(task, request, told))

    try:
        assert isinstance(deliver(retries=1), Claim)
        with pytest.raises(Ignore, match="retry 1 is open by now"):  # and revokes no result of the living
            deliver(retries=0)
    finally:
        process.client.close()


def test_a_skipped_retry_ends_the_run_if_the_one_before_ran_unguarded(
    bench: Bench, directory: WorkerDirectory
) -> None:
    """Its callers are told that it was skipped, so no beat may start it again."""
    directory.lease_file().write(WorkerLease(bench.client.grant(600).id, boottime() + 600, 600))
    process = PoolProcess(Settings(endpoints=(bench.store.url,), namespace=bench.namespace), directory)
    retried, running = bench.plan("work", "t"), bench.plan("work", "t")
    task = SimpleNamespace(name="t", acks_late=False, ignore_result=True, backend=Mock(), **LIMITS)

    def deliver(occurrence: Occurrence, retries: int) -> object:
        request = Context(id=occurrence.stamp, retries=retries, hostname="w1@test")
        return claiming.claim(process, Delivery.read(task, request, header(bench.namespace, occurrence, 1)))

    try:
        assert isinstance(deliver(running, retries=0), Claim)
        with pytest.raises(Ignore, match="skipped"):
            deliver(retried, retries=1)
    finally:
        process.client.close()
    done = bench.done(retried)
    assert done is not None
    assert (done.verdict, done.r) == (Verdict.SKIPPED, 1)


def run_unguarded(process: PoolProcess, delivery: Delivery, body: Callable[[], Any]) -> None:
    run = RunWithoutStore(process, delivery, "it is away")
    body_end.run(process, partial(run.call, body), run.record)


def test_a_body_that_ran_unguarded_has_no_verdict_if_celery_has_published_its_retry(
    stage: Stage, directory: WorkerDirectory
) -> None:
    """The body may swallow that Retry. But if it raises a Retry of its own, Celery publishes nothing."""
    process = PoolProcess(Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace), directory)
    told = header(stage.keys.namespace, Occurrence("work", START), 1)

    def verdicts(body: Callable[[Any], None]) -> int:
        request = Context(id="1", retries=0, hostname="w1@test")
        delivery = Delivery.read(SimpleNamespace(name="t"), request, told)
        before = len(directory.unsent())
        with suppress(Retry):
            run_unguarded(process, delivery, lambda: body(request))
        return len(directory.unsent()) - before

    def raise_retry(_: object) -> None:
        raise Retry

    try:
        assert verdicts(raise_retry) == 1
        assert verdicts(lambda request: setattr(notes_of(request).body, "retry_at", START)) == 0
    finally:
        process.client.close()


@pytest.mark.parametrize(
    ("ending", "noted", "verdicts"),
    [
        (Ignore(), {}, [Verdict.RAN]),
        (Ignore(), {"retry_at": START}, []),
        (Ignore(), {"replaced": True}, []),
        (Reject("no", requeue=False), {}, [Verdict.FAILED]),
        (Reject("not now", requeue=True), {}, []),
        (gevent.Timeout(), {}, [Verdict.FAILED]),
        (SystemExit(), {}, []),
    ],
    ids=["ignored", "retried", "replaced", "rejected", "handed back", "hard limit of gevent", "stopped"],
)
def test_a_body_that_ran_unguarded_has_a_verdict_unless_another_message_follows(
    ending: BaseException, noted: dict[str, Any], verdicts: list[Verdict], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a beat sends the run again. If it is a retry that no beat can send, its job waits a day."""
    left: list[Done] = []
    monkeypatch.setattr(claims, "record_without_claim", lambda *given, **_: given[-1])
    process: Any = SimpleNamespace(
        keys=Keys("default"),
        pid=1,
        report_file=None,
        recording=nullcontext,
        report=lambda *_: None,
        leave_unsent=lambda _, done: left.append(done),
    )
    request = Context(
        id="1", retries=1, hostname="w1@test", **{NAME: Notes(body=body_end.BodyFacts(**noted))}
    )
    task = SimpleNamespace(name="t", acks_late=False, **LIMITS)
    delivery = Delivery.read(task, request, header("default", Occurrence("work", START), 1))

    def body() -> None:
        raise ending

    with pytest.raises(type(ending)):
        run_unguarded(process, delivery, body)
    assert [done.verdict for done in left] == verdicts


def test_a_body_that_never_began_is_skipped_also_without_the_store(
    stage: Stage, directory: WorkerDirectory
) -> None:
    process = PoolProcess(Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace), directory)
    process.leave_unsent = lambda _, step: step.send(stage.client)  # type: ignore[method-assign,assignment]
    stage.term()
    request = Context(id="1", retries=0, hostname="w1@test")
    told = header(stage.keys.namespace, Occurrence("work", START), 1)
    notes_of(request).held_back.steps = (Mock(side_effect=Ignore),)  # the task's before_start
    delivery = Delivery.read(SimpleNamespace(name="t"), request, told)
    with pytest.raises(Ignore), process.client:
        run_unguarded(process, delivery, partial(held_hooks.catch_up, notes_of(request)))
    assert [(each.verdict, each.reason) for each in stage.done()] == [
        (Verdict.SKIPPED, "the task's before_start raised Ignore")
    ]
    with operators(stage) as client:
        assert observe.health_of(client, "work").succeeded_at is None
    assert (status_of(stage).healthy, status_of(stage).new) == (0, 1)


def test_a_coroutine_that_no_pool_has_started_has_not_run(stage: Stage, directory: WorkerDirectory) -> None:
    """Celery's own pools call an `async def` task, and take the coroutine for its result."""
    process = PoolProcess(Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace), directory)
    process.leave_unsent = lambda _, step: step.send(stage.client)  # type: ignore[method-assign,assignment]
    stage.term()
    told = header(stage.keys.namespace, Occurrence("work", START), 1)
    delivery = Delivery.read(SimpleNamespace(name="t"), Context(id="1", retries=0, hostname="w1@test"), told)

    async def body() -> None:
        pytest.fail("no pool awaits it")

    with process.client, closing(body()) as coroutine:
        run_unguarded(process, delivery, lambda: coroutine)
    (failed,) = [each for each in status_of(stage).attention if each.job == "work"]
    assert (failed.kind, "its body has not run" in failed.text) == ("failed", True)


def test_each_run_of_a_batch_that_ran_unguarded_has_its_verdict(
    stage: Stage, directory: WorkerDirectory
) -> None:
    """They have one nonce."""
    process = PoolProcess(Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace), directory)
    for number in range(2):
        told = header(stage.keys.namespace, Occurrence("work", START + timedelta(minutes=number)), 1)
        request = Context(id=str(number), retries=0, hostname="w1@test")
        delivery = replace(Delivery.read(SimpleNamespace(name="t"), request, told), nonce="batch")
        run_unguarded(process, delivery, lambda: None)
    process.client.close()
    assert len(directory.unsent()) == 2
