"""Keys go from a real etcd into our store and back, without those of leases, and replace nothing unasked."""

import json
from collections.abc import Callable, Iterator

import pytest

from jobguard import Client, observe, schedules
from jobguard.history.summarise import catch_up
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.job_summary import Summarised
from tests.cli.conftest import Run
from tests.harness.ports import free_ports
from tests.harness.sample_records import NOT_SOON, done, ended, put
from tests.harness.stores import Cluster, Kind


@pytest.fixture
def source(kind: Kind, stores: Callable[[Kind], Cluster]) -> Iterator[Client]:
    """The store of the other kind."""
    with Client(stores("etcd-now" if kind == "jobguard" else "jobguard").endpoints, timeout=30) as source:
        yield source


@pytest.mark.slow
def test_keys_come_over_after_a_preview(source: Client, client: Client, run: Run, kind: Kind) -> None:
    wanted = {f"/from {kind}/{number:04}".encode(): b"\xff" * 30_000 for number in range(150)}
    for key, value in wanted.items():
        source.put(key, value)
    with source.session() as session:
        source.put(f"/from {kind}/lock", "held", session.lease_id)
        command = ("store", "import", "--from", ",".join(source.urls), "--prefix", f"/from {kind}/")
        preview = run(*command)
        assert preview.stdout.splitlines() == [
            "KEYS",
            "150   would be added",
            "1     belong to leases, and stay behind",
        ]
        assert "fencing tokens start over" in preview.stderr
        assert not client.prefix(f"/from {kind}/").kvs, "a preview writes nothing"
        assert run(*command, "--yes").exit_code == 0
    assert {kv.key: kv.value for kv in client.prefix(f"/from {kind}/").kvs} == wanted

    client.put(f"/from {kind}/0007", "ours")
    source.put(f"/from {kind}/new", "")
    refused = run(*command, "--yes")
    assert refused.exit_code == 2
    assert f"/from {kind}/0007 would be replaced: --overwrite does it" in refused.stderr
    assert not client.get(f"/from {kind}/new"), "nothing was written"
    told = json.loads(run(*command, "--yes", "--overwrite", "-o", "json").stdout)
    assert told == {"missing": 1, "same": 149, "leased": 0, "differ": [f"/from {kind}/0007"]}
    assert json.loads(run(*command, "-o", "json").stdout) == {
        "missing": 0,
        "same": 151,
        "leased": 0,
        "differ": [],
    }


def add_digest(client: Client) -> None:
    actor = schedules.Actor(by="ann", via="test", reason="asked for")
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=actor)


def digest(client: Client) -> tuple[str, dict[str, int]]:
    job = observe.health_of(client, "digest")
    return job.state, job.ended


@pytest.mark.slow
@pytest.mark.parametrize("is_ahead", [True, False], ids=["from higher revisions", "to higher revisions"])
def test_after_a_move_each_verdict_counts_once(
    source: Client, client: Client, run: Run, is_ahead: bool
) -> None:
    with Client(source.urls, namespace=client.namespace, timeout=30) as old:
        higher, lower = (old, client) if is_ahead else (client, old)
        for _ in range(lower.put("/ahead", "").revision - higher.put("/ahead", "").revision + 30):
            higher.put("/ahead", "")
        add_digest(old)
        ended(old, done("digest", 50))
        catch_up(old)
        ended(old, done("digest", 40, Verdict.FAILED))  # the beat stops before it has counted this one
    command = ("store", "import", "--from", ",".join(source.urls), "--prefix", client.key() + "/", "--yes")
    for _ in range(2):  # it may be repeated
        assert run(*command).exit_code == 0
        assert digest(client) == ("failed", {"ran": 1, "failed": 1})
    catch_up(client)
    ended(client, done("digest", 30, Verdict.LOST))
    assert digest(client) == ("lost", {"ran": 1, "failed": 1, "lost": 1})
    assert "digest: lost since" in run("status").stdout


def test_verdicts_count_in_a_store_to_which_a_former_release_has_copied(client: Client) -> None:
    add_digest(client)
    put(client, Keys(client.namespace).summarised(), Summarised(revision=10**15))
    ended(client, done("digest", 40, Verdict.FAILED))
    assert digest(client) == ("failed", {"failed": 1})
    catch_up(client)
    assert client.get(Keys(client.namespace).summary("digest"))
    assert digest(client) == ("failed", {"failed": 1})


def test_a_store_is_not_copied_into_itself(client: Client, run: Run) -> None:
    """Otherwise all keys would be there already, as after a copy."""
    told = run("store", "import", "--from", client.urls[0], "--prefix", "")
    assert (told.exit_code, told.stdout) == (2, "")
    assert f"{client.urls[0]} is the store to copy from and the one to copy to" in told.stderr


def test_a_source_that_is_gone_is_named_at_once(run: Run) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    told = run("store", "import", "--from", url, "--prefix", "")  # may wait 30 s for a store
    assert told.exit_code == 6
    assert told.stderr == (
        f"Error: The store to copy from does not answer: {url}: Connection refused. "
        "Check that it is running, and that its addresses are right.\n"
    )
