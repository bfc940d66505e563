"""One thing goes wrong with the store: the jobs keep running, or `status` names the cause and the fix."""

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from signal import SIGTERM

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.celery.beat.leader_store import isolated
from jobguard.cli import main
from jobguard.observe.health import store_health
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Identity
from jobguard.settings import Settings
from tests.harness import accounts, debian, releases
from tests.harness.beats import Campaign, campaigning
from tests.harness.certificates import Authority, Tls
from tests.harness.forked import JOBGUARD
from tests.harness.stores import CALM, Cluster, Kind, Node, eventually, make, running
from tests.processes.changes import data_dir, flag
from tests.processes.fillable import filled, make_fillable

pytestmark = pytest.mark.slow

Endpoints = Sequence[str]


def told(endpoints: Endpoints, line: str, **environment: str) -> Result:
    env = {"JOBGUARD_ENDPOINTS": ",".join(endpoints), **environment}
    return CliRunner(env=env).invoke(main, line.split(), catch_exceptions=False)


def says(endpoints: Endpoints, line: str, words: str, **environment: str) -> Result:
    """Repeat a command until it prints `words`, because a busy node may count as one that does not answer."""
    answers: list[Result] = []

    def said() -> bool:
        answers.append(told(endpoints, line, **environment))
        return words in answers[-1].stdout

    try:
        eventually(said, 60, f"{words!r} from {line}")
    except AssertionError as failure:
        failure.add_note(answers[-1].output)
        raise
    return answers[-1]


def refusal(node: Node) -> str:
    """Start a node that must refuse to run, and return its last line."""
    node.start()
    assert node.process is not None
    assert node.process.wait(60) == 1
    node.process = None
    return node.tail().splitlines()[-1]


def lose_data(*nodes: Node) -> None:
    for node in nodes:
        node.kill()
        shutil.rmtree(data_dir(node))


def cluster_id(node: Node) -> int:
    return int(node.status()["header"].get("cluster_id", 0))


@pytest.fixture
def unstarted(tmp_path: Path) -> Iterator[Cluster]:
    cluster = make("jobguard", tmp_path, 3, CALM)
    yield cluster
    cluster.stop()


def start(*nodes: Node) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()


@pytest.fixture
def three(unstarted: Cluster) -> Cluster:
    start(*unstarted.nodes)
    says(unstarted.endpoints, "cluster status", "well: 3 of 3")
    with Client(unstarted.endpoints, timeout=30) as client:
        client.put("k", "precious")
    eventually(unstarted.nodes[0].healthy, what="a read on s1, which has the key then")
    return unstarted


@pytest.fixture
def beat(unstarted: Cluster) -> Iterator[Campaign]:
    """The part of a beat that decides whether it leads."""
    campaign = campaigning(Settings(endpoints=tuple(unstarted.endpoints)))
    yield campaign
    campaign.close()


def test_one_wrong_clock_is_outvoted_and_named(unstarted: Cluster, beat: Campaign, tmp_path: Path) -> None:
    (faketime,) = debian.program(*debian.FAKETIME).rglob("libfaketimeMT.so.1")
    s1, _, s3 = unstarted.nodes
    faked = (f"LD_PRELOAD={faketime}", "FAKETIME=+3600", "FAKETIME_DONT_FAKE_MONOTONIC=1")
    s1.command = ["env", *faked, *s1.command]
    start(*unstarted.nodes)
    eventually(beat.fence, what="a leading beat")
    for endpoints in (unstarted.endpoints, [s1.url]):
        with Client(endpoints, timeout=30) as client:
            client.ping()  # s1 answers
            eventually(lambda client=client: client.clock_offset() == 0, what="the majority's clock")  # type: ignore[misc]
    for line in ("status", "cluster status", "doctor"):
        answer = says(unstarted.endpoints, line, "s ahead of the majority's")
        assert "The clock of s1 is 3" in answer.stdout
        assert "correct the clock of s1" in answer.stdout
        assert answer.exit_code == 0, answer.stdout
    assert "this host's clock matches" in answer.stdout

    s3.kill()  # two nodes disagree, so this host's clock decides
    with Client(unstarted.endpoints, timeout=30) as client:
        client.ping()
        eventually(lambda: client.clock_offset() == 0, what="the clock of s2")


