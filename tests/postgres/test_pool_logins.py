"""A database that refuses new logins is an urgent problem, although the worker's own connection works."""

from collections.abc import Iterator

import pytest

from jobguard import observe
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory, WorkerLease
from jobguard.celery.worker.pool_logins import PoolLogins
from jobguard.celery.worker.shared import Shared
from jobguard.errors import Unavailable
from jobguard.observe.problems import Kind
from jobguard.settings import Settings
from jobguard.system.clock import boottime
from tests.harness.child_process import in_child
from tests.harness.clocks import HOUR_S
from tests.harness.postgres import PASSWORD, Postgres
from tests.postgres.commands import run

pytestmark = pytest.mark.slow


@pytest.fixture
def worker(own_server: Postgres) -> Iterator[Shared]:
    """A worker's main process, with its connection and its lease."""
    url = own_server.url_of(own_server.new_database(owner="guarded"), f"guarded:{PASSWORD}")
    settings = Settings(endpoints=(url,), timeout=60, session_ttl=HOUR_S)
    shared = Shared(settings, WorkerDirectory.make(), "celery@app1")
    shared.lease = WorkerLease(shared.client.grant(HOUR_S).id, boottime() + HOUR_S, HOUR_S)
    shared.directory.lease_file().write(shared.lease)
    with shared.client:
        yield shared
    shared.directory.remove()


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_WAIT_S", "_ASK_S"):
        monkeypatch.setattr(f"jobguard.celery.worker.pool_logins.{name}", 60)


def fail_to_claim(worker: Shared) -> None:
    def in_pool_process() -> None:
        with pytest.raises(Unavailable):
            PoolProcess(worker.settings, worker.directory).lease_to_claim_on(0.0)

    in_child(in_pool_process)


def problems(worker: Shared) -> list[observe.Concern]:
    return [each for each in observe.status(worker.client).attention if each.kind is Kind.REFUSED_LOGIN]


@pytest.mark.parametrize(
    ("refuse", "allow", "words"),
    [
        ("PASSWORD 'rotated'", f"PASSWORD '{PASSWORD}'", 'password authentication failed for user "guarded"'),
        ("CONNECTION LIMIT 1", "CONNECTION LIMIT -1", 'too many connections for role "guarded"'),
    ],
)
def test_refused_logins_are_a_problem_until_one_works(
    own_server: Postgres, worker: Shared, refuse: str, allow: str, words: str
) -> None:
    logins = PoolLogins(worker)
    with own_server.admin() as admin:
        admin.execute(f"ALTER ROLE guarded {refuse}")
        logins.check()
        assert words not in own_server.said()  # no login is tried without a reason

        fail_to_claim(worker)
        logins.check()
        assert not problems(worker)
        logins.check()
        (problem,) = problems(worker)
        assert (problem.urgent, problem.text.endswith(words)) == (True, True)
        status = run(worker.client.urls[0].replace("guarded@", "postgres@"), "status")
        assert status.exit_code == 1
        assert "runs cannot start on celery@app1" in status.output

        admin.execute(f"ALTER ROLE guarded {allow}")
    logins.check()
    assert not problems(worker)


def test_an_outage_is_not_taken_for_refused_logins(
    own_server: Postgres, worker: Shared, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.worker.pool_logins._ASK_S", 0.1)
    logins = PoolLogins(worker)
    own_server.kill()
    fail_to_claim(worker)
    for _ in range(3):
        logins.check()
    own_server.start()
    own_server.wait_until_ready()
    assert not problems(worker)
    logins.check()
    assert not problems(worker)
