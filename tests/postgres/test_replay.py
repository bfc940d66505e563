"""After a failover that lost writes, the workers write their claims again. Only the rest is in doubt."""

import errno
import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from jobguard import Client
from jobguard.celery.beat import roll_call
from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.celery.beat.namespace import Project
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.roll_call import RollCall
from jobguard.celery.task.pool import claim_journal
from jobguard.celery.task.pool.shared_files import Activity, Rival, Sparing, WorkerDirectory, WorkerLease
from jobguard.celery.worker.claims import claim_replay
from jobguard.celery.worker.claims.claim_audit import compare_claims, regain_claims
from jobguard.celery.worker.claims.claim_replay import ClaimReplay
from jobguard.etcd import wire
from jobguard.observe.problems import Kind
from jobguard.runs import claim_endings, claims
from jobguard.runs.keys import Keys, Occurrence, cluster_name
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.failover import JournalEntry
from jobguard.runs.records.run import Attempt, Ground, Verdict
from jobguard.runs.records.schedule import Deploy, Identity
from jobguard.runs.records.worker import UnguardedWorkers
from jobguard.runs.restore import DatabasePast, is_from_backup
from tests.celery.stage import START, Stage, concerns, job, shared_of
from tests.postgres.conftest import Admin

WORK = job(start_deadline=3600, overlap="allow", catch_up={"all": 10})
TABLES = ("store", "keys", "leases", "changes")


class Worker:
    """A worker's main process, and the steps of its pool processes."""

    def __init__(self, stage: Stage, name: str) -> None:
        self.stage, self.name, self.directory = stage, name, WorkerDirectory.make()
        self.directory.remove()
        self.shared = shared_of(stage.client, stage.keys, directory=self.directory)
        self.replay = ClaimReplay(self.shared)
        assert self.replay.journal
        self.journal = self.replay.journal
        self.get_lease()

    def get_lease(self) -> None:
        lease = self.stage.client.grant(3600).id
        self.replay.join(lease)
        self.shared.lease = WorkerLease(lease)
        self.stage.client.put(self.stage.keys.worker(self.name), b'{"v":2}', lease)
        self.replay.replay()
        regain_claims(self.shared, lease)

    def start(self, minute: int) -> JournalEntry:
        stage, lease = self.stage, self.shared.lease.id
        attempt = Attempt(n=1, r=0, host="h1", pid=minute, nonce=f"nonce{minute}", since=stage.now)
        due = Occurrence("work", START + timedelta(minutes=minute))
        claimed = claims.claim(stage.keys, due, attempt, lease=lease, overlap="allow").send(stage.client)
        assert isinstance(claimed, claims.Claimed)
        run, cluster = claimed.open.record, cluster_name(stage.client.cluster_id())
        entry = JournalEntry(cluster=cluster, token=int(claimed.token), run=run, attempt=attempt)
        self.journal.note(entry)
        report = self.directory.new_report_file(minute)
        report.write(Activity.STOPPABLE, attempt.nonce, lease, Sparing(Rival.NEXT_RUN))
        return entry

    def finish(self, entry: JournalEntry) -> None:
        run, stage = entry.run, self.stage
        done = run.ended(Verdict.RAN, nonce=entry.attempt.nonce, finished=stage.now)
        step = claim_endings.finish(
            stage.keys, run.occurrence, token=entry.token, done=done, attempt=entry.attempt, counts_late=True
        )
        request = step.request
        self.journal.note(replace(entry, ending=wire.encode(request)))
        step.send(stage.client)
        self.directory.forget(run.nominal.minute)

    def die(self) -> None:
        self.stage.client.revoke(self.shared.lease.id)
        for each in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                if each.readlink() == self.journal.folder:
                    fcntl.flock(int(each.name), fcntl.LOCK_UN)


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claim_journal, "ROOT", tmp_path)
    monkeypatch.setattr(roll_call, "WAIT", timedelta(hours=1))


@pytest.fixture
def stage(client: Client) -> Stage:
    return Stage(client, Keys(client.namespace))


@pytest.fixture
def worker(stage: Stage) -> Iterator[Worker]:
    yield (made := Worker(stage, "w1"))
    made.replay.close()


def lead(stage: Stage, until_s: float) -> Planner:
    past = RollCall(stage.client).past()
    assert past, "the beat still waits for a worker"
    stage.past = past
    leader = stage.term(WORK)
    stage.at(until_s)
    for _ in range(2):  # the first plan after a restore ends where the doubt does
        leader.plan_due()
    stage.recover(leader)
    return leader


