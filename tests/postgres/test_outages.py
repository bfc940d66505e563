"""An outage ends no lease, no token repeats, and a store that may have lost writes is a new cluster."""

import signal
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
import time_machine

from jobguard import Client, observe
from jobguard.errors import Compacted, Unavailable
from jobguard.hosts.start import Start
from jobguard.observe.problems import STORE, Kind
from tests.harness.patience import in_time
from tests.harness.postgres import Postgres, pgbouncer
from tests.harness.stores import eventually
from tests.postgres.commands import OF_NODES, run
from tests.postgres.conftest import Admin, let_the_wait_end

TWO_HOURS_PASS = """
UPDATE jobguard.leases SET expires = expires - interval '2 h';
UPDATE jobguard.pulse SET at = at - interval '2 h'
"""


def another_process(server: Postgres) -> Client:
    """Return a client that shares nothing with earlier ones, because its URL differs."""
    return Client(f"{server.url}?application_name=another", timeout=60)


def test_a_silence_ends_no_lease_unless_it_was_not_renewed_since_the_last_one(
    client: Client, admin: Admin
) -> None:
    renewed, abandoned = client.grant(3600).id, client.grant(3600).id
    term = client.put("k", "v", abandoned).term
    admin.execute(TWO_HOURS_PASS)
    assert client.range("k").term > term
    assert client.time_to_live(abandoned).TTL > 0
    assert client.keepalive(renewed)
    admin.execute(TWO_HOURS_PASS)
    assert client.get("k") is None
    assert client.keepalive(renewed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", [signal.SIGQUIT, pytest.param(signal.SIGINT, marks=pytest.mark.release)], ids=["crash", "restart"]
)
def test_a_restart_keeps_the_cluster_its_leases_and_its_watches(own_server: Postgres, how: int) -> None:
    with Client(own_server.url, timeout=60) as client:
        before = client.put("k", "v", client.grant(3600).id)
        with client.watch("k") as watch:
            with own_server.admin() as admin:
                admin.execute("UPDATE jobguard.leases SET expires = now(), excused = true")
            own_server.kill(how)
            own_server.start()
            own_server.wait_until_ready()
            assert client.time_to_live(client.range("k").kvs[0].lease).TTL > 0
            after = client.put("k", "w")
            assert after.cluster_id == before.cluster_id
            batch = in_time(watch.poll(60))
            assert batch.revision == after.revision > before.revision


@pytest.mark.slow
def test_a_promoted_standby_that_lagged_is_a_new_cluster_with_higher_tokens(own_server: Postgres) -> None:
    with Client(own_server.url, timeout=60) as client, another_process(own_server) as newcomer:
        client.put("k", "replicated")
        lagging = own_server.snapshot()
        lost = client.put("k", "lost")
        with client.watch("k") as watch:
            own_server.go_back_to(lagging, as_standby=True)
            with pytest.raises(Unavailable, match="read-only: either it is a replica"):
                client.status(own_server.url)
            assert "the URL leads to a read-only replica" in run(own_server.url, "doctor").output
            with own_server.admin() as admin:
                admin.execute("SELECT pg_promote()")
            found = newcomer.range("k")
            assert found.kvs[0].value == b"replicated"
            assert found.cluster_id != lost.cluster_id
            assert newcomer.put("k", "new").revision > lost.revision
            with pytest.raises(Compacted):
                watch.poll(60)
        assert client.range("k").cluster_id == found.cluster_id
        assert client.store_replaced_at


@pytest.mark.release
def test_a_disk_that_was_put_back_repeats_no_token_and_a_witness_starts_a_new_cluster(
    own_server: Postgres,
) -> None:
    with Client(own_server.url, timeout=60) as witness, another_process(own_server) as newcomer:
        witness.put("k", "saved")
        snapshot = own_server.snapshot()
        lost = witness.put("k", "lost")
        own_server.go_back_to(snapshot)
        unaware = newcomer.put("k", "new")
        assert unaware.cluster_id == lost.cluster_id
        assert unaware.revision > lost.revision
        assert witness.range("k").cluster_id != lost.cluster_id


@pytest.mark.release
def test_a_promoted_synchronous_standby_keeps_the_cluster_its_leases_and_its_watches(
    own_server: Postgres,
) -> None:
    with Client(own_server.url, timeout=60) as client, client.watch("k") as watch:
        before = client.put("k", "v", client.grant(3600).id)
        in_time(watch.poll(60))
        own_server.promote(own_server.crash_with_synchronous_standby())
        assert client.keepalive(client.range("k").kvs[0].lease)
        after = client.put("k", "w")
        assert after.cluster_id == before.cluster_id
        batch = in_time(watch.poll(60))
        assert batch.revision == after.revision > before.revision
    assert run(own_server.url, "cluster status").output.count("\n") == 1


