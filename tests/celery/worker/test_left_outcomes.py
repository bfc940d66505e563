"""A worker ends while the store is down, and the next one on its host records the outcomes."""

import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker import left_outcomes
from jobguard.celery.worker.outbox import WorkerOutbox
from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.etcd import wire
from jobguard.runs import claim_endings
from jobguard.runs.records.run import Verdict
from jobguard.system import host_files
from tests.celery.stage import Stage, job, operators, shared_of


class Host:
    """A host whose worker has finished a run, and has ended without reaching the store."""

    def __init__(self, stage: Stage, client: Client, directory: WorkerDirectory) -> None:
        self.stage, self.client, self.directory = stage, client, directory
        self.leader = stage.term(job(reruns=1))
        stage.at(60)
        self.leader.plan_due()
        claimed = stage.claim(1)
        record = claimed.open.record
        done = record.ended(Verdict.RAN, finished=stage.now, nonce="a")
        attempt = stage.attempt(record)
        step = claim_endings.finish(
            stage.keys, record.occurrence, token=claimed.token, done=done, attempt=attempt, counts_late=True
        )
        request = step.request
        directory.leave_unsent("a", wire.encode(request))
        client.ping()
        self.old_worker = self.new_worker()
        with patch.object(client, "txn_until_known", side_effect=Unavailable), pytest.raises(Unavailable):
            self.old_worker.send_unsent()

    def new_worker(self, client: Client | None = None) -> WorkerOutbox:
        return WorkerOutbox(shared_of(client or self.client, self.stage.keys, directory=self.directory))

    def files(self) -> list[Path]:
        return list(host_files.memory_folder().iterdir())


@pytest.fixture
def host(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr(host_files, "memory_folder", lambda: tmp_path)
    directory = WorkerDirectory.make(spawns=False)
    with operators(stage) as client:
        yield Host(stage, client, directory)
    directory.remove()


def test_the_next_worker_records_the_success_and_no_rerun_follows(host: Host) -> None:
    stage = host.stage
    stage.lapse(1)
    host.new_worker().send_left()
    stage.recover(host.leader)
    assert [done.verdict for done in stage.done()] == [Verdict.RAN]
    assert (len(stage.sent), host.files()) == (1, [])


def test_a_rerun_that_came_first_is_not_ended(host: Host) -> None:
    stage = host.stage
    stage.lapse(1)
    stage.recover(host.leader)
    stage.claim(1, n=2)
    host.new_worker().send_left()
    assert (stage.done(), [run.n for run in stage.open()], host.files()) == ([], [2], [])


def test_a_worker_that_reaches_the_store_again_leaves_no_file(host: Host) -> None:
    host.old_worker.send_unsent()
    assert ([done.verdict for done in host.stage.done()], host.files()) == ([Verdict.RAN], [])


def test_a_restored_store_gets_no_outcome(host: Host) -> None:
    with patch.object(Client, "known_cluster_id", host.client.known_cluster_id + 1):
        host.new_worker().send_left()
    assert (host.stage.done(), len(host.files())) == ([], 1)


def test_a_worker_of_another_namespace_sends_nothing(host: Host) -> None:
    with Client(host.client.urls, namespace="staging") as staging:
        staging.ping()
        host.new_worker(staging).send_left()
    assert (host.stage.done(), len(host.files())) == ([], 1)


def test_a_file_that_other_users_could_have_written_is_not_sent(host: Host) -> None:
    (file,) = host.files()
    with patch("os.geteuid", return_value=file.stat().st_uid + 1):
        host.new_worker().send_left()
    file.chmod(0o666)
    host.new_worker().send_left()
    assert host.stage.done() == []


def test_an_old_file_is_deleted_unsent(host: Host) -> None:
    with patch.object(left_outcomes, "time") as clock:
        clock.time.return_value = time.time() + 7 * 86_400
        host.new_worker().send_left()
    assert (host.stage.done(), host.files()) == ([], [])
