"""The store's page shows its members, how many may fail, what to do, and the doctor's findings."""

import socket
import threading
from concurrent.futures import Future

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client
from jobguard.etcd.wire import BackupStatus, NodeReport, ResponseHeader, StatusResponse, int64
from jobguard.etcd.wire import Member as WireMember
from jobguard.observe import Member
from jobguard.observe.facts.cluster import State, answer_of, ask_all, build, state
from jobguard.observe.health.store_health import advice, assess
from tests.harness.stores import Kind, eventually


def member(name: str, state: State, **more: object) -> Member:
    return Member(
        id="a1",
        name=name,
        state=state,
        client_urls=[],
        learner=state == "learner",
        **more,  # type: ignore[arg-type]
    )


LEADER, FOLLOWER, GONE = member("s1", "leader"), member("s2", "follower"), member("s3", "unreachable")


def test_the_thread_that_asks_a_hanging_member_ends_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process waits for its threads before it ends. So a command went on for a minute after its answer."""
    monkeypatch.setattr("jobguard.observe.facts.cluster.MEMBER_ANSWER_S", 0.2)
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        url = f"http://127.0.0.1:{deaf.getsockname()[1]}"
        with Client([url], timeout=60) as client:
            assert ask_all(client, [WireMember(ID=int64(1), clientURLs=(url,))])[0] != []
            eventually(lambda: set(threading.enumerate()) <= before, what="the end of its thread")


@pytest.mark.parametrize(
    ("members", "begins"),
    [
        ([LEADER, FOLLOWER, member("s3", "follower")], []),
        ([LEADER, FOLLOWER, GONE], ["start s3 again", "if its data is lost"]),
        (
            [member("s1", "no leader"), GONE, GONE],
            ["start s3, s3 again", "the last resort loses writes", "after that check"],
        ),
        ([LEADER], ["three nodes survive"]),
        ([LEADER, FOLLOWER, FOLLOWER, member("s4", "learner", lag=0)], ["s4 has caught up"]),
        ([LEADER, FOLLOWER, FOLLOWER, member("s4", "learner", lag=7)], []),
        ([LEADER, FOLLOWER, member("s3", "follower", trouble="an alarm", alarms=["NOSPACE"])], ["make room"]),
        (
            [LEADER, member("s2", "follower", trouble="an alarm", alarms=["NOSPACE"]), GONE],
            ["make room", "start s3 again", "if its data is lost"],
        ),
    ],
)
def test_each_problem_of_the_cluster_has_advice(members: list[Member], begins: list[str]) -> None:
    told = list(advice(members))
    assert len(told) == len(begins)
    assert all(text.startswith(begin) for text, begin in zip(told, begins, strict=True))


@pytest.mark.parametrize(
    ("answer", "release", "runs"),
    [
        (StatusResponse(version="3.5.1", jobguard="1.2.3"), "", "jobguard 1.2.3"),
        (StatusResponse(version="3.5.1"), "", "older jobguard"),  # before nodes told their version
        (StatusResponse(version="3.6.14"), "3.6.14", "etcd 3.6.14"),
    ],
)
def test_each_member_shows_its_version(answer: StatusResponse, release: str, runs: str) -> None:
    assert build(answer, release) == runs


FULL = member("s3", "follower", trouble="an alarm", alarms=["NOSPACE"])
ODD = member("s3", "follower", trouble="an alarm", alarms=["CORRUPT"])


@pytest.mark.parametrize(
    ("members", "health", "summary"),
    [
        ([LEADER, FOLLOWER, FOLLOWER], "well", "3 of 3 nodes answer, 1 may fail."),
        (
            [LEADER, FOLLOWER, GONE],
            "degraded",
            "2 of 3 nodes answer: reads and writes work, no other may fail.",
        ),
        (
            [LEADER, FOLLOWER, member("s3", "no leader")],
            "degraded",
            "3 of 3 nodes answer, 2 of them follow the leader: reads and writes work, no other may fail.",
        ),
        ([FOLLOWER, GONE, GONE], "down", "No leader: 1 of 3 nodes answers, 2 must agree."),
        (
            [LEADER, FOLLOWER, FULL],
            "down",
            "3 of 3 nodes answer, but the store is full: reads work, writes are refused.",
        ),
        (
            [LEADER, FOLLOWER, ODD],
            "down",
            "3 of 3 nodes answer, but the data of one differs: every write is refused.",
        ),
    ],
)
def test_the_summary_says_what_still_works_and_what_may_fail(
    members: list[Member], health: str, summary: str
) -> None:
    assert assess(members) == (health, summary)


def test_a_member_that_follows_another_leader_has_none() -> None:
    """A member that is cut off may still name the former leader."""
    listed = WireMember(ID=int64(3), name="s3", clientURLs=("http://s3",))
    said = StatusResponse(leader=int64(9), raftTerm=int64(4))
    assert state(listed, said, leader_id=1) == "no leader"
    assert state(listed, said, leader_id=9) == "follower"


def test_an_answer_from_another_member_does_not_count() -> None:
    """If members advertise 0.0.0.0, each asks itself. So three nodes seemed to live when only one did."""
    future: Future[StatusResponse] = Future()
    future.set_result(StatusResponse(header=ResponseHeader(member_id=int64(1)), leader=int64(1)))
    asked = WireMember(ID=int64(3), clientURLs=("http://0.0.0.0:2379",))
    assert "another member answers at http://0.0.0.0:2379" in str(answer_of(future, asked))


def test_the_page_shows_the_members(pages: FlaskClient, kind: Kind) -> None:
    page = pages.get("/cluster/").text
    assert "only node is up" in page
    for words in ("leader", "If it fails, no job can start", "Three nodes survive the loss of one", "iB<"):
        assert words in page
    for words in ("not set up", "no TLS"):  # a real etcd reports neither backups nor certificates
        assert (f'<span class="muted">{words}</span>' in page) == (kind == "jobguard")


def test_the_page_shows_the_last_backup_and_the_first_certificate_to_expire(
    pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = NodeReport(certificates={"ca.pem": 7_258_161_600, "node.pem": 4_102_488_000})
    status = Client.status

    def with_both(client: Client, url: str) -> StatusResponse:
        return replace(status(client, url), jobguard_node=report, backups=BackupStatus(age_s=7500))

    monkeypatch.setattr(Client, "status", with_both)
    page = pages.get("/cluster/").text
    assert "2 h 5 min ago" in page
    assert ">2100-01-01<" in page


def test_the_doctor_says_what_to_do(pages: FlaskClient) -> None:
    page = pages.get("/cluster/doctor").text
    for words in ("No beat leads, so no job is planned", "What to do:", "start a beat with"):
        assert words in page