def test_one_full_disk_is_called_so_and_stops_no_client(unstarted: Cluster, beat: Campaign) -> None:
    s1, s2, _ = unstarted.nodes
    make_fillable(s1.command)
    start(*unstarted.nodes)
    filled(data_dir(s1)).touch()
    with Client([s2.url], timeout=30) as client:
        client.put("k", "x" * 20_000)
    eventually(lambda: s1.status().get("errors"), what="the full disk")
    eventually(lambda: not s1.leads() and s2.healthy(), what="another leader")
    with Client(unstarted.endpoints, timeout=30) as client:
        client.put("k", "s1 is asked first")
    eventually(beat.fence, what="a leading beat")
    for line in ("status", "cluster status", "doctor"):
        answer = says(unstarted.endpoints, line, "work, no other may fail. The disk of s1 is full.")
        assert "free some space on the disk of s1" in answer.stdout
        assert "quota" not in answer.stdout
        assert answer.exit_code == 0, answer.stdout


def test_a_node_is_replaced_by_one_command_and_its_usual_start(three: Cluster, beat: Campaign) -> None:
    s1, s2, _ = three.nodes
    eventually(beat.fence, what="a leading beat")
    lose_data(s1)
    answer = says(three.endpoints, "status", "The store has lost s1")
    assert "jobguard cluster member replace s1" in answer.stdout
    eventually(lambda: told(three.endpoints, "status").exit_code == 0, what="exit code 0")
    for _ in range(2):  # as with Restart=always
        assert "run `jobguard cluster member replace s1`, and start it again" in refusal(s1)
    assert told(three.endpoints, "cluster member replace s1").exit_code == 0
    answer = says(three.endpoints, "status", "The store has only two voting members")
    assert f"The new member at {flag(s1, '--listen-peer-urls')} has not started yet" in answer.stdout
    assert answer.exit_code == 0
    start(s1)
    says(three.endpoints, "cluster status", "well: 3 of 3")

    # A node that still has data is replaced only on purpose, and its data is kept.
    assert "confirm with --yes" in told(three.endpoints, "cluster member replace s2").stderr
    assert told([s1.url], "cluster member replace s2 --yes").exit_code == 0
    assert s2.process is not None
    s2.process.wait(60)
    s2.process = None
    start(s2)
    says(three.endpoints, "cluster status", "well: 3 of 3")
    assert len(list(data_dir(s2).glob("replaced-*/node.sqlite"))) == 1
    with Client([s2.url], timeout=30) as client:
        assert client.range("k").kvs[0].value == b"precious"


def test_restoring_a_backup_without_keys_gives_a_warning(tmp_path: Path) -> None:
    with running("jobguard", tmp_path) as store, Client(store.endpoints, timeout=30) as client:
        for name, is_empty in (("first", True), ("second", False)):
            assert told(store.endpoints, f"store backup {tmp_path / name}").exit_code == 0
            restored = told([], f"store restore {tmp_path / name} --data-dir {tmp_path / name}.data")
            assert (restored.exit_code, "has no keys" in restored.stderr) == (0, is_empty)
            client.put("k", "precious")


def test_a_cluster_that_comes_back_empty_has_another_id(three: Cluster) -> None:
    before = cluster_id(three.nodes[0])
    three.stop()
    start(*three.nodes)
    assert {cluster_id(node) for node in three.nodes} == {before}
    lose_data(*three.nodes)
    start(*three.nodes)
    (after,) = {cluster_id(node) for node in three.nodes}
    assert after not in (0, before)


def test_a_store_that_comes_back_empty_is_reported_but_not_one_that_is_brought_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running("jobguard", tmp_path) as store:
        (node,) = store.nodes
        beat = campaigning(Settings(endpoints=tuple(store.endpoints), timeout=30))
        fences: list[object] = []

        def status_when_the_beat_leads_again() -> Result:
            start(node)
            eventually(lambda: beat.fence() not in (None, *fences), 60, "the beat leads")
            fences.append(beat.fence())
            return told(store.endpoints, "status", JOBGUARD_TIMEOUT="30")

        try:
            fences.append(eventually(beat.fence, 60, "the beat leads"))
            with Client(store.endpoints, timeout=30) as client:
                client.put(Keys().identity(), encode(Identity(id="first", since=client.store_time())))
            node.kill()
            old_data = data_dir(node).rename(tmp_path / "old")
            status_when_the_beat_leads_again()
            status = says(store.endpoints, "status", "lost its data")
            assert (status.exit_code, status.stdout.splitlines()[0]) == (1, "The store has lost its data.")
            assert "restore a backup" in status.stdout
            assert "fail  data" in told(store.endpoints, "doctor").stdout
            with monkeypatch.context() as tomorrow:
                tomorrow.setattr(store_health, "EMPTIED_FOR", timedelta())
                assert "lost its data" not in told(store.endpoints, "status").stdout
            assert told(store.endpoints, "acknowledge emptied").exit_code == 0
            assert "lost its data" not in told(store.endpoints, "status").stdout

            lose_data(node)
            old_data.rename(data_dir(node))
            assert "lost its data" not in status_when_the_beat_leads_again().stdout

            with Client(store.endpoints, timeout=30) as client:
                client.delete(Keys().identity())  # as in a namespace where only hosts start jobs
            node.kill()
            told([], f"store recover --data-dir {data_dir(node)} --force-new-cluster --yes")
            assert "lost its data" not in status_when_the_beat_leads_again().stdout
        finally:
            beat.close()


