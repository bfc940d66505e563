"""Store a run that has sent subtasks, and their reports."""

from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from jobguard import observe
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.subtasks import Lookout, Origin, Series, Subtask
from jobguard.runs.subtasks import transactions
from jobguard.runs.subtasks.counting import SubtaskEnd, SubtaskReport
from jobguard.runs.subtasks.patience import Sight
from tests.harness.sample_records import NOW, done, ended, occurrence
from tests.observe.scene import Scene

ANN = Actor(by="ann", via="test", reason="enough")
ORIGIN = Origin(ns="default", job="digest", nominal="2026-01-01T00:00:00Z")


def old_lookout() -> Lookout:
    return Lookout(since=NOW - timedelta(days=9), at=NOW)


def dead_queue() -> Sight:
    return Sight(old_lookout(), lengths={"mail": 5})


def other_workers() -> Sight:
    return Sight(replace(old_lookout(), present=("mail",)))


def outcome(number: int, error: str = "", task: str = "a", seconds_ago: float = 0, **more: Any) -> SubtaskEnd:
    subtask = Subtask(origin=ORIGIN, n=1, task_id=f"id-{task}{number}", sender=task, number=number)
    return SubtaskEnd(subtask, task, NOW - timedelta(seconds=seconds_ago), error, **more)


def fan_out(scene: Scene, seconds_ago: float, **subtasks: Any) -> Occurrence:
    """Store a run that ran, and a worker's report about its subtasks."""
    ended(scene.client, done("digest", seconds_ago))
    return report(scene, seconds_ago, **subtasks)


def report(
    scene: Scene,
    seconds_ago: float,
    *,
    good: int,
    bad: int = 0,
    silent: int = 0,
    task: str = "a",
    is_once: bool = False,
    series: Series = Series(),  # noqa: B008 - it is frozen
    at_s_ago: float | None = None,
    **policy: Any,
) -> Occurrence:
    run, error = occurrence("digest", seconds_ago), "SMTPError: <b>mailbox {} is full</b>"
    at = seconds_ago - 4 if at_s_ago is None else at_s_ago
    ends = [outcome(n, error.format(n) * (n < bad), task, at + 1, is_once=is_once) for n in range(good + bad)]
    sent = replace(series, sent=good + bad + silent, task=task, queue="mail", began=run.nominal)
    store(scene, run, at, SubtaskReport({task: sent}, ended=ends), **policy)
    return run


def store(
    scene: Scene,
    run: Occurrence,
    seconds_ago: float,
    said: SubtaskReport,
    sight: Sight | None = None,
    **policy: Any,
) -> None:
    origin = Origin(ns=scene.keys.namespace, job=run.job, nominal=run.stamp, **policy)
    now = NOW - timedelta(seconds=seconds_ago)
    seen = transactions.look(scene.keys, run, now, may_fail=True).send(scene.client)
    step = transactions.store(scene.keys, origin, seen, said, sight)
    assert step.send(scene.client)
    assert not (step.success and step.send(scene.client)), "the records have changed"


def standing(scene: Scene) -> tuple[str, list[str]]:
    found = observe.status(scene.client)
    return found.state, [each.kind for each in found.attention]


def health(scene: Scene) -> observe.JobHealth:
    return observe.health_of(scene.client, "digest")
