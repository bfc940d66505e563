"""A deploy gives a job another queue while one of its runs waits in the old one."""

from dataclasses import replace

import msgspec
import pytest

from jobguard.celery.beat.plan.planner import Planner
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.transaction_parts import Seen
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import START, Stage, job


def sent_to_old_queue(stage: Stage) -> Planner:
    stage.fleet.queue = "old"
    leader = stage.term(job(every_s=3600))
    stage.at(3600)
    leader.plan_due()
    return leader


def deploy(stage: Stage, leader: Planner, *, queue: str, consumed: tuple[str, ...]) -> None:
    """Route the job to `queue`, start a worker, and let five minutes pass."""
    worker = Worker(worker="w1", host="h", pid=1, since=START, queues=consumed, tasks=task_digests(["t"]))
    stage.client.put(stage.keys.worker("w1"), encode(worker))
    stage.fleet.queue = queue
    stage.fleet.state = Workers.QUEUED
    for seconds in range(3600, 3900, 20):
        stage.at(seconds)
        stage.recover(leader)


@pytest.mark.parametrize(
    ("queue", "consumed", "copies"),
    [("new", ("new",), 2), ("new", ("old", "new"), 1), ("new", ("other",), 1), ("old", ("other",), 1)],
    ids=["moved", "the old queue is still read", "the new one is not read yet", "its workers are only down"],
)
def test_a_waiting_run_follows_its_job_once(
    stage: Stage, queue: str, consumed: tuple[str, ...], copies: int
) -> None:
    deploy(stage, sent_to_old_queue(stage), queue=queue, consumed=consumed)
    assert stage.sent == [("03:00:00", 1, 0)] * copies


def test_so_does_a_retry(stage: Stage) -> None:
    leader = sent_to_old_queue(stage)
    stage.retry(stage.claim(60), 3610)
    deploy(stage, leader, queue="new", consumed=("new",))
    assert stage.sent == [("03:00:00", 1, 0), ("03:00:00", 1, 1)]


@pytest.mark.parametrize("own", ["queue", "arguments"])
@pytest.mark.parametrize("queue", ["old", "new"])
def test_a_retry_that_no_beat_may_move_blocks_the_job_only_while_its_route_stays(
    stage: Stage, own: str, queue: str
) -> None:
    leader = sent_to_old_queue(stage)
    claimed = stage.claim(60)
    if own == "queue":
        chosen = msgspec.structs.replace(claimed.open.record, queue="slow")
        claimed = replace(claimed, open=Seen(chosen, claimed.open.mod_revision))
    stage.retry(claimed, 3610, own_call=own == "arguments")
    deploy(stage, leader, queue=queue, consumed=("new",))
    (run,) = stage.open()
    assert (stage.sent, run.gave_way) == ([("03:00:00", 1, 0)], queue == "new")
