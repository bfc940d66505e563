"""A database that reads but cannot commit is down."""

from collections.abc import Iterator

import pytest

from jobguard import Client
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.etcd.probe import probe_store
from jobguard.etcd.txn import put_op
from tests.harness.postgres import Postgres
from tests.harness.stores import eventually
from tests.postgres.commands import run
from tests.postgres.conftest import value
from tests.postgres.standby import set_standby

pytestmark = pytest.mark.slow

WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture
def stalled(own_server: Postgres) -> Iterator[Client]:
    """The client of a database in which a commit waits for a standby that does not exist."""

    def has_stalled() -> bool:
        try:
            client.txn_until_known(success=(put_op("k", "v"),), timeout=0.5)
        except OutcomeUnknown, Unavailable:
            with own_server.admin() as admin:
                return bool(value(admin, WAITING))
        return False

    with Client(own_server.url, timeout=60) as client:
        client.put("k", "v")
        set_standby(own_server, "absent")
        eventually(has_stalled, 60, "a commit waits for the standby")
        yield client


def test_the_store_is_down_while_its_synchronous_standby_is_absent(
    own_server: Postgres, stalled: Client
) -> None:
    assert stalled.get("k")
    with pytest.raises(Unavailable):
        probe_store(stalled, 0.5)
    assert "The store does not answer" in run(own_server.url, "status", timeout="0.5").output
    assert "commits wait for a synchronous standby" in run(own_server.url, "doctor").output
    set_standby(own_server, "")
    revision = stalled.put("k", "w").revision
    probe_store(stalled)
    assert stalled.range("k").revision == revision
    assert "synchronous standby" not in run(own_server.url, "doctor").output
    assert "The store" not in run(own_server.url, "status").output
