"""What a body's checkpoints do, in this process and without a worker."""

import math
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from threading import current_thread
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import Ignore
from celery.states import RETRY
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import jobguard
from jobguard import observe
from jobguard.celery.task import guard
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.messages import resend
from jobguard.celery.task.messages.delivery import Delivery, notes_of
from jobguard.celery.task.options import call_limits
from jobguard.celery.task.options.call_limit_option import read_option
from jobguard.celery.task.pool.shared_files import WorkerLease
from jobguard.celery.task.without_store import RunWithoutStore
from jobguard.celery.worker.main_process import MainProcess
from jobguard.client import Client
from jobguard.errors import ConfigurationError, LockLost, OutcomeUnknown, Unavailable
from jobguard.observe.ids import run_id
from jobguard.runs.holds import Hold, is_parked
from jobguard.runs.keys import HOLD, Occurrence, task_id
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Checkpoint, Open, Verdict
from tests.harness.workers import Bench


class Worker:
    """Delivers messages to a guard in this process."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        app = Celery("resumes", broker="memory://", backend="cache+memory://", set_as_current=False)
        app.conf.update(jobguard_endpoints=[bench.store.url], jobguard_namespace=bench.namespace)
        self.task, self.guard = app.tasks["celery.backend_cleanup"], TaskGuard(app)
        self.process = self.guard.own_process()

    def deliver(
        self, run: Occurrence, body: Callable[[jobguard.Run], Any], n: int = 1, r: int = 0, **fields: Any
    ) -> Any:
        self.task.push_request(id=task_id(self.bench.namespace, run, n), retries=r)
        try:
            ours = header(self.bench.namespace, run, n, **fields)
            return self.guard.run(self.task, self.task.request, ours, lambda: body(jobguard.current()))
        finally:
            guard.after_delivery(self.task, RETRY)
            self.task.pop_request()

    def deliver_and_shut_down(self, run: Occurrence, body: Callable[[jobguard.Run], Any], n: int) -> None:
        def told_to_stop(current: jobguard.Run) -> None:
            self.process.directory.announce_shutdown()
            body(current)

        try:
            self.deliver(run, told_to_stop, n)
        finally:
            self.process.directory.files.remove("leaving")

    def stored(self, run: Occurrence) -> Checkpoint | None:
        kv = self.bench.client.get(self.bench.keys.checkpoint(run))
        return decode(kv.value, Checkpoint) if kv else None

    def value(self, run: Occurrence) -> str | None:
        return found.value if (found := self.stored(run)) else None


@pytest.fixture
def worker(bench: Bench, main: MainProcess) -> Iterator[Worker]:
    worker = Worker(bench)
    yield worker
    worker.process.client.close()


def count_to_three(steps: list[int], run: jobguard.Run) -> None:
    for step in range((run.last_checkpoint or 0) + 1, 4):
        steps.append(step)
        with suppress(Exception):
            run.checkpoint(step)


def test_a_retry_gets_the_checkpoint_and_success_deletes_it(bench: Bench, worker: Worker) -> None:
    occurrence = bench.plan("digest", "t")

    def first(run: jobguard.Run) -> None:
        assert run.last_checkpoint is None
        run.checkpoint({"after": ["ü", 7]})
        assert run.last_checkpoint is None
        notes_of(worker.task.request).body.retry_at = run.nominal_time

    worker.deliver(occurrence, first)
    assert worker.deliver(occurrence, lambda run: run.last_checkpoint, r=1) == {"after": ["ü", 7]}
    assert (bench.verdict(occurrence).verdict, worker.stored(occurrence)) == (Verdict.RAN, None)


def test_operators_see_the_progress_of_a_run_and_where_it_failed(bench: Bench, worker: Worker) -> None:
    occurrence = bench.plan("digest", "t")
    with Client([bench.store.url], namespace=bench.namespace) as client:

        def body(run: jobguard.Run) -> None:
            run.checkpoint({"id": 7, "password": "s3cr3t"}, done=412, total=1000)
            (going,) = observe.runs(client).items
            assert going.progress
            assert (going.progress.text, going.progress.resumable) == ("412 of 1,000 (41%)", False)
            raise KeyError

        with pytest.raises(KeyError):
            worker.deliver(occurrence, body)
        progress = observe.run(client, run_id(occurrence)).progress
    assert progress
    assert progress.checkpoint == '{"id":7,"password":"••••••"}'


def test_a_body_whose_claim_is_gone_cannot_move_the_checkpoint(bench: Bench, worker: Worker) -> None:
    """Its worker has not noticed yet, so `check` passes."""
    occurrence = bench.plan("digest", "t")

    def body(run: jobguard.Run) -> None:
        run.checkpoint(1)
        bench.client.delete(bench.keys.active(occurrence))
        run.checkpoint(2)

    with pytest.raises(LockLost, match="no checkpoint was stored"):
        worker.deliver(occurrence, body)
    assert worker.value(occurrence) == "1"


def test_a_spared_body_stores_checkpoints_under_the_claim_that_its_worker_wrote_again(
    bench: Bench, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    occurrence = bench.plan("digest", "t")
    key = bench.keys.active(occurrence)

    def body(run: jobguard.Run) -> None:
        run.checkpoint(run.last_checkpoint or 1)
        claim = bench.client.get(key)
        assert claim
        bench.client.delete(key)
        monkeypatch.setattr(worker.process, "lease", lambda: WorkerLease(no_rerun_until=math.inf))
        monkeypatch.setattr("jobguard.body.checkpoints.sleep", lambda _: bench.client.put(key, claim.value))
        run.checkpoint(2)
        assert worker.value(occurrence) == "2"

    worker.deliver(occurrence, body, asks=True)
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_a_body_that_outlives_its_lease_is_left_to_the_next_attempt(
    bench: Bench, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No pool but prefork can stop it, so it ends by an error. That must not become the run's verdict."""
    occurrence = bench.plan("digest", "t")

    def body(run: jobguard.Run) -> None:
        run.checkpoint(run.last_checkpoint or 1)
        bench.client.delete(bench.keys.active(occurrence))
        monkeypatch.setattr(worker.process, "holds", lambda _: False)
        run.checkpoint(2)

    with pytest.raises(LockLost):
        worker.deliver(occurrence, body)
    assert (bench.done(occurrence), worker.value(occurrence)) == (None, "1")