def lead_in_doubt(stage: Stage, until_s: float) -> None:
    """The beat waits in vain for a worker."""
    assert RollCall(stage.client).past() is None
    with patch.object(roll_call, "WAIT", timedelta()):
        past = RollCall(stage.client).past()
    assert past
    assert not past.replayed
    stage.at(until_s)
    stage.past = DatabasePast(past.cluster, noticed=stage.now)
    leader = stage.term(WORK)
    leader.plan_due()
    stage.recover(leader)


def stop_replicating(admin: Admin) -> None:
    for table in TABLES:
        admin.execute(f"DROP TABLE IF EXISTS standby_{table}")
        admin.execute(f"CREATE TEMP TABLE standby_{table} AS TABLE jobguard.{table}")


def promote(admin: Admin, first_request: str = "SELECT jobguard.start_after_loss()") -> None:
    with admin.transaction():
        for table in TABLES:
            admin.execute(f"DELETE FROM jobguard.{table}")
            admin.execute(f"INSERT INTO jobguard.{table} OVERRIDING SYSTEM VALUE TABLE standby_{table}")
        admin.execute(first_request)


def verdicts(stage: Stage) -> dict[int, Verdict]:
    return {each.nominal.minute: each.verdict for each in stage.done()}


def may_start(stage: Stage) -> list[int]:
    cluster = cluster_name(stage.client.cluster_id())
    begun = {stage.keys.occurrence(kv.key) for kv in stage.client.prefix(stage.keys.prefix("running")).kvs}
    waiting = (each for each in stage.open() if each.occurrence not in begun)
    return [each.nominal.minute for each in waiting if not is_from_backup(each, cluster)]


