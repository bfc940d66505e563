"""The programs for ten servers in docs/locks.md, each started as a reader would, and checked by mypy."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from jobguard import Config
from jobguard.client import Client, delete_op
from jobguard.lock import holders
from jobguard.system.clock import boottime
from tests.harness.source_tree import ROOT
from tests.harness.stores import Cluster, eventually
from tests.manual.ten_servers import PROGRAMS

LEAD, ASK, CONNECT, REPORT, BACKUP = PROGRAMS
# The programs use the default.
TTL = 15

Start = Callable[[str], "subprocess.Popen[str]"]


@pytest.fixture
def start(client: Client) -> Iterator[Start]:
    with servers_of(client) as run:
        yield run


@contextmanager
def servers_of(client: Client) -> Iterator[Start]:
    """Start a program as on another server, with the settings that the page names."""
    environment = {
        **os.environ,
        "JOBGUARD_ENDPOINTS": ",".join(client.urls),
        "JOBGUARD_NAMESPACE": client.namespace,
        "JOBGUARD_TIMEOUT": "30",
    }
    with ExitStack() as stack:

        def run(program: str) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, env=environment, cwd=ROOT
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield run


def said(process: subprocess.Popen[str]) -> str:
    return process.communicate(timeout=100)[0].strip()


def test_every_program_is_short() -> None:
    assert max(len(program.splitlines()) for program in PROGRAMS) <= 13


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_one_server_leads_and_the_next_follows_it(client: Client, start: Start) -> None:
    assert said(start(ASK)) == "no leader"
    servers = [start(LEAD), start(LEAD)]
    (queue,) = eventually(
        lambda: [each for each in holders(client, kind="election") if each.waiters], within=100
    )
    first, second = sorted(servers, key=lambda each: each.pid != queue.holder.contender.pid)
    assert first.stdout
    assert second.stdout
    assert first.stdout.readline() == "this server imports\n"
    assert said(start(ASK)) == socket.gethostname()
    first.kill()
    client.revoke(queue.holder.lease)  # instead of waiting for its end
    assert second.stdout.readline() == "this server imports\n"


def election_of_readme() -> str:
    blocks = re.findall(r"^```python\n(.*?)^```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    (election,) = (block for block in blocks if "with election" in block)
    works = 'print("this server imports", flush=True); time.sleep(1)'
    return f"import jobguard\nclient = jobguard.client()\n{election.replace('import_next_batch()', works)}"


@pytest.mark.slow
@pytest.mark.needs_a_server
@pytest.mark.parametrize("program", [LEAD, election_of_readme()], ids=["locks.md", "README.md"])
def test_a_leader_resigns_at_sigterm(client: Client, start: Start, program: str) -> None:
    leader = start(program)
    assert leader.stdout
    assert leader.stdout.readline() == "this server imports\n"
    leader.terminate()
    said(leader)
    assert holders(client, kind="election") == []


@pytest.mark.slow
def test_a_server_that_starts_in_an_outage_leads_after_it(own_store: Cluster) -> None:
    own_store.crash()
    with Client(own_store.endpoints) as client, servers_of(client) as start:
        server = start(f"import os; os.environ['JOBGUARD_TIMEOUT'] = '2'\n{LEAD}")
        assert server.stdout
        assert server.stdout.readline().startswith("the store is down")
        own_store.nodes[0].start()
        assert "this server imports\n" in server.stdout


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_every_server_knows_the_databases_address(client: Client, start: Start) -> None:
    Config("db", client)["host"] = "db1.example.org"
    assert said(start(CONNECT)) == "connecting to db1.example.org"


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_servers_make_reports_one_at_a_time(client: Client, start: Start) -> None:
    with client.lock("reports"):
        servers = [start(REPORT), start(REPORT)]
        eventually(lambda: len(holders(client)[0].waiters) == 2, within=100)
    assert [said(each) for each in servers] == ["making reports"] * 2


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_one_server_makes_the_backup(start: Start) -> None:
    assert sorted(map(said, [start(BACKUP), start(BACKUP)])) == ["", "backing up"]


@pytest.mark.slow
def test_the_servers_outlast_an_outage_that_ends_their_leases(own_store: Cluster) -> None:
    with Client(own_store.endpoints, timeout=30) as client, servers_of(client) as start:
        client.put(client.key("locks", "reports", "other"), "")
        candidates, reporter = [start(LEAD), start(LEAD)], start(REPORT)
        eventually(lambda: any(each.waiters for each in holders(client, kind="election")), within=100)
        eventually(lambda: holders(client)[0].waiters, within=100)
        before = client.put(client.key("mark"), "").revision
        own_store.crash()
        over = boottime() + TTL + 1
        eventually(lambda: boottime() > over, within=100)
        own_store.nodes[0].start()
        own_store.wait_healthy()
        client.txn_until_known((), (delete_op(client.key("locks", "reports", "other")),))
        assert (said(reporter), reporter.returncode) == ("making reports", 0)

        def has_new_leader() -> bool:
            queues = holders(client, kind="election")
            return any(each.holder.token > before and each.waiters for each in queues)

        eventually(has_new_leader, within=100)
        assert [each.poll() for each in candidates] == [None, None]