@pytest.mark.parametrize("arrives", ["at once", "after the next one"])
def test_a_write_without_an_answer_never_moves_the_checkpoint_back(
    bench: Bench, worker: Worker, monkeypatch: pytest.MonkeyPatch, arrives: str
) -> None:
    occurrence, client = bench.plan("digest", "t"), worker.process.client
    delayed: list[Callable[[], object]] = []

    def unanswered(*args: Any, **how: Any) -> None:
        monkeypatch.delattr(client, "txn_until_known")
        delayed.append(partial(client.txn_until_known, *args, **how))
        if arrives == "at once":
            delayed[0]()
        raise OutcomeUnknown("no answer")

    def body(run: jobguard.Run) -> str | None:
        vars(client)["txn_until_known"] = unanswered
        run.checkpoint(1)
        run.checkpoint(2)
        delayed[0]()
        return worker.value(occurrence)

    assert worker.deliver(occurrence, body) == "2"
    vars(client).pop("txn_until_known", None)


def test_a_checkpoint_left_by_a_trimmed_run_is_not_resumed(bench: Bench, worker: Worker) -> None:
    """An older beat has trimmed that run's verdict, and an operator backfills its time."""
    occurrence = bench.plan("digest", "t")
    with pytest.raises(ZeroDivisionError):
        worker.deliver(occurrence, lambda run: run.checkpoint(2) or 1 / 0)
    bench.client.delete(bench.keys.done(occurrence))
    bench.client.delete(bench.keys.attempt(occurrence, 1))
    bench.client.delete(bench.keys.cursor("digest"))
    steps: list[int] = []
    worker.deliver(bench.plan("digest", "t"), partial(count_to_three, steps))
    assert (steps, worker.stored(occurrence)) == ([1, 2, 3], None)


