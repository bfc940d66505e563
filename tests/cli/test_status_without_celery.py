"""A team that uses only locks, elections or configuration needs no beat. A wrong setting still fails."""

from collections.abc import Callable

import pytest
from click.testing import Result

from jobguard import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import NOTIFY
from tests.harness.sample_records import worker

Run = Callable[..., Result]

CONFIG = ("config", "db", "host")
LOCK = ("locks", "reports", "1f", "nonce")
ELECTION = ("elections", "importer", "1f", "nonce")
HOLDER = '{"host":"h1","pid":1,"since":"2026-11-24T02:00:00Z"}'


@pytest.mark.parametrize("key", [CONFIG, LOCK, ELECTION], ids=lambda key: key[0])
def test_a_namespace_that_never_had_celery_has_no_jobs(
    client: Client, run: Run, key: tuple[str, ...]
) -> None:
    client.put(client.key(*key), HOLDER, client.grant(600).id)
    status = run("status")
    assert status.stdout == "This namespace has no scheduled jobs, only locks, elections or configuration.\n"
    assert status.exit_code == 0


@pytest.mark.parametrize(
    "case", ["empty", "a web UI with alarms", "a worker", "a former worker", "a former beat"]
)
def test_any_other_namespace_needs_a_beat(client: Client, run: Run, case: str) -> None:
    keys = Keys(client.namespace)
    lease = client.grant(600).id
    match case:
        case "a web UI with alarms":
            client.put(client.key("elections", NOTIFY, "1f", "nonce"), HOLDER, lease)
        case "a worker":
            client.put(client.key(*CONFIG), "1")
            worker(client, "prefork", lease=lease)
        case "a former worker" | "a former beat":
            client.put(client.key(*CONFIG), "1")
            client.put(keys.joins() if case == "a former worker" else keys.deploy(), '{"v":1}')
    status = run("status")
    assert (status.exit_code, status.stdout.splitlines()[0]) == (1, "No beat leads, so no job is planned.")
