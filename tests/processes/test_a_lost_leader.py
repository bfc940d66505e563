"""The leader goes, one way or another, under load, and its clients hardly notice.

`make bench ARGS=failover` measures the same beside a real etcd.
"""

import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobguard import Client
from jobguard.errors import JobguardError
from jobguard_store.config import ELECTION_TIMEOUT_MS_MAX
from tests.harness.stores import CALM, Node, eventually, leader_of, make
from tests.processes.chaos import between

pytestmark = pytest.mark.slow

# Three times the usual: what waits for no silence takes less, also on a busy host whose disk takes half a
# second for a vote. Who waits for silence last heard the leader a heartbeat before.
PATIENCE_S = 30.0  # less than the longest election timeout
FLAGS = ["--election-timeout", "3000"]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Nodes that would wait longer for a silent leader than the tests wait for the next one."""
    slow = ("--election-timeout", str(ELECTION_TIMEOUT_MS_MAX))
    cluster = make("jobguard", tmp_path_factory.mktemp("three"), 3, slow)
    first = cluster.nodes[0]
    command, first.command = first.command, [*first.command, *CALM]  # only for the first election
    try:
        for node in cluster.nodes:
            node.start()
        cluster.wait_healthy()
        first.command = command
        first.kill(signal.SIGTERM)
        first.start()
        cluster.wait_healthy()
        yield cluster.nodes
    finally:
        cluster.stop()


class Load:
    """One client that puts, one after another, at whichever node answers."""

    def __init__(self, stores: list[Node]) -> None:
        self.answered = 0
        self._client = Client([store.url for store in stores])
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._put)

    def __enter__(self) -> Load:
        self._thread.start()
        self.goes_on()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join(20)
        self._client.close()

    def _put(self) -> None:
        while not self._over.is_set():
            try:
                self._client.put("a", str(self.answered))
                self.answered += 1
            except JobguardError:
                continue

    def goes_on(self) -> None:
        goal = self.answered + 20
        eventually(lambda: self.answered >= goal, PATIENCE_S, "puts that are answered")


def end_leaders(signal_number: int, stores: list[Node]) -> list[str]:
    """End three leaders by this signal, while writes continue. Return what each logged after the signal."""
    last_words = []
    with Load(stores) as load:
        for _ in range(3):
            leader = leader_of(stores)
            logged = len(leader.log.read_text())
            assert leader.process
            leader.process.send_signal(signal_number)
            leader.process.wait(PATIENCE_S)
            leader.process = None
            load.goes_on()
            last_words.append(leader.log.read_text()[logged:])
            leader.start()
            leader.wait_until_ready()
    return last_words


def test_a_leader_that_is_told_to_stop_hands_over_and_writes_go_on(three: list[Node]) -> None:
    for last_words in end_leaders(signal.SIGTERM, three):
        assert "leads in term" in last_words, "it has seen its successor lead"


def test_a_leader_that_is_killed_is_missed_for_less_than_an_election_timeout(three: list[Node]) -> None:
    """Its connections close, and that is the hint. Followers that waited for silence would fail the test."""
    end_leaders(signal.SIGKILL, three)


def test_a_link_that_flaps_deposes_no_leader(tmp_path: Path) -> None:
    """The hint is wrong, again and again: a follower's connections to the leader break, and nobody else's."""
    cluster = make("jobguard", tmp_path, 3, FLAGS)
    links = between(cluster)
    try:
        for node in cluster.nodes:
            node.start()
        cluster.wait_healthy()
        leader = leader_of(cluster.nodes)
        follower, _ = (node for node in cluster.nodes if node is not leader)
        begun = leader.status()
        for _ in range(10):
            links.cut([(leader.name, follower.name), (follower.name, leader.name)])
            eventually(lambda: "leader" not in follower.status(), what="the hint")
            links.heal()
            eventually(lambda: "leader" in follower.status(), what="word of the leader")
        ended = leader.status()
        assert (ended["leader"], ended["raftTerm"]) == (begun["leader"], begun["raftTerm"])
    finally:
        cluster.stop()
        links.close()
