"""Beats and workers of each released build run beside today's: upgraded in either order, and back."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from signal import SIGTERM

import pytest

from jobguard import Client, schedules
from jobguard.runs.keys import Keys
from jobguard.schedules import Actor
from tests.harness import releases
from tests.harness.forked import JOBGUARD
from tests.harness.stores import Node, eventually
from tests.released.mixed_project import (
    PATIENCE_S,
    PERIODS,
    TODAY,
    Project,
    node,
    project,
    released,
    store,
    upgrade_and_roll_back,
)

__all__ = ["node", "project", "released", "store"]

pytestmark = pytest.mark.slow


def test_each_planned_run_starts_once_and_has_one_verdict(
    project: Project, released: Path, node: Node, store: Client
) -> None:
    def upgrade_the_store() -> None:
        node.kill(SIGTERM)
        node.start()
        node.wait_until_ready()

    upgrade_and_roll_back(project, released, store, last=upgrade_the_store)


RUN = ("run", "--once", "rollup", "--every", "1d", "--zone", "UTC", "--ttl", "30", "--")

FUNCTION = """
import jobguard

@jobguard.client().once("report", every="1d", zone="UTC", ttl=30)
def report():
    print("begun", flush=True)
    input()

report()
"""


@pytest.mark.release
@pytest.mark.parametrize("released", releases.RELEASES[:1], indirect=True)  # which knew no such jobs
def test_a_released_beat_leaves_alone_what_hosts_start_themselves(
    project: Project, released: Path, node: Node, store: Client
) -> None:
    node.kill(SIGTERM)
    node.start()
    node.wait_until_ready()
    beat, worker = project.beat(released), project.worker(released)
    project.runs_on(released)
    environment = project.environment | {"JOBGUARD_ENDPOINTS": node.url}
    with ExitStack() as stack:
        hosts = [
            stack.enter_context(
                subprocess.Popen(
                    command, env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
                )
            )
            for command in (
                [JOBGUARD, *RUN, "sh", "-c", "echo begun; read line"],
                [sys.executable, "-c", FUNCTION],
            )
        ]
        for host in hosts:
            assert host.stdout is not None
            assert host.stdout.readline() == "begun\n"
        stored = store.prefix(Keys().prefix("once")).kvs
        project.runs_on(released)  # so the beat has looked at all that is open
        assert store.prefix(Keys().prefix("once")).kvs == stored
        assert len(store.prefix(Keys().prefix("once-hosts")).kvs) == 2
        for host in hosts:
            host.communicate("\n", timeout=PATIENCE_S)
            assert host.returncode == 0
    project.runs_on(released)
    assert beat.leads
    assert {job for job, *_ in project.bodies()} == {*PERIODS}
    assert "rollup" not in beat.log + worker.log
    for build in (TODAY, released):
        for job in ("rollup", "report"):
            listed = subprocess.run(
                [
                    sys.executable,
                    "-c",
                    f"from jobguard.cli import main; main('runs list -o json --job {job}'.split())",
                ],
                cwd=project.folder,  # or else this folder's jobguard would come first
                env=environment | {"PYTHONPATH": str(build)},
                stdout=subprocess.PIPE,
                check=True,
            )
            assert [run["verdict"] for run in json.loads(listed.stdout)["items"]] == ["ran"]


@pytest.mark.parametrize("released", releases.OF_0_1, indirect=True)  # which knew no month ends
def test_a_released_beat_leaves_a_month_end_job_alone(
    project: Project, released: Path, store: Client
) -> None:
    keys, actor = Keys(), Actor(by="the test", via="test", reason="billing")
    schedules.add(store, "bill", schedules.Definition(task="app.work", cron="0 6 L * *"), actor=actor)
    before = store.prefix(keys.schedule("bill")).kvs

    project.beat(released)

    eventually(lambda: len(store.prefix(keys.prefix("open")).kvs) > 5, PATIENCE_S, "runs of the other jobs")
    assert store.prefix(keys.schedule("bill")).kvs == before
    assert not [kv for kv in store.prefix(keys.prefix("open")).kvs if b"bill" in kv.key]
