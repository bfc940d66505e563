"""A body that runs past the guard: its run ends as unclaimed, and no other run does."""

import os
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.exceptions import Ignore, Reject, Retry
from celery.worker.request import Request, create_request_cls

from jobguard.celery.task.messages.delivery import Delivery, Dropped
from jobguard.celery.task.messages.message_fate import Death
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.worker.claims import unclaimed_runs
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import guarded_request
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.doctor.celery_app import escaping_tasks
from jobguard.runs import claims
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import header
from jobguard.runs.records.run import Attempt, Open, Verdict
from jobguard.runs.records.worker import Worker
from jobguard.settings import Settings
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.covers("C15")

POOL_PROCESS = 4242
MESSAGE = SimpleNamespace(
    headers={}, delivery_info={}, properties={}, content_type="application/json", content_encoding="utf-8"
)


def deliver(main: MainProcess, bench: Bench, occurrence: Occurrence, retries: int = 0, **more: str) -> Any:
    """Make a request as Celery does when a pool process has taken the message."""
    app = Celery(set_as_current=False, broker="memory://")

    @app.task(name="t", shared=False)  # type: ignore[untyped-decorator]
    def task() -> None: ...

    pool = SimpleNamespace(apply_async=None)
    made = create_request_cls(guarded_request(Request, main), task, pool, "w1@test", None, app=app)
    told = header(bench.namespace, occurrence, 1)
    headers = {"id": "1", "task": "t", "retries": retries, "jobguard": told, **more}
    return made(
        MESSAGE,
        app=app,
        task=task,
        headers=headers,
        hostname="w1@test",
        body=([], {}, {}),
        decoded=True,
        on_ack=print,
    )


def end(request: Any, error: Exception | None = None) -> None:
    """Report the end of the body as the pool does."""
    request.on_accepted(POOL_PROCESS, 0.0)
    if error is None:
        request.on_success((0, "its result", 0.1))
        return
    try:
        raise error
    except type(error):
        request.on_success((1, ExceptionInfo(), 0.1))


def opened(bench: Bench, occurrence: Occurrence) -> Open | None:
    found = bench.client.get(bench.keys.open(occurrence))
    return decode(found.value, Open) if found else None


@pytest.mark.parametrize("error", [None, ValueError("it failed"), Ignore(), Reject("no", requeue=False)])
def test_a_run_whose_body_had_no_claim_ends_as_unclaimed(
    main: MainProcess, bench: Bench, error: Exception | None
) -> None:
    occurrence = bench.plan("escaped", "t")
    end(deliver(main, bench, occurrence), error)
    verdict = bench.verdict(occurrence)
    assert verdict.verdict is Verdict.UNCLAIMED
    assert verdict.reason == "its body ran past the guard on w1@test, so it is not known how it ended"
    assert opened(bench, occurrence) is None

    def told() -> bool:
        found = bench.client.get(bench.keys.worker("w1@test"))
        return found is not None and decode(found.value, Worker).escaping == ("t",)

    until(told, "the worker's entry names the task")