def test_a_full_store_is_named_in_one_sentence_with_its_fix(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.celery.beat.full_store._quiet_until", 0.0)
    with running("jobguard", tmp_path) as store, Client(store.endpoints, timeout=30) as client:
        leading = client.election("beat", 300)
        leading.campaign()
        with store.nodes[0].gateway() as gateway:
            gateway.ok("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": "7", "alarm": "NOSPACE"})
        for job in ("a", "b", "c"):
            with isolated(job):
                client.put(job, "1")
        second = campaigning(Settings(endpoints=tuple(store.endpoints), timeout=30))
        try:
            eventually(
                lambda: "the store is full" in second.role.why, 60, "the second beat says why it waits"
            )
        finally:
            second.close()
        (logged,) = [each for each in caplog.records if each.name == "jobguard.beat"]
        assert ("make-room" in logged.getMessage(), logged.exc_info) == (True, None)

        for line in ("cluster status", "status", "doctor"):
            answer = says(store.endpoints, line, "jobguard cluster make-room").stdout
            assert ("memberID" in answer, "second beat" in answer) == (False, False), answer
        leading.resign()
        for line in ("status", "doctor"):
            answer = says(store.endpoints, line, "until the store accepts writes").stdout
            assert "start a beat" not in answer
        for line in ("run --once job --every 1h -- true", "config set a 1"):
            done = subprocess.run(
                [JOBGUARD, *line.split()],
                env={"JOBGUARD_ENDPOINTS": store.endpoints[0], "JOBGUARD_TIMEOUT": "30"},
                text=True,
                capture_output=True,
                check=False,
            )
            assert (done.returncode != 0, "jobguard cluster make-room" in done.stderr) == (True, True), done


def test_two_empty_nodes_are_a_new_store_and_the_third_keeps_its_data(three: Cluster) -> None:
    s1, s2, s3 = three.nodes
    before = cluster_id(s1)
    s1.kill()
    lose_data(s2, s3)
    start(s2, s3)
    assert cluster_id(s2) == cluster_id(s3) != before
    s1.start()
    answer = says(three.endpoints, "status", "The store's nodes belong to different clusters")
    assert "stop s1 and delete nothing" in answer.stdout
    assert answer.exit_code != 0
    assert s2.healthy()
    assert s3.healthy()
    s1.kill()
    kept = told([], f"store recover --data-dir {data_dir(s1)}").stdout
    assert f"of cluster {before:x}" in kept
    assert " 1 keys" in kept


def test_two_empty_nodes_with_initial_users_wait_for_the_third(three: Cluster, tmp_path: Path) -> None:
    s1, s2, s3 = three.nodes
    assert told([], f"cluster init 127.0.0.1 --out {tmp_path / 'cluster'}").exit_code == 0
    s1.kill()
    lose_data(s2, s3)
    for node in (s2, s3):
        node.command = [*node.command, "--initial-users-file", str(tmp_path / "cluster/admin/users.json")]
        node.start()
    eventually(lambda: "waiting for s1" in s2.said() or "without s1" in s2.said(), 60)
    assert "founding a new, empty cluster" not in s2.said()
    s1.start()
    for node in (s2, s3):
        assert node.process is not None
        assert node.process.wait(60) == 1
        node.process = None
        assert "keep the data of the others" in node.tail()


