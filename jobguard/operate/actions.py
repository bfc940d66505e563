"""Carry out an operator's action on a job, and return its outcome with its warnings.

The command, the page and the REST API only show that outcome, so none of them knows more than the others.
"""

from dataclasses import dataclass
from datetime import datetime

from jobguard import observe
from jobguard.client import Client
from jobguard.operate import backfills, controls, followers, manual_runs, schedules, warnings
from jobguard.operate.audited import Actor
from jobguard.operate.definition import Definition
from jobguard.operate.warnings import ActionWarning
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.operator import Audit


@dataclass(frozen=True, slots=True)
class ActionOutcome[T]:
    result: T
    warnings: list[ActionWarning]


def trigger(client: Client, job: str, *, actor: Actor, key: str = "") -> ActionOutcome[Occurrence]:
    run = controls.trigger(client, job, actor=actor, key=key)
    return ActionOutcome(run, [*warnings.of_trigger(client, run)])


def pause(
    client: Client,
    job: str,
    *,
    actor: Actor,
    until: datetime | None = None,
    revision: int | None = None,
    keeps_resume: bool = False,
) -> ActionOutcome[None]:
    """Pause a job. `revision` protects a newer pause, and with `keeps_resume` also a newer resume."""
    before = observe.schedule(client, job)
    if keeps_resume and revision is not None and before.pause_revision > revision:
        raise schedules.PauseChanged(before)
    controls.pause(client, job, actor=actor, until=until, revision=revision)
    return ActionOutcome(None, [*warnings.of_pause(client, before)])


def resume(client: Client, job: str, *, actor: Actor, revision: int | None = None) -> ActionOutcome[None]:
    was_paused = observe.schedule(client, job).paused
    controls.resume(client, job, actor=actor, revision=revision)
    return ActionOutcome(None, [] if was_paused else [ActionWarning(f"{job} was not paused.")])


def remove(
    client: Client, job: str, *, actor: Actor, revision: int | None = None
) -> ActionOutcome[Definition]:
    removed = schedules.remove(client, job, actor=actor, revision=revision)
    return ActionOutcome(removed, [*warnings.of_open_runs(client, job)])


def backfill(
    client: Client,
    job: str,
    start: datetime,
    end: datetime,
    *,
    count: int,
    actor: Actor,
    no_after: bool = False,
    identity: str | None = None,
) -> ActionOutcome[list[Occurrence]]:
    plan = backfills.plan_backfill(client, job, start, end)
    runs = backfills.carry_out(client, plan, count=count, identity=identity, actor=actor, no_after=no_after)
    return ActionOutcome(runs, [*warnings.of_window(plan.window), *warnings.of_hold(client)])


def cancel_backfill(
    client: Client, job: str, requested_at: datetime | None, *, actor: Actor
) -> ActionOutcome[int]:
    count = backfills.cancel_backfill(client, job, requested_at, actor=actor)
    return ActionOutcome(count, [*warnings.of_open_runs(client, job)])


def repeat_all(
    client: Client,
    wanted: manual_runs.Wanted,
    *,
    count: int,
    actor: Actor,
    key: str = "",
    start_over: bool = False,
) -> ActionOutcome[list[Occurrence]]:
    runs = manual_runs.run_all_again(client, wanted, count=count, actor=actor, key=key, start_over=start_over)
    return ActionOutcome(runs, [*warnings.of_hold(client)])


def proceed(client: Client, run_id: str, *, actor: Actor) -> ActionOutcome[Audit]:
    audit = followers.proceed(client, run_id, actor=actor)
    return ActionOutcome(audit, [*warnings.of_hold(client)])