@pytest.mark.release
def test_a_write_that_pgbouncer_cannot_pass_on_is_known_not_to_be_done(own_server: Postgres) -> None:
    with pgbouncer(own_server, "app") as pooler:
        with Client(pooler.url, timeout=60) as client:
            client.put("k", "v")
        own_server.kill()
        with pytest.raises(Unavailable), Client(pooler.url, timeout=1) as client:
            client.put("k", "w")


def fail_over(admin: Admin) -> None:
    """Leave the tables as a promoted standby finds them."""
    admin.execute("DELETE FROM jobguard.pulse; UPDATE jobguard.store SET origin = 'another timeline'")


def knock(client: Client) -> None:
    with pytest.raises(Unavailable, match="seconds to learn whether writes were lost"):
        client.status(client.urls[0])


@pytest.fixture
def newcomer(url: str) -> Iterator[Client]:
    with Client(f"{url}?application_name=another", timeout=60) as client:
        yield client


@pytest.mark.parametrize(("pause_s", "is_kept"), [(3600, True), (0, False)], ids=["at work", "idle"])
def test_only_a_client_that_was_at_work_vouches_for_a_failover(
    client: Client,
    newcomer: Client,
    admin: Admin,
    monkeypatch: pytest.MonkeyPatch,
    pause_s: int,
    is_kept: bool,
) -> None:
    monkeypatch.setattr("jobguard.postgres.database.WITNESS_PAUSE_S", pause_s)
    before = client.put("k", "v", client.grant(3600).id)
    fail_over(admin)
    knock(newcomer)
    knock(client)
    let_the_wait_end(admin)
    assert (newcomer.range("k").cluster_id == before.cluster_id) is is_kept


def test_no_request_is_served_before_another_client_can_contradict_a_witness(
    client: Client, newcomer: Client, admin: Admin
) -> None:
    before = client.put("k", "v", client.grant(3600).id)
    lost = newcomer.put("claim", "lost")
    admin.execute(f"DELETE FROM jobguard.changes WHERE revision = {lost.revision}")
    fail_over(admin)
    knock(client)
    after = newcomer.put("claim", "new")
    assert after.cluster_id != before.cluster_id
    assert after.revision > lost.revision


def test_a_server_that_hides_its_timeline_needs_a_witness_after_each_restart(
    client: Client, newcomer: Client, admin: Admin
) -> None:
    admin.execute("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
    before = client.put("k", "v")
    admin.execute("DELETE FROM jobguard.pulse")  # as a crash does
    assert client.range("k").cluster_id == before.cluster_id
    admin.execute("DELETE FROM jobguard.pulse")
    assert newcomer.range("k").cluster_id != before.cluster_id


@pytest.mark.slow
def test_each_loss_of_writes_is_reported_until_it_is_acknowledged(
    url: str, client: Client, admin: Admin
) -> None:
    def problems() -> list[Kind]:
        return [each.kind for each in observe.status(client).attention if each.kind.row.part is STORE]

    assert problems() == []
    for _ in range(2):
        admin.execute("SELECT jobguard.start_new_cluster()")
        assert problems() == [Kind.LOST_WRITES]
        for line in ("status", "cluster status", "doctor"):
            said = run(url, line).output
            assert "a failover to a standby that lagged" in said
            assert not OF_NODES.search(said)
        assert run(url, 'acknowledge "lost writes"').exit_code == 0
        assert problems() == []


@pytest.mark.parametrize(("failover", "result"), [("01:00", "ran"), ("02:05", None)])
def test_a_late_call_runs_unless_it_was_due_before_a_failover(
    client: Client, admin: Admin, failover: str, result: str | None
) -> None:
    backup = client.once("backup", cron="0 2 * * *", zone="UTC")(lambda: "ran")
    first = datetime(2020, 1, 1, 2, tzinfo=UTC)
    with time_machine.travel(first) as clock, patch.object(Start, "_check_clock"):
        assert backup() == "ran"
        admin.execute("SELECT jobguard.start_new_cluster()")
        admin.execute("UPDATE jobguard.store SET began = %s", [f"2020-01-02 {failover}Z"])
        clock.shift(timedelta(days=1, minutes=10))
        assert backup() == result


def test_an_operator_starts_a_new_cluster_and_its_sessions_are_lost(client: Client, admin: Admin) -> None:
    with client.session(ttl=3) as session:
        admin.execute("SELECT jobguard.start_new_cluster()")
        eventually(lambda: session.why_lost, what="the session is lost")