def test_a_message_that_a_library_takes_out_of_celerys_hands_is_noted_too(
    main: MainProcess, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The library acknowledges by itself and has its own way to the pool, so Celery sees no end."""
    monkeypatch.setattr(unclaimed_runs, "UNSEEN_S", 0.1)
    occurrence = bench.plan("escaped", "t")
    deliver(main, bench, occurrence).acknowledge()
    assert bench.verdict(occurrence).verdict is Verdict.UNCLAIMED


def test_a_message_that_the_guard_has_dropped_has_not_run_past_it(main: MainProcess, bench: Bench) -> None:
    """Its process may have had no way to note that it guards the task."""
    dropped, escaped = bench.plan("dropped", "t"), bench.plan("escaped", "t")
    end(deliver(main, bench, dropped), Dropped("no files"))
    end(deliver(main, bench, escaped))
    bench.verdict(escaped)
    assert opened(bench, dropped) is not None


def test_a_message_that_celery_discards_has_not_run_past_the_guard(
    main: MainProcess, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery acknowledges an expired or revoked message itself. `on_revoked` ends its run.

    If that took two seconds, as when the store was away, the worker said that the task ran past the guard.
    """
    monkeypatch.setattr(unclaimed_runs, "UNSEEN_S", 0.1)
    discarded, taken = bench.plan("discarded", "t"), bench.plan("taken", "t")
    deliver(main, bench, discarded)._announce_revoked("expired", False, None, True)
    deliver(main, bench, taken).acknowledge()
    bench.verdict(taken)
    assert opened(bench, discarded) is not None


def test_a_retry_of_such_a_body_is_not_sent_by_a_beat_and_ends_the_run(
    main: MainProcess, bench: Bench
) -> None:
    occurrence = bench.plan("escaped", "t")
    end(deliver(main, bench, occurrence), Retry())
    until(lambda: (opened(bench, occurrence) or Open).unguarded == "w1@test", "no beat sends it again")
    end(deliver(main, bench, occurrence, retries=1))
    assert (bench.verdict(occurrence).verdict, bench.verdict(occurrence).r) == (Verdict.UNCLAIMED, 1)


def test_such_a_body_whose_process_dies_is_not_started_again(main: MainProcess, bench: Bench) -> None:
    """It may have begun without a report. If it were guarded, we would know, and send its message again."""
    main.unclaimed_runs.tasks = ("t",)
    occurrence, told = bench.plan("escaped", "t"), list[object]()
    request = deliver(main, bench, occurrence)
    ours = Delivery.of(request.task, request._context)
    main.reaper.process_ended(None, ours, Verdict.LOST, "killed", told.append)
    assert bench.verdict(occurrence).verdict is Verdict.UNCLAIMED
    until(lambda: told, "Celery goes on")
    assert told == [(Death.OTHERWISE, ours)]


def test_the_doctor_names_such_tasks() -> None:
    known = advertisement("w1@test", "prefork", 1)
    assert not list(escaping_tasks({"w1@test": known}))
    (finding,) = escaping_tasks({"w1@test": msgspec.structs.replace(known, escaping=("t",))})
    assert finding.text.startswith("t ran past the guard on w1@test: ")


def test_what_was_guarded_is_left_alone(main: MainProcess, bench: Bench, caplog: Any) -> None:
    """These were claimed, rejected, returned to the broker, or planned in another store or namespace."""
    claimed, refused, back = (bench.plan(each, "t") for each in ("claimed", "refused", "back"))
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="a", since=claimed.nominal)
    lease = bench.client.grant(60).id
    step = claims.claim(bench.keys, claimed, attempt, lease=lease)
    assert isinstance(step.read(bench.client.txn(step.compare, step.success, step.failure)), claims.Claimed)
    end(deliver(main, bench, claimed))
    end(deliver(main, bench, back), Reject("later", requeue=True))
    elsewhere = bench.plan("elsewhere", "t")
    foreign = deliver(main, bench, elsewhere)
    foreign.request_dict["jobguard"]["identity"] = "of another store"
    end(foreign)
    stranger = Occurrence("of another namespace", claimed.nominal)
    foreign = deliver(main, bench, stranger)
    foreign.request_dict["jobguard"]["ns"] = "another"
    end(foreign)
    main.shared.directory.mark_guarded(POOL_PROCESS, "t")
    end(deliver(main, bench, refused), Ignore())
    done = []
    main.shared.background.add(lambda: done.append(1))
    until(lambda: done, "whatever was to do before is done")
    assert opened(bench, claimed)
    assert opened(bench, refused)
    assert opened(bench, back)
    assert opened(bench, elsewhere)
    assert bench.client.get(bench.keys.done(stranger)) is None
    assert "past the guard" not in caplog.text


def test_a_body_in_a_greenlet_is_guarded_by_the_workers_own_process(
    main: MainProcess, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery gives the greenlet's id in place of the process's."""
    main.shared.directory.mark_guarded(os.getpid(), "t")
    refused, added = deliver(main, bench, bench.plan("refused", "t")), list[object]()
    monkeypatch.setattr(main.shared.background, "add", lambda *work: added.append(work))
    end(refused, Ignore())
    assert added == []


def test_a_guarded_task_is_known_under_a_shadow_name(main: MainProcess, bench: Bench) -> None:
    """A run that the guard had left open, for example to wait for its turn, ended as unclaimed."""
    main.shared.directory.mark_guarded(POOL_PROCESS, "t")
    waiting, done = bench.plan("waiting", "t"), []
    end(deliver(main, bench, waiting, shadow="nightly report"), Ignore())
    main.shared.background.add(lambda: done.append(1))
    until(lambda: done, "whatever was to do before is done")
    assert bench.done(waiting) is None


def test_a_process_says_once_what_it_guards(main: MainProcess, bench: Bench) -> None:
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace)
    process = PoolProcess(settings, main.shared.directory)
    process.mark_guarded("a/strange ☃ name" * 20)
    assert main.shared.directory.is_guarded(os.getpid(), "a/strange ☃ name" * 20)
    assert main.shared.directory.is_guarded(None, "a/strange ☃ name" * 20)
    main.shared.directory.forget(os.getpid())
    assert not main.shared.directory.is_guarded(None, "a/strange ☃ name" * 20)
    process.client.close()