@pytest.mark.slow
def test_only_the_runs_that_had_not_started_start_after_the_failover(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    identity = lead(stage, 4 * 60).definitions.registration.identity
    export, ended_later = worker.start(1), worker.start(2)
    stop_replicating(admin)
    lead(stage, 7 * 60)
    worker.finish(ended_later)
    for minute in (3, 5):  # the standby knows the first as waiting, and nothing of the second
        worker.finish(worker.start(minute))
    unknown = worker.start(6)
    promote(admin)

    assert RollCall(stage.client).past() is None
    worker.get_lease()
    assert lead(stage, 8 * 60).definitions.registration.identity == identity  # so old messages still count
    assert verdicts(stage) == dict.fromkeys((2, 3, 5), Verdict.RAN)
    assert may_start(stage) == [4, 7, 8]
    assert compare_claims(worker.shared, worker.shared.lease.id) == []
    assert worker.directory.asked_to_stop() == []
    worker.finish(export)
    worker.finish(unknown)
    assert verdicts(stage) == dict.fromkeys((1, 2, 3, 5, 6), Verdict.RAN)
    assert Kind.RESTORED not in {each.kind for each in concerns(stage)}
    assert Kind.LOST_WRITES in {each.kind for each in concerns(stage)}  # a pause may be gone


@pytest.mark.slow
def test_if_a_worker_is_missing_waiting_runs_are_in_doubt_but_a_live_worker_keeps_its_run(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    missing = Worker(stage, "w2")
    lead(stage, 3 * 60)
    export = worker.start(1)
    stop_replicating(admin)
    missing.finish(missing.start(2))
    promote(admin)
    worker.get_lease()
    lead_in_doubt(stage, 4 * 60)
    assert may_start(stage) == []
    assert {each.read_reason()[0] for each in stage.done()} == {Ground.RESTORED}
    worker.finish(export)
    assert verdicts(stage) == {1: Verdict.RAN, **dict.fromkeys((2, 3, 4), Verdict.MISSED)}


@pytest.mark.slow
def test_the_next_worker_on_a_host_replays_the_journal_of_a_dead_one(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    lead(stage, 3 * 60)
    stop_replicating(admin)
    worker.finish(worker.start(1))
    worker.start(2)
    promote(admin)
    successor = Worker(stage, "w1")
    assert RollCall(stage.client).past() is None  # a live worker may still start a body
    worker.die()
    successor.replay.keep_up()
    stage.recover(lead(stage, 3 * 60))
    assert verdicts(stage) == {1: Verdict.RAN, 2: Verdict.LOST}
    assert may_start(stage) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("is_replayed", [False, True], ids=["before the replay", "after it"])
def test_a_second_failover_before_a_beat_has_led_puts_no_run_in_doubt(
    stage: Stage, worker: Worker, admin: Admin, is_replayed: bool
) -> None:
    slow = Worker(stage, "w2")
    lead(stage, 2 * 60)
    stop_replicating(admin)
    slow.finish(slow.start(1))
    promote(admin)
    worker.get_lease()
    if is_replayed:
        slow.get_lease()
        assert RollCall(stage.client).past()
    stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    assert RollCall(stage.client).past() is None
    slow.get_lease()
    lead(stage, 2 * 60)
    assert (verdicts(stage), may_start(stage)) == ({1: Verdict.RAN}, [2])


@pytest.mark.slow
def test_journals_prove_nothing_after_a_second_recovery_to_the_same_state(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    lead(stage, 60)
    stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    lead(stage, 60)
    worker.finish(worker.start(1))
    promote(admin)
    worker.get_lease()
    lead_in_doubt(stage, 60)
    assert (verdicts(stage), may_start(stage)) == ({1: Verdict.MISSED}, [])


def test_a_killed_workers_journal_does_not_outlive_that_of_its_successor(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    """A deploy kills a worker. Then the team stops all workers, and recovers the state before the deploy."""
    lead(stage, 60)
    stop_replicating(admin)
    worker.die()
    successor = Worker(stage, "w1")
    successor.finish(successor.start(1))
    successor.replay.close()
    promote(admin)
    Worker(stage, "w1")
    lead_in_doubt(stage, 60)
    assert (verdicts(stage), may_start(stage)) == ({1: Verdict.MISSED}, [])


def test_the_beat_also_waits_for_a_worker_whose_start_was_lost(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    lead(stage, 60)
    stop_replicating(admin)
    newcomer = Worker(stage, "w2")
    newcomer.finish(newcomer.start(1))
    worker.replay.keep_up()
    promote(admin)
    worker.get_lease()
    assert RollCall(stage.client).past() is None
    newcomer.get_lease()
    lead(stage, 60)
    assert verdicts(stage) == {1: Verdict.RAN}


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "replicated"])
def test_a_journal_that_has_forgotten_a_lost_claim_proves_nothing(
    stage: Stage, worker: Worker, admin: Admin, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    monkeypatch.setattr(claim_replay, "_FILES_MAX", 0)
    lead(stage, 2 * 60)
    export = worker.start(2)
    if is_lost:
        stop_replicating(admin)
    worker.finish(worker.start(1))
    worker.replay.keep_up()
    worker.replay.keep_up()
    assert worker.journal.entries() == [export]
    if not is_lost:
        stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    assert (RollCall(stage.client).past() is None) is is_lost


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "replicated"])
def test_a_worker_whose_journal_has_vanished_warns_and_begins_a_new_one(
    stage: Stage, worker: Worker, admin: Admin, caplog: pytest.LogCaptureFixture, is_lost: bool
) -> None:
    """The new journal proves nothing about a claim from the time without one."""
    lead(stage, 2 * 60)
    shutil.rmtree(worker.journal.folder)
    if is_lost:
        stop_replicating(admin)
    worker.finish(worker.start(1))
    worker.replay.keep_up()
    assert "was gone. It has begun a new one" in caplog.text
    if not is_lost:
        stop_replicating(admin)
    assert [worker.start(2)] == worker.journal.entries()
    promote(admin)
    worker.get_lease()
    assert (RollCall(stage.client).past() is None) is is_lost


@pytest.mark.slow
def test_a_journal_that_could_not_be_written_proves_nothing(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    lead(stage, 60)
    stop_replicating(admin)
    with patch.object(os, "write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        entry = worker.start(1)
    worker.finish(entry)
    promote(admin)
    worker.get_lease()
    lead_in_doubt(stage, 60)
    assert verdicts(stage) == {1: Verdict.MISSED}


def test_journals_prove_nothing_while_a_worker_without_jobguard_takes_messages(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    stage.client.put(stage.keys.unguarded(), encode(UnguardedWorkers(queues={"old": ("celery",)})))
    stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    past = RollCall(stage.client).past()
    assert past
    assert not past.replayed


@pytest.mark.slow
def test_journals_prove_nothing_if_the_database_has_served_requests_since_the_loss(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    """A disk snapshot looks like a crash, until a client misses a write."""
    lead(stage, 60)
    stop_replicating(admin)
    worker.finish(worker.start(1))
    promote(admin, "SELECT jobguard.resume()")
    worker.get_lease()
    lead(stage, 60)
    assert (verdicts(stage), may_start(stage)) == ({1: Verdict.MISSED}, [])


def test_a_term_of_the_former_cluster_gives_up_no_run(stage: Stage, worker: Worker, admin: Admin) -> None:
    leader = lead(stage, 60)
    stop_replicating(admin)
    promote(admin)
    with pytest.raises(LeadershipEnded):
        stage.recover(leader)
    assert verdicts(stage) == {}


def test_a_new_worker_removes_the_old_journals_of_dead_workers(stage: Stage, worker: Worker) -> None:
    long_dead, just_dead = Worker(stage, "w2"), Worker(stage, "w3")
    for each in (long_dead, just_dead):
        each.die()
    for each in (long_dead, worker):
        os.utime(each.journal.folder, (0, 0))
    Worker(stage, "w4")
    assert [each.journal.folder.exists() for each in (worker, long_dead, just_dead)] == [True, False, True]


# --- whose schedule is active afterwards ---

SHOP = Project("shop", "redis://redis")
OLD_BEAT = Deploy(version=41, registered=START - timedelta(days=1))
RESTARTED_BEAT = Deploy(version=41, registered=START + timedelta(days=1))


def deploy_42(stage: Stage) -> None:
    """Version 42 has removed the job "charge". A beat with version 41 stands by, and a worker runs."""
    stage.term(WORK, version=42, project=SHOP, standbys=[OLD_BEAT])
    lease = stage.client.grant(3600).id
    stage.client.put(stage.keys.worker("lost with its host"), b'{"v":2}', lease)


def planned_by(stage: Stage, beat: Deploy, project: Project = SHOP) -> set[str]:
    """Elect a beat whose code has the job "charge", after the wait for the workers. Return its jobs."""
    with patch.object(roll_call, "WAIT", timedelta()):
        past = RollCall(stage.client).past()
    assert past
    stage.past = past
    leader = stage.term(
        WORK, job("charge"), version=41, registered=beat.registered, project=project, standbys=[beat]
    )
    return set(leader.definitions.jobs)


def test_a_beat_that_survives_a_failover_keeps_the_newer_schedule(stage: Stage, admin: Admin) -> None:
    deploy_42(stage)
    stop_replicating(admin)
    promote(admin)
    assert planned_by(stage, OLD_BEAT) == {"work"}
    assert planned_by(stage, RESTARTED_BEAT) == {"work"}


@pytest.mark.slow
def test_a_worker_that_survives_a_failover_keeps_a_new_beat_from_installing_an_older_schedule(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    deploy_42(stage)
    stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    assert planned_by(stage, RESTARTED_BEAT, Project("shop", "redis://10.0.0.7")) == {"work"}
    identity = first_readable([stage.client.get(stage.keys.identity())], Identity)
    assert identity
    assert (identity.broker, identity.cluster) == (SHOP.broker, cluster_name(stage.client.cluster_id()))


@pytest.mark.slow
def test_the_newer_schedule_also_outlasts_a_failover_that_follows_a_replayed_one(
    stage: Stage, worker: Worker, admin: Admin
) -> None:
    stage.term(WORK, version=42, project=SHOP)
    stop_replicating(admin)
    promote(admin)
    worker.get_lease()
    assert planned_by(stage, OLD_BEAT) == {"work"}
    assert stage.past.replayed
    stop_replicating(admin)
    promote(admin)
    assert planned_by(stage, OLD_BEAT) == {"work"}
    assert not stage.past.replayed


@pytest.mark.parametrize("function", ["start_after_loss", "start_new_cluster"])
def test_a_copy_with_the_same_app_and_broker_address_runs_its_own_code(
    stage: Stage, admin: Admin, function: str
) -> None:
    deploy_42(stage)
    stop_replicating(admin)
    promote(admin, f"SELECT jobguard.{function}()")
    assert planned_by(stage, RESTARTED_BEAT) == {"work", "charge"}


@pytest.mark.slow
def test_a_worker_that_the_copy_does_not_list_is_no_survivor(stage: Stage, admin: Admin) -> None:
    """Staging's worker has used the same cluster id, as it does after an earlier snapshot of the disk."""
    deploy_42(stage)
    stop_replicating(admin)
    of_staging = Worker(stage, "staging")
    promote(admin)
    of_staging.get_lease()
    assert stage.client.prefix(stage.keys.prefix("replayed")).kvs
    assert planned_by(stage, RESTARTED_BEAT) == {"work", "charge"}


@pytest.mark.slow
def test_a_copy_that_fails_over_before_a_beat_has_led_still_runs_its_own_code(
    stage: Stage, admin: Admin
) -> None:
    deploy_42(stage)
    stop_replicating(admin)
    promote(admin)
    of_staging = Worker(stage, "staging")
    stage.stand_by(RESTARTED_BEAT)
    stop_replicating(admin)
    promote(admin)
    of_staging.get_lease()
    assert planned_by(stage, RESTARTED_BEAT) == {"work", "charge"}
