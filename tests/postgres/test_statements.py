"""A run costs the database few statements, and a large transaction costs no more than a small one."""

import signal
from collections.abc import Callable, Iterator
from datetime import timedelta

import pytest

from jobguard import Client
from jobguard.etcd import wire
from jobguard.etcd.txn import compare_absent, delete_op, get_op, put_op
from jobguard.runs import claim_endings, claims
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Attempt, Verdict
from tests.celery.stage import START, Stage, job
from tests.harness import postgres
from tests.harness.postgres import Postgres
from tests.postgres.conftest import Admin, value

pytestmark = pytest.mark.slow

# Otherwise the counts would depend on the time between two requests.
NO_UPKEEP = """CREATE OR REPLACE FUNCTION jobguard.needs_upkeep(pulse_s double precision) RETURNS boolean
LANGUAGE plpgsql AS 'BEGIN RETURN false; END'"""
STATEMENTS = """
SELECT ARRAY[sum(calls) FILTER (WHERE toplevel), sum(calls) FILTER (WHERE NOT toplevel)]::int[]
FROM pg_stat_statements WHERE userid = 'app'::regrole AND query NOT LIKE 'LOCK %'"""  # some releases count it
NEXT_ID = "SELECT pg_current_xact_id()::text::bigint"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Postgres]:
    with postgres.server(tmp_path_factory.mktemp("counting")) as started:
        started.kill(signal.SIGINT)
        started.command += ["--shared_preload_libraries=pg_stat_statements", "--pg_stat_statements.track=all"]
        started.command.append("--autovacuum=off")  # it takes transaction ids
        started.start()
        started.wait_until_ready()
        yield started


@pytest.fixture(autouse=True)
def counting(client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.postgres.repeats.STILL_S", 3600.0)
    client.put("k", "v")
    admin.execute(f"CREATE EXTENSION pg_stat_statements; {NO_UPKEEP}")


def cost(admin: Admin, work: Callable[[], object]) -> dict[str, int]:
    admin.execute("SELECT pg_stat_statements_reset()")
    first = value(admin, NEXT_ID)
    work()
    sent, inner = value(admin, STATEMENTS)
    return {"sent": sent, "in functions": inner, "transaction ids": value(admin, NEXT_ID) - first - 1}


def test_the_statements_of_a_claim_and_its_outcome(client: Client, admin: Admin) -> None:
    stage, lease = Stage(client, Keys(client.namespace)), client.grant(3600).id
    leader = stage.term(job())
    stage.at(60)
    leader.plan_due()

    def run() -> None:
        due = Occurrence("work", START + timedelta(minutes=1))
        attempt = Attempt(n=1, r=0, host="h1", pid=1, nonce="nonce", since=stage.now)
        claimed = claims.claim(stage.keys, due, attempt, lease=lease, overlap="skip").send(client)
        assert isinstance(claimed, claims.Claimed)
        done = claimed.open.record.ended(Verdict.RAN, nonce=attempt.nonce, finished=stage.now)
        claim_endings.finish(stage.keys, due, token=claimed.token, done=done, attempt=attempt).send(client)

    assert cost(admin, run) == {"sent": 12, "in functions": 8, "transaction ids": 2}


def test_a_single_endpoint_is_not_asked_who_leads(client: Client, admin: Admin) -> None:
    assert not cost(admin, lambda: client.prefer_leader(60))["sent"]


def test_a_batch_costs_as_many_statements_as_one_of_its_transactions(client: Client, admin: Admin) -> None:
    def send(keys: list[str]) -> None:
        batch = [
            wire.TxnRequest(
                compare=(compare_absent(key),),
                success=(put_op(key, "v"), delete_op(f"{key}/old"), get_op("k")),
                failure=(get_op(key),),
            )
            for key in keys
        ]
        client.txn(success=[wire.RequestOp(request_txn=each) for each in batch])

    assert cost(admin, lambda: send([f"job{n}" for n in range(60)])) == cost(admin, lambda: send(["one"]))
    assert client.range("job59").kvs[0].value == b"v"


def test_a_request_that_must_wait_for_upkeep_is_carried_out_once(client: Client, admin: Admin) -> None:
    admin.execute(NO_UPKEEP.replace("false", "true"))
    admin.execute("UPDATE jobguard.pulse SET at = now() - interval '1 hour'")
    assert cost(admin, lambda: client.put("k", "w"))["sent"] == 6 + 11
    assert value(admin, "SELECT version FROM jobguard.keys") == 2
    assert value(admin, "SELECT at > now() - interval '1 hour' FROM jobguard.pulse")
