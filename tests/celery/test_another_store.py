"""The store is started in another folder, where it begins anew; later it is started where it was."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from jobguard.cli import main
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.header import HEADER, header
from tests.harness.beats import beats
from tests.harness.stores import running
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow

GUARDED = {"TEST_GUARD": "1", "TEST_TTL": "4"}


def test_jobs_go_on_without_a_restart_and_none_starts_twice(bench: Bench, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    with running("jobguard", tmp_path / "store") as cluster:
        (node,) = cluster.nodes
        bench = replace(bench, store=node)
        with beats(bench) as stage:
            beat = stage.start(**GUARDED)
            worker = bench.worker(app="tests.celery.beat_app", **GUARDED)
            wait_for_runs(bench)
            there = node.command
            for command in ([*there, "--data-dir", str(elsewhere)], there):
                before = bench.client.cluster_id()
                node.kill()
                node.command = command
                node.start()
                node.wait_until_ready()
                wait_for_runs(bench)
                bench.client.get("k")
                assert bench.client.cluster_id() != before
            send_left_over(bench)
            until(
                lambda: "planned in the store that was here before" in worker.log, "what was left over ends"
            )
            assert "new and empty: member s1" in node.said()
            assert f"has its data in {elsewhere}\n" in node.said()
            assert set(runs(bench).values()) == {1}
            assert beat.process.poll() is None
            assert "has been replaced" in beat.log
            assert "has been replaced" in worker.log
            assert "Traceback" not in beat.log  # a body that ends when its store is gone raises LockLost


def send_left_over(bench: Bench) -> None:
    """A message that a beat had sent while the store was another one."""
    occurrence = Occurrence("work", datetime.now(UTC) - timedelta(hours=1))
    headers = {HEADER: header(bench.namespace, occurrence, 1, identity="the old one's")}
    bench._publish("beats.work", (), headers=headers)


def runs(bench: Bench) -> Counter[str]:
    """How often each planned run has started, by its nominal time."""
    return Counter(line["nominal"] for line in bench.journal())


def wait_for_runs(bench: Bench) -> None:
    before = len(runs(bench))
    until(lambda: len(runs(bench)) >= before + 2, "jobs go on")


def test_a_project_moves_from_a_real_etcd_to_our_store(bench: Bench, tmp_path: Path) -> None:
    """`jobguard store import` takes its schedule and its history along, and no run starts in both stores."""
    with beats(bench) as stage:
        stage.start(**GUARDED)
        worker = bench.worker(app="tests.celery.beat_app", **GUARDED)
        wait_for_runs(bench)
    worker.stop()
    prefix = bench.keys.key().decode() + "/"
    with running("jobguard", tmp_path / "store") as cluster:
        (node,) = cluster.nodes
        command = ["store", "import", "--from", bench.store.url, "--endpoints", node.url, "--prefix", prefix]
        told = CliRunner().invoke(main, [*command, "--yes"])
        assert told.exit_code == 0, told.stderr
        ours = replace(bench, store=node)
        assert ours.client.prefix(ours.keys.prefix("done")).kvs
        with beats(ours) as stage:
            stage.start(**GUARDED)
            worker = ours.worker(app="tests.celery.beat_app", **GUARDED)
            wait_for_runs(ours)
        worker.stop()
        assert set(runs(ours).values()) == {1}