def test_an_unfit_value_is_refused_with_what_to_do(bench: Bench, worker: Worker) -> None:
    occurrence = bench.plan("digest", "t")
    unfit: list[tuple[object, Any, str]] = [
        (timedelta(), None, "must be JSON, such as an id or a string: Object of type timedelta"),
        (float("nan"), None, "must be JSON"),
        ("\ud800", None, "must be JSON"),
        ("x" * 4095, None, "may have 4096 bytes as JSON, and this one has 4097: store a position"),
        ((1, 2), None, r"would come back as \[1, 2\]: use lists"),
        ({1: 2}, None, "would come back as {'1': 2}"),
        (1, -1, "done must be a whole number, 0 or more, not -1"),
        (1, 0.5, "done must be a whole number"),
    ]

    def body(run: jobguard.Run) -> str | None:
        run.checkpoint("fit")
        for value, done, why in unfit:
            with pytest.raises(ConfigurationError, match=why):
                run.checkpoint(value, done=done)
        return worker.value(occurrence)

    assert worker.deliver(occurrence, body) == '"fit"'


def test_a_run_costs_two_requests_and_one_more_for_each_checkpoint(
    bench: Bench, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, paths, here = worker.process.client, [], current_thread()
    worker.deliver(bench.plan("warm", "t"), lambda _: None)  # the first one asks for the cluster's id
    call = client._call

    def counted(path: str, *args: Any, **how: Any) -> Any:
        if current_thread() is here:
            paths.append(path)
        return call(path, *args, **how)

    monkeypatch.setattr(client, "_call", counted)
    monkeypatch.setattr(guard, "_SOON_S", 600.0)  # a host that pauses makes the guard ask once more
    worker.deliver(bench.plan("plain", "t"), lambda _: None)
    assert paths == ["/v3/kv/txn"] * 2
    paths.clear()
    worker.deliver(bench.plan("digest", "t"), partial(count_to_three, []))
    assert paths == ["/v3/kv/txn"] * 5


# --- a worker that shuts down ---


def test_a_resumable_body_hands_over_at_each_checkpoint_of_a_worker_that_shuts_down(
    bench: Bench, worker: Worker
) -> None:
    occurrence, steps = bench.plan("digest", "t"), []
    for n in (1, 2, 3):
        with pytest.raises(Ignore, match=f"shutting down; attempt {n + 1} continues"):
            worker.deliver_and_shut_down(occurrence, partial(count_to_three, steps), n)
        assert steps == [*range(1, n + 1)]
    with pytest.raises(Ignore, match="second delivery"):
        worker.deliver(occurrence, partial(count_to_three, steps), 3)
    worker.deliver(occurrence, partial(count_to_three, steps), 4)
    done, attempt = bench.verdict(occurrence), bench.attempt(occurrence, 1)
    assert attempt
    assert (steps, done.verdict, done.n, done.lost) == ([1, 2, 3], Verdict.RAN, 4, 0)
    assert attempt.outcome == "handed over"
    assert worker.task.AsyncResult(attempt.task_id).state == "REVOKED"


def put_hold(bench: Bench, *, ends_in: timedelta = timedelta(hours=1), ended: bool = False) -> None:
    now = datetime.now(UTC)
    hold = Hold(id="1", by="ann", since=now, covers_from=now, until=now + ends_in, ended=ended)
    bench.client.put(bench.keys.key(HOLD, "record"), encode(hold))


def test_a_resumable_body_hands_over_in_a_hold_and_continues_after_it(bench: Bench, worker: Worker) -> None:
    occurrence = bench.plan("digest", "t")
    steps: list[int] = []

    def held_at_once(run: jobguard.Run) -> None:
        put_hold(bench)
        count_to_three(steps, run)

    with pytest.raises(Ignore, match="a deploy holds the jobs; attempt 2 continues"):
        worker.deliver(occurrence, held_at_once)
    (kv,) = bench.client.range(bench.keys.open(occurrence)).kvs
    assert (steps, is_parked(decode(kv.value, Open))) == ([1], True)
    put_hold(bench, ended=True)
    worker.deliver(occurrence, partial(count_to_three, steps), 2)
    done = bench.verdict(occurrence)
    assert (steps, done.verdict, done.lost) == ([1, 2, 3], Verdict.RAN, 0)


@pytest.mark.parametrize("case", ["the hold has expired", "checkpoints only show progress"])
def test_a_hold_does_not_end_a_body_needlessly(bench: Bench, worker: Worker, case: str) -> None:
    occurrence = bench.plan("digest", "t")

    def body(run: jobguard.Run) -> None:
        if case == "the hold has expired":
            put_hold(bench, ends_in=-timedelta(hours=1))
            count_to_three([], run)
        else:
            put_hold(bench)
            run.checkpoint(1)

    worker.deliver(occurrence, body)
    assert (bench.verdict(occurrence).verdict, bench.verdict(occurrence).n) == (Verdict.RAN, 1)


@pytest.mark.parametrize(("batches", "attempts"), [([[1], [2], [3]], 2), ([[1, 2, 3]], 1)])
def test_a_hand_over_follows_a_commit_and_spares_a_body_that_is_one_transaction(
    bench: Bench, worker: Worker, batches: list[list[int]], attempts: int, request: pytest.FixtureRequest
) -> None:
    engine = create_engine("sqlite://")
    request.addfinalizer(engine.dispose)
    occurrence, session = bench.plan("digest", "t"), Session(engine)
    with session.begin():
        session.execute(text("create table paid (invoice)"))

    def pay(run: jobguard.Run) -> None:
        for batch in (each for each in batches if each[0] > (run.last_checkpoint or 0)):
            with session.begin():
                for invoice in batch:
                    session.execute(text(f"insert into paid values ({invoice})"))
                    run.checkpoint(invoice, session=session)

    for n in range(1, attempts + 1):
        with pytest.raises(Ignore) if n < attempts else nullcontext():
            worker.deliver_and_shut_down(occurrence, pay, n)
    assert list(session.scalars(text("select * from paid"))) == [1, 2, 3]
    assert bench.verdict(occurrence).verdict is Verdict.RAN


def test_a_commit_after_the_body_has_ended_stores_nothing(bench: Bench, worker: Worker) -> None:
    occurrence = bench.plan("digest", "t")
    with Session() as session, session.begin():
        worker.deliver(occurrence, lambda run: run.checkpoint(1, session=session))
    assert (bench.verdict(occurrence).verdict, worker.stored(occurrence)) == (Verdict.RAN, None)


@pytest.mark.parametrize("expires", [False, True])
def test_a_short_expiry_does_not_end_a_run_while_its_only_worker_restarts(
    bench: Bench, worker: Worker, expires: bool
) -> None:
    occurrence, now = bench.plan("digest", "t"), bench.client.store_time()

    def body(run: jobguard.Run) -> None:
        worker.task.request.expires = (now + timedelta(seconds=15)).isoformat() if expires else None
        count_to_three([], run)

    with pytest.raises(Ignore, match="attempt 2 continues"):
        worker.deliver_and_shut_down(occurrence, body, 1)
    following = bench.open(occurrence)
    assert following
    # Without an expiry in the record, the beat gives the message that of the job, if it has one.
    assert following.expiry_lasting(now + timedelta(days=1)) if expires else following.expires is None


@pytest.mark.parametrize("swallows", [False, True])
def test_a_body_that_hands_over_has_not_completed_even_if_it_returns(
    bench: Bench, worker: Worker, swallows: bool
) -> None:
    """Otherwise the option `once` would skip the next attempt."""
    occurrence, steps = bench.plan("digest", "t"), []
    worker.task.jobguard = {"once": [], "window": 600}
    option = read_option(worker.task)
    assert option

    def body(run: jobguard.Run) -> None:
        def work() -> None:
            with suppress(BaseException if swallows else Exception):
                count_to_three(steps, run)

        call_limits.run(worker.process, option, worker.task, worker.task.request, "digest", work)

    for n in (1, 2):
        with pytest.raises(Ignore, match="shutting down"):
            worker.deliver_and_shut_down(occurrence, body, n)
    assert (steps, bench.done(occurrence)) == ([1, 2], None)


def test_a_worker_that_shuts_down_passes_the_next_attempt_on(
    bench: Bench, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    occurrence, steps, sent = bench.plan("digest", "t"), [], []
    monkeypatch.setattr(resend, "send", lambda _, ours, *__: sent.append(ours.n) or True)
    worker.process.directory.announce_shutdown()
    for n, why in ((1, "attempt 2 continues"), (2, "left to a worker that is not shutting down")):
        with pytest.raises(Ignore, match=why):
            worker.deliver(occurrence, partial(count_to_three, steps), n)
    assert (steps, sent, bench.attempt(occurrence, 2)) == ([1], [2], None)


def test_a_message_of_the_projects_own_scheduler_is_handed_over(bench: Bench, worker: Worker) -> None:
    worker.process.directory.announce_shutdown()
    with pytest.raises(Ignore, match="attempt 2 continues"):
        worker.deliver(bench.plan("digest", "t", own_call=True), partial(count_to_three, []), own_call=True)


def test_a_body_that_another_worker_could_not_continue_runs_to_its_end(bench: Bench, worker: Worker) -> None:
    worker.process.directory.announce_shutdown()
    reports, other_arguments = bench.plan("reports", "t"), bench.plan("other arguments", "t", r=1)
    worker.deliver(reports, lambda run: run.checkpoint(None, done=1))
    worker.deliver(other_arguments, partial(count_to_three, []), r=1, own_call=True)
    assert {bench.verdict(each).verdict for each in (reports, other_arguments)} == {Verdict.RAN}


def test_without_the_store_a_first_attempt_works_and_a_later_one_does_not_start_over(
    bench: Bench, worker: Worker
) -> None:
    occurrence, steps = bench.plan("digest", "t"), []

    def run_unguarded(n: int) -> None:
        delivery = Delivery.read(worker.task, worker.task.request, header(bench.namespace, occurrence, n))
        RunWithoutStore(worker.process, delivery, "down").call(
            lambda: count_to_three(steps, jobguard.current())
        )

    run_unguarded(1)
    with pytest.raises(Unavailable, match="runs without the store, which has its last checkpoint"):
        run_unguarded(2)
    assert (steps, worker.stored(occurrence)) == ([1, 2, 3], None)


def test_a_window_spares_only_its_jobs_run_of_a_whole_window_later(bench: Bench, worker: Worker) -> None:
    worker.task.jobguard, ran = {"once": [], "window": 600}, []
    option, first = read_option(worker.task), bench.plan("digest", "t").nominal

    def body(job: str, seconds: float, _: jobguard.Run) -> None:
        request, run = worker.task.request, Occurrence(job, first + timedelta(seconds=seconds))
        setattr(request, HEADER, header(bench.namespace, run, 1))
        call_limits.run(worker.process, option, worker.task, request, "digest", lambda: ran.append(seconds))

    runs = ("digest", 0), ("digest", 599), ("digest", 600), ("digest", 1200.5), ("other", 1200)
    for job, seconds in runs:
        with suppress(Ignore):
            worker.deliver(bench.plan(f"after {seconds}", "t"), partial(body, job, seconds))
    assert ran == [0, 600]
