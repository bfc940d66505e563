"""The store returns to a snapshot while all services are stopped, and only the beat's disk knows better."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from jobguard import Client, observe
from jobguard.celery.beat.latest_plan import LatestPlan, PlanMemory, plan_file
from jobguard.observe.problems import Kind
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Ground
from jobguard.runs.records.schedule import Cursor
from tests.celery.stage import START, Stage, operators


@pytest.fixture
def own(stage: Stage) -> Iterator[Client]:
    with operators(stage) as client:
        yield client


@pytest.fixture
def schedule_file(stage: Stage, own: Client, tmp_path: Path) -> str:
    """The store is at 02:01, with that run open. The beat's file knows of the run of 02:02."""
    leader = stage.term()
    stage.at(60)
    leader.plan_due()
    stage.sent.clear()
    stage.at(130)
    cursor, revision = stored_cursor(stage)
    memory = PlanMemory(own, str(tmp_path / "schedule"))
    later = msgspec.structs.replace(cursor, nominal=START + timedelta(minutes=2))
    memory.note("work", later, revision + 1, stage.term_of(leader).definitions.registration.identity)
    memory.save()
    return str(tmp_path / "schedule")


def stored_cursor(stage: Stage) -> tuple[Cursor, int]:
    (kv,) = stage.client.range(stage.keys.cursor("work")).kvs
    return decode(kv.value, Cursor), kv.mod_revision


def lead(stage: Stage, memory: PlanMemory) -> None:
    """Begin a term as a beat does, and plan what is due."""
    leader = stage.term()
    memory.look_for_loss(leader.store, lambda: None)
    leader.begin()
    leader.plan_due()
    stage.recover(leader)


def is_reported(client: Client) -> bool:
    return Kind.LOST_WRITES in {concern.kind for concern in observe.status(client).attention}


def test_no_run_from_before_the_restart_starts_again_and_later_ones_do(
    stage: Stage, own: Client, schedule_file: str
) -> None:
    lead(stage, PlanMemory(own, schedule_file))
    assert (stage.sent, stage.open(), is_reported(own)) == ([], [], True)
    assert [done.read_reason()[0] for done in stage.done()] == [Ground.RESTORED] * 2
    stage.at(180)
    # This beat has the same file, which the first has not replaced yet.
    lead(stage, PlanMemory(own, schedule_file))
    assert stage.sent == [("02:03:00", 1, 0)]


def test_a_standby_keeps_its_evidence_until_it_leads(stage: Stage, own: Client, schedule_file: str) -> None:
    memory = PlanMemory(own, schedule_file)
    own.ping()
    cursor, revision = stored_cursor(stage)
    memory.note_as_standby({"work": cursor}, {"work": revision})
    lead(stage, memory)
    assert stage.sent == []


def test_a_standby_remembers_the_leaders_plans(stage: Stage, own: Client, schedule_file: str) -> None:
    memory = PlanMemory(own, f"{schedule_file}-of-standby")
    cursor, revision = stored_cursor(stage)
    earlier = msgspec.structs.replace(cursor, nominal=START)
    memory.note_as_standby({"other": earlier, "work": cursor}, {"other": revision + 5, "work": revision})
    memory.save()
    saved = decode(plan_file(f"{schedule_file}-of-standby").read_bytes(), LatestPlan)
    assert (saved.job, saved.nominal, saved.revision) == ("work", cursor.nominal, revision)


@pytest.mark.parametrize("case", ["missing", "damaged", "store", "cluster", "identity", "rewound"])
def test_any_other_file_changes_nothing(stage: Stage, own: Client, schedule_file: str, case: str) -> None:
    file = plan_file(schedule_file)
    if case == "missing":
        file.unlink()
    elif case == "damaged":
        file.write_bytes(b"\xff{")
    elif case == "rewound":
        for _ in range(2):
            stage.client.put(stage.keys.cursor("work"), encode(stored_cursor(stage)[0]))
    else:
        plan = decode(file.read_bytes(), LatestPlan)
        file.write_bytes(encode(msgspec.structs.replace(plan, **{case: "another"})))
    lead(stage, PlanMemory(own, schedule_file))
    assert (("02:02:00", 1, 0) in stage.sent, is_reported(own)) == (True, False)


def test_a_file_without_an_identity_still_counts(stage: Stage, own: Client, schedule_file: str) -> None:
    file = plan_file(schedule_file)
    plan = decode(file.read_bytes(), LatestPlan)
    assert plan.identity
    file.write_bytes(encode(msgspec.structs.replace(plan, identity="")))
    lead(stage, PlanMemory(own, schedule_file))
    assert (stage.sent, is_reported(own)) == ([], True)


def test_another_namespace_ignores_the_file(stage: Stage, own: Client, schedule_file: str) -> None:
    with Client(own.urls, namespace="staging") as staging:
        lead(stage, PlanMemory(staging, schedule_file))
    assert not is_reported(own)


def test_a_beat_works_without_a_writable_folder(stage: Stage, own: Client, schedule_file: str) -> None:
    memory = PlanMemory(own, str(plan_file(schedule_file) / "below a file"))
    memory.note("work", *stored_cursor(stage), identity="")
    memory.save()
    lead(stage, memory)
    assert ("02:02:00", 1, 0) in stage.sent
