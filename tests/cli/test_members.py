"""`jobguard cluster member` does the same on our store and on a real etcd."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard.cli import main
from jobguard.cli.cluster import print_start_command
from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard.observe import Cluster, Member
from jobguard.operate import members as membership
from tests.harness import debian
from tests.harness.ports import REFUSING, free_ports
from tests.harness.stores import Cluster as Store
from tests.harness.stores import Kind, Node, eventually, running


def program_of(kind: Kind) -> list[str]:
    if kind == "jobguard":
        return [sys.executable, "-m", "jobguard_store"]
    return [str(debian.program(*debian.ETCD_NOW)), "--log-level", "warn"]


@pytest.fixture
def three(kind: Kind, tmp_path: Path) -> Iterator[Store]:
    with running(kind, tmp_path, 3) as store:
        comes_to(store, "cluster status", "well: 3 of 3")
        yield store


def told(store: Store, line: str, *more: str) -> Result:
    environment = {"JOBGUARD_ENDPOINTS": ",".join(store.endpoints), "JOBGUARD_TIMEOUT": "30"}
    return CliRunner(env=environment).invoke(main, [*line.split(), *more], catch_exceptions=False)


def done(store: Store, line: str) -> str:
    answer = told(store, line)
    assert answer.exit_code == 0, answer.stderr
    return answer.stdout


def comes_to(store: Store, line: str, says: str) -> None:
    """Wait for a state of the cluster.

    A node that takes a second to answer counts as one that does not answer.
    """
    eventually(lambda: says in told(store, line).stdout, what=says)


def refused(store: Store, line: str, code: int) -> str:
    answer = told(store, line)
    assert (answer.exit_code, answer.stdout) == (code, ""), answer.stderr
    assert answer.stderr.startswith("Error: ")
    assert answer.stderr.count("\n") == 1
    return answer.stderr


def settled(answer: Result) -> Result | None:
    """Return a successful answer, or None to try again.

    In its first five seconds, etcd changes no members.
    """
    if "connected to the leader" in answer.stderr:
        return None
    assert answer.exit_code == 0, answer.stderr
    return answer


def moved(store: Store, heir: str) -> bool:
    """Hand the leadership over, and return whether `heir` leads.

    etcd gives up a transfer that takes as long as its election timeout, and then never answers the request.
    The heir may still be elected a moment later. Until then there is no leader, or another one.
    """
    answer = told(store, f"cluster transfer-leadership {heir}")
    assert answer.exit_code in (0, 6, 7) or "try again" in answer.stderr, answer.stderr
    return answer.stdout == f"{heir} leads.\n"


def newcomer(store: Store, command: list[str], directory: Path) -> Node:
    flags = command[2:]
    url = flags[flags.index("--listen-client-urls") + 1]
    program = [*program_of(store.kind), *flags, "--data-dir", str(directory / "new")]
    return Node("s4", url, program, directory / "new.log")


@pytest.mark.slow
def test_a_member_joins_by_the_printed_command_votes_leads_moves_and_leaves(
    three: Store, tmp_path: Path
) -> None:
    peer, client, elsewhere = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    add = f"cluster member add s4 --peer-urls {peer} --client-urls {client}"
    answer = eventually(lambda: settled(told(three, f"{add} --learner -o json")), 60, "etcd's five seconds")
    added = json.loads(answer.stdout)
    assert "has this peer URL already" in refused(three, add, 1)
    assert "has a learner already" in refused(
        three, f"cluster member add s5 --peer-urls {elsewhere} --learner", 1
    )
    id = added["member"]["id"]
    assert [id, "(not", "started)", "learner"] in [
        line.split()[:4] for line in done(three, "cluster member list").splitlines()
    ]
    comes_to(three, "cluster status", "well: 3 of 3")  # because a learner does not count for the quorum
    assert "has not caught up" in refused(three, f"cluster member promote {id}", 1)

    node = newcomer(three, added["command"], tmp_path)
    three.nodes.append(node)
    node.start()
    eventually(lambda: told(three, "cluster member promote s4").exit_code == 0, 60, "its vote")
    assert "votes already" in refused(three, "cluster member promote s4", 1)
    eventually(lambda: moved(three, "s4"), 120, "its leadership")
    eventually(lambda: json.loads(told(three, "cluster status -o json").stdout or "{}").get("leader") == "s4")

    done(three, f"cluster member update s4 --peer-urls {elsewhere}")
    assert elsewhere in done(three, "cluster member list")
    assert "confirm with --yes" in told(three, "cluster member remove s4").stderr
    assert f"s4 ({id}) was removed." in done(three, "cluster member remove s4 --yes")
    refused(three, "cluster member remove s4 --yes", 3)
    assert "s4" not in done(three, "cluster member list")


def test_a_learner_that_has_not_started_costs_a_store_of_one_nothing(store: Store) -> None:
    added = json.loads(done(store, f"cluster member add s2 --peer-urls http://{REFUSING} --learner -o json"))
    comes_to(store, "cluster status", "well: The store's only node is up")
    done(store, f"cluster member remove {added['member']['id']} --yes")


def test_no_other_host_joins_a_store_that_only_its_own_host_reaches(store: Store) -> None:
    before = done(store, "cluster member list")
    said = refused(store, "cluster member add s2 --peer-urls http://10.0.0.2:2380", 2)
    assert "Other hosts cannot reach" in said
    assert done(store, "cluster member list") == before


def test_a_node_with_a_config_folder_needs_no_other_flags(capsys: pytest.CaptureFixture[str]) -> None:
    added = wire.Member(ID=int64(5), peerURLs=("https://10.0.0.4:2380",))
    print_start_command(added, membership.start_command((added,), added, "s4"))
    assert "start it as usual with --config-dir" in capsys.readouterr().err


def test_the_printed_command_works_in_a_shell(capsys: pytest.CaptureFixture[str]) -> None:
    added = wire.Member(ID=int64(5), peerURLs=("http://10.0.0.4:2380",))
    started = wire.Member(ID=int64(1), name="s1", peerURLs=("http://a:1", "http://b:1"))
    print_start_command(
        added, membership.start_command((started, wire.Member(ID=int64(2)), added), added, "s4")
    )
    assert capsys.readouterr().out.split(" \\\n  ") == [
        "jobguard store",
        "--name s4",
        "--data-dir /var/lib/jobguard/s4",
        "--listen-peer-urls http://10.0.0.4:2380",
        "--initial-advertise-peer-urls http://10.0.0.4:2380",
        "--listen-client-urls http://10.0.0.4:2379",
        "--advertise-client-urls http://10.0.0.4:2379",
        "--initial-cluster s1=http://a:1,s1=http://b:1,s4=http://10.0.0.4:2380",
        "--initial-cluster-state existing\n",
    ]


def seen(**states: str) -> Cluster:
    members = [
        Member(id=id, name=id, state=state, client_urls=[], learner=id == "a4")  # type: ignore[arg-type]
        for id, state in states.items()
    ]
    return Cluster(health="well", summary="", leader="a1", term=1, members=members, revision=1)


@pytest.mark.parametrize(
    ("cluster", "member", "warning"),
    [
        (seen(a1="leader", a2="follower", a3="follower"), 0xA3, "no node may fail: 2 of 2"),
        (seen(a1="leader", a2="follower", a3="unreachable"), 0xA3, "no node may fail: 2 of 2"),
        (seen(a1="leader", a2="follower", a3="unreachable"), 0xA2, "costs the store its quorum: 1 of the 2"),
        (seen(a1="leader"), 0xA1, "the only member that votes"),
        (seen(a1="leader", a2="follower", a3="follower", a4="unreachable"), 0xA4, ""),
        (seen(a1="leader", a2="follower", a3="follower", a5="follower"), 0xA5, ""),
    ],
)
def test_a_removal_that_costs_safety_is_warned_of(cluster: Cluster, member: int, warning: str) -> None:
    said = membership.cost_of_removing(cluster, member)
    assert warning in said
    assert bool(said) == bool(warning)