def test_the_only_node_with_data_is_the_way_back(three: Cluster) -> None:
    s1, s2, s3 = three.nodes
    lose_data(s2, s3)
    for node in (s2, s3):
        assert "keep the data of the others, and run `jobguard store recover`" in refusal(node)
    answer = says(three.endpoints, "status", "No leader: 1 of 3", JOBGUARD_TIMEOUT="1")
    assert "jobguard store recover --force-new-cluster --data-dir DIR" in answer.stdout
    assert answer.exit_code == 6
    assert told(three.endpoints, "doctor", JOBGUARD_TIMEOUT="1").stdout.count("cannot be checked") == 1

    s1.kill()
    for node in (s2, s3):  # their supervisor keeps starting them, and they found nothing without s1
        node.start()
    for node in (s2, s3):
        eventually(lambda node=node: "no cluster yet: waiting for s1" in node.said(), 60)  # type: ignore[misc]
        assert cluster_id(node) == 0
        node.kill()
    recovered = told([], f"store recover --data-dir {data_dir(s1)} --force-new-cluster --yes")
    assert recovered.exit_code == 0, recovered.output
    start(s1)
    peers = flag(s2, "--listen-peer-urls")
    assert told([s1.url], f"cluster member add s2 --peer-urls {peers}").exit_code == 0
    start(s2)
    with Client([s2.url], timeout=30) as client:
        assert client.range("k").kvs[0].value == b"precious"


def test_certificates_are_named_a_month_before_they_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path / "tls")
    tls = Tls(authority, authority.issue("node", days=29.5), authority.issue("client", days=31))
    with running("jobguard", tmp_path, tls=tls) as store:
        for line in ("status", "cluster status", "doctor"):
            answer = says(store.endpoints, line, f"{tls.node.cert} on s1 expires on", **tls.environment)
            assert "client.pem" not in answer.stdout
        with store.nodes[0].gateway() as gateway:
            metrics = gateway.get("/metrics").body.decode()
        assert f'jobguard_certificate_expiry_timestamp_seconds{{file="{tls.node.cert}"}} ' in metrics

        tls.node.replace_by(authority.issue("renewed"))
        assert "expires" not in told(store.endpoints, "doctor", **tls.environment).stdout
        tls.client.replace_by(authority.issue("short", days=2.5))
        answer = says(store.endpoints, "status", "client.pem on this host expires on", **tls.environment)
        assert "A certificate expires in 2 days" in told(store.endpoints, "doctor", **tls.environment).stdout
        assert answer.exit_code == 1
        # The doctor tries an expired certificate until its timeout, so that must be short again.
        monkeypatch.undo()
        tls.client.replace_by(authority.issue("over", expired=True))
        says(store.endpoints, "doctor", "fix: renew the certificate", **tls.environment)


@pytest.mark.parametrize("kind", ["jobguard", "etcd-now"])
def test_the_doctor_warns_of_users_without_peer_certificates(kind: Kind, tmp_path: Path) -> None:
    with running(kind, tmp_path) as store, store.nodes[0].gateway() as gateway:
        assert " access " not in told(store.endpoints, "doctor").stdout  # loopback alone is not open
        accounts.enable(gateway)
        root = {"JOBGUARD_USERNAME": "root", "JOBGUARD_PASSWORD": accounts.ROOT_PASSWORD}
        peers = flag(store.nodes[0], "--listen-peer-urls")
        says(store.endpoints, "doctor", f"peers need no certificate at {peers}", **root)


def test_backups_that_have_stopped_are_named(tmp_path: Path) -> None:
    (tmp_path / "no folder").touch()
    with running("jobguard", tmp_path, extra=["--backup-dir", str(tmp_path / "no folder")]) as store:
        for line in ("cluster status", "doctor", "status"):
            answer = says(store.endpoints, line, "The backups of s1 have stopped, and it has none")
        assert answer.exit_code == 1
        with store.nodes[0].gateway() as gateway:
            accounts.add_user(gateway, accounts.enable(gateway), "app")
        app = {"JOBGUARD_USERNAME": "app", "JOBGUARD_PASSWORD": accounts.PASSWORD}
        refused = told(store.endpoints, f"store backup {tmp_path / 'copy'}", **app)
        assert "a backup needs a user with the role root" in refused.stderr


def test_a_released_cluster_keeps_its_id_and_takes_in_an_empty_node(unstarted: Cluster) -> None:
    released = releases.build(releases.RELEASES[0])
    s1, s2, s3 = unstarted.nodes
    todays = {node.name: node.command for node in (s1, s2)}
    for node in (s1, s2):
        node.command = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={released}", *node.command]
    start(s1, s2)
    before = cluster_id(s1)
    for node in (s1, s2):
        node.kill(SIGTERM)
        node.command = todays[node.name]
    start(s1, s2)
    start(s3)  # a founder that comes late
    lose_data(s3)
    assert "ran before with data that is gone" in refusal(s3)
    assert told([s1.url], "cluster member replace s3").exit_code == 0
    start(s3)
    says(unstarted.endpoints, "cluster status", "well: 3 of 3")
    assert {cluster_id(node) for node in unstarted.nodes} == {before}
