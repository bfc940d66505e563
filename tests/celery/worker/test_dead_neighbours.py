"""A worker is killed during a run, and the next one on its host confirms that."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobguard.celery.task.pool import pool_process
from jobguard.celery.worker import dead_neighbours
from jobguard.celery.worker.dead_neighbours import DeadNeighbours
from jobguard.client import Client
from jobguard.runs import claims
from jobguard.runs.records.run import Attempt, Verdict
from jobguard.system import host_files
from tests.celery.stage import Stage, job, operators, shared_of

POOL_PID = 7


class Host:
    """A host whose worker has claimed a run that gets no rerun. Only the processes in `dead` have ended."""

    def __init__(self, stage: Stage, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
        self.stage = stage
        self.client = client
        self.dead = {os.getpid(), POOL_PID}
        monkeypatch.setattr(dead_neighbours, "has_ended", self.dead.__contains__)
        monkeypatch.setattr(dead_neighbours, "pid_space", lambda: "here")
        self.leader = stage.term(job())
        stage.at(60)
        self.leader.plan_due()
        self.first_worker = self.worker()
        self.first_worker._since = stage.now
        self.first_worker.leave_file()
        (record,) = stage.open()
        where = {"host": pool_process.HOST, "pid": POOL_PID, "worker": "w1@test"}
        attempt = Attempt(n=1, r=0, nonce="a", since=stage.now, spared_s=15.0, **where)
        claims.claim(stage.keys, record.occurrence, attempt, lease=0).send(stage.client)

    def worker(self) -> DeadNeighbours:
        return DeadNeighbours(shared_of(self.client, self.stage.keys))

    def verdicts_after_restart(self) -> list[Verdict]:
        self.worker().confirm_deaths()
        self.stage.recover(self.leader)
        return [done.verdict for done in self.stage.done()]

    def files(self) -> list[Path]:
        return list(host_files.memory_folder().iterdir())


@pytest.fixture
def host(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr(host_files, "memory_folder", lambda: tmp_path)
    with operators(stage) as client:
        client.ping()
        yield Host(stage, client, monkeypatch)


def test_the_run_is_lost_as_soon_as_the_lease_has_expired(host: Host) -> None:
    assert (host.verdicts_after_restart(), len(host.files())) == ([], 1)
    host.stage.lapse(1)
    assert (host.verdicts_after_restart(), host.files()) == ([Verdict.LOST], [])
    assert "as the next worker on that host has confirmed" in host.stage.done()[0].reason


@pytest.mark.parametrize("alive", [os.getpid(), POOL_PID], ids=["main process", "pool process"])
def test_a_process_that_is_only_frozen_or_cut_off_may_still_report(host: Host, alive: int) -> None:
    host.dead.remove(alive)
    host.stage.lapse(1)
    assert host.verdicts_after_restart() == []


def test_a_container_with_other_pids_proves_nothing(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_neighbours, "pid_space", lambda: "elsewhere")
    host.stage.lapse(1)
    assert (host.verdicts_after_restart(), len(host.files())) == ([], 1)
    os.utime(host.files()[0], (0, 0))
    assert (host.verdicts_after_restart(), host.files()) == ([], [])


def test_a_worker_that_stops_leaves_no_file(host: Host) -> None:
    host.first_worker.remove_file()
    assert host.files() == []
