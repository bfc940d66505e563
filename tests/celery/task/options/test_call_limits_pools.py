"""What ends a body in each pool, and which errors only look like it."""

from collections.abc import Iterator

import pytest
import redis
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError

import jobguard
from jobguard.runs.records.run import Verdict
from tests.celery.task.options.fleet import Fleet
from tests.harness.celery_version import needs_celery
from tests.harness.stores import Node
from tests.harness.workers import PATIENCE_S, Bench, until

pytestmark = [pytest.mark.slow, pytest.mark.covers("O6")]


@pytest.fixture(scope="module")
def fleet(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, store: Node, redis_url: str
) -> Iterator[Fleet]:
    """One worker for each pool. The prefork pool has one process."""
    pool: str = request.param
    with redis.Redis.from_url(redis_url) as connection:
        connection.flushdb()
    bench = Bench(tmp_path_factory.mktemp(pool), store, redis_url, namespace=f"optin {pool}")
    try:
        options = ("-P", pool, "-c", "4" if pool == "gevent" else "1")
        worker = bench.worker(*options, app="tests.celery.call_limits_app")
        with bench.caller() as app:
            yield Fleet(bench, worker, app, pool)
    finally:
        bench.close()


def in_pools(*pools: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("fleet", pools, indirect=True, scope="module")


@in_pools("prefork", "solo")
def test_a_body_that_tells_of_another_ones_end_has_failed_and_no_more(fleet: Fleet) -> None:
    """A body may raise WorkerLostError because it waited for a task whose process was killed."""
    bench = fleet.bench
    for number, error in enumerate((TimeLimitExceeded, WorkerLostError)):
        with pytest.raises(error, match="as it must"):
            fleet.send("ending", number, error.__name__).get(PATIENCE_S)
        occurrence = bench.plan(error.__name__, "heard")
        bench.send(occurrence, "heard", 1, error.__name__)
        assert bench.verdict(occurrence).verdict is Verdict.FAILED
        until(lambda n=number: not fleet.locks("ending", n), "the key is free")
    seconds = 2.5 if fleet.pool == "prefork" else 0  # a process that is taken for dead is killed after two
    assert fleet.send("hogging", 1, seconds).get(PATIENCE_S) == "result"


@in_pools("gevent", "solo")
def test_a_body_that_would_end_its_process_fails_alone(fleet: Fleet) -> None:
    """The worker lives, the caller gets the error, and the key is free."""
    with pytest.raises(jobguard.LockLost, match="the body raised SystemExit: as it must"):
        fleet.send("ending", 1, "SystemExit").get(PATIENCE_S)
    until(lambda: not fleet.locks("ending", 1), "the key is free")
    assert fleet.send("again", 1).get(PATIENCE_S) == 4
    assert fleet.send("auto", 1).get(PATIENCE_S) == 2


@in_pools("gevent")
@needs_celery(5, 5, "revoking a running greenlet")
def test_a_revoke_or_a_limit_ends_a_greenlet_and_frees_its_place(fleet: Fleet) -> None:
    running = fleet.send("patient", 1, str(fleet.gate()))
    fleet.started("patient", 1)
    waiting, limited = fleet.send("patient", 1), fleet.send("patient", 1, time_limit=1)
    with pytest.raises(TimeLimitExceeded):
        limited.get(PATIENCE_S)
    until(lambda: fleet.locks("patient", 1)[0].waiters == 1, "it has left the line")
    for revoked in (waiting, running):
        fleet.bench.revoke(revoked.id)
        with pytest.raises(TaskRevokedError):
            revoked.get(PATIENCE_S)
    until(lambda: not fleet.locks("patient", 1), "the key is free")
    assert len(fleet.lines("patient", 1)) == 1
    assert fleet.send("patient", 1).get(PATIENCE_S) == "result"
