"""`jobguard health` on a beat's host, in every state that a beat can be in."""

import os
import signal
import socket
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard.cli import main
from jobguard.errors import Unavailable
from jobguard.system import beat_pulse
from jobguard.system.clock import boottime
from tests.harness.beats import beats
from tests.harness.stores import IN_PLACE_OF_OURS, Node
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.covers("P5")


@pytest.fixture
def bench(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr(tempfile, "tempdir", str(bench.directory))  # of the beats of this bench alone
    return bench


def probe(bench: Bench, *options: str) -> Result:
    environment = {"JOBGUARD_ENDPOINTS": bench.store.url, "JOBGUARD_NAMESPACE": bench.namespace}
    return CliRunner(env=environment).invoke(main, ["health", *options], catch_exceptions=False)


def told(bench: Bench, exit_code: int, text: str, *options: str) -> bool:
    """Return whether one probe says so. On a busy host, the store may seem away to a probe or two."""
    result = probe(bench, *options)
    return result.exit_code == exit_code and text in result.stdout


@pytest.mark.slow
def test_a_probe_sees_whether_a_beat_leads_follows_hangs_or_has_ended(
    bench: Bench, store: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (probe(bench).exit_code, "no jobguard beat" in probe(bench).stdout) == (1, True)
    with beats(bench) as on:
        first = on.start(TEST_SCHEDULE={"yearly": 3e7})
        until(lambda: told(bench, 0, "leader, last tick "), "it leads")
        until(lambda: beat_pulse.beats(bench.namespace)[0].cluster_id, "it names its store")
        second = on.start(TEST_SCHEDULE={"yearly": 3e7})
        until(lambda: len(beat_pulse.beats(bench.namespace)) == 2, "both beat")
        until(lambda: told(bench, 0, '"state": "follower"', "-o", "json"), "the worse of two is told")

        store.pause()
        try:
            until(
                lambda: told(bench, 6, "no store" if IN_PLACE_OF_OURS else "no quorum"), "the store is down"
            )
        finally:
            store.resume()
            store.wait_until_ready()
        until(lambda: probe(bench).exit_code == 0, "both are well again")

        first.process.send_signal(signal.SIGSTOP)
        monkeypatch.setattr(beat_pulse, "STALLED_S", 1.5)
        until(lambda: told(bench, 1, "stalled, last tick "), "one hangs")
        first.kill()
        until(lambda: told(bench, 0, "pid"), "the other is well")
        assert [each.pid for each in beat_pulse.beats(bench.namespace)] == [second.process.pid]
        second.stop()
    assert list(bench.directory.glob("jobguard-beat-*")) == []


@pytest.mark.parametrize(
    ("same_url", "cluster", "counts"),
    [(False, "other", False), (False, "same", True), (False, "unknown", True), (True, "other", True)],
    ids=["another project", "another address", "released or just started", "after a failover"],
)
def test_a_probe_counts_only_beats_of_its_store(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, same_url: bool, cluster: str, counts: bool
) -> None:
    client = bench.client
    pulse = beat_pulse.Pulse(bench.namespace, client.urls if same_url else ("http://elsewhere:2379",))
    pulse.tick("leader", "", {"same": client.cluster_id(), "other": 7, "unknown": 0}[cluster])
    until(lambda: told(bench, *((0, "leader") if counts else (1, "no jobguard beat"))), "the probe knows")
    monkeypatch.setattr("jobguard.cli.health.STORE_TIMEOUT_S", 0.1)
    with socket.socket() as closed:  # a store that is down may be the beat's
        closed.bind(("127.0.0.1", 0))
        assert told(bench, 6, "no quorum", "--endpoints", f"http://127.0.0.1:{closed.getsockname()[1]}")
    pulse.close()


def test_a_pulse_shows_only_living_beats_of_its_namespace(bench: Bench) -> None:
    mine = beat_pulse.Pulse("mine")
    assert beat_pulse.beats("mine") == []  # made for a banner
    before = boottime()
    mine.tick("leader", "x" * 1000)
    (beat,) = beat_pulse.beats("mine")
    assert (beat.state, beat.trouble) == ("leader", "x" * 300)
    assert before <= beat.at <= boottime()
    assert beat_pulse.beats("another") == []
    mine.close()
    mine.close()
    assert beat_pulse.beats("mine") == []
    (bench.directory / "jobguard-beat-1-of-the-dead").write_bytes(b"{}")
    (bench.directory / "jobguard-beat-2-just-made").touch()
    assert beat_pulse.beats("mine") == []
    assert [path.name for path in bench.directory.glob("jobguard-beat-*")] == ["jobguard-beat-2-just-made"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
def test_a_probe_of_another_user_sees_the_beat(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        monkeypatch.setattr(tempfile, "tempdir", directory)
        mine = beat_pulse.Pulse("mine")
        mine.tick("leader", "")
        Path(directory, "jobguard-beat-1-unreadable").touch(mode=0o600)
        os.seteuid(65534)
        try:
            assert [each.role for each in beat_pulse.beats("mine")] == ["leader"]
        finally:
            os.seteuid(0)
        mine.close()


def test_a_beat_runs_without_a_folder_for_its_pulse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/nowhere")
    beat_pulse.Pulse("mine").tick("leader", "")
    assert beat_pulse.beats("mine") == []


def test_a_probe_trusts_only_a_fresh_and_healthy_pulse_of_its_own_urls(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    def down(*_: object) -> None:
        raise Unavailable("the store was asked")

    monkeypatch.setattr("jobguard.cli.health.probe_store", down)
    monkeypatch.setattr("jobguard.cli.health._FRESH_S", 3600)
    pulse = beat_pulse.Pulse(bench.namespace, bench.client.urls)
    pulse.tick("leader")
    assert told(bench, 0, "leader, last tick")
    assert told(bench, 6, "the store was asked", "--endpoints", "http://127.0.0.1:1")
    pulse.tick("no broker", "refused")
    assert told(bench, 6, "the store was asked")
    pulse.tick("follower")
    assert told(bench, 0, "follower, last tick")
    monkeypatch.setattr("jobguard.cli.health._FRESH_S", 0)
    assert told(bench, 6, "the store was asked")
    pulse.close()
