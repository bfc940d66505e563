"""Stop a run that is named by its job: take it from its process, or end it while it still waits."""

import secrets
from datetime import datetime

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.observe.facts.runs import occurrence_of, unended
from jobguard.operate.audited import PATIENCE_S, Actor, commit
from jobguard.operate.release_holders import HolderChanged, Then, release
from jobguard.runs import claim_endings, once
from jobguard.runs.keys import Keys, Occurrence, stamp
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.transaction_parts import see


def run_to_stop(client: Client, job: str, planned: datetime | None = None) -> observe.Run:
    """Return the job's run with this planned time, or else the one that has been running the longest.

    If no run has started, return the one that has waited the longest. Raises NotFound if there is none.
    """
    runs, _ = unended(client, Keys(client.namespace), job, stale=False)
    runs = [each for each in runs if planned in (None, each.nominal_time)]
    if not runs:
        observe.schedule(client, job)  # raises NotFound if the name is misspelt
        which = f" planned for {stamp(planned)}" if planned else ""
        raise observe.NotFound(f"{job} has no running or waiting run{which}")
    return min(runs, key=lambda run: (not run.is_at_work, run.started_at or run.nominal_time))


def stop_run(client: Client, run: observe.Run, *, actor: Actor, then: Then = Then.END) -> Audit:
    """End a run as released, or start its next attempt, unless it has changed since the operator saw it.

    Raises HolderChanged if a process has started it since, and NotFound if it has ended.
    """
    if run.lock_id:
        lock = observe.lock(client, run.lock_id)
        if lock.since != run.started_at:
            raise HolderChanged(lock)
        return release(client, lock.id, revision=lock.revision, actor=actor, then=then).audit
    if then is Then.RERUN:
        raise ConfigurationError(f"no process has this run of {run.job}, so it can only be ended")
    if not actor.reason.strip():
        raise ConfigurationError("stopping a run needs a reason")
    occurrence = run.occurrence
    audit = actor.audit("release", f"run {run.job} due {occurrence.stamp}", after=then)
    end = _end_for_hosts if run.trigger == "host" else _end_for_workers
    while not end(client, occurrence, audit):  # again, if only its record has changed
        if lock_id := run_to_stop(client, run.job, run.nominal_time).lock_id:
            raise HolderChanged(observe.lock(client, lock_id))
    return audit


def stop_waiting(client: Client, id: str, *, actor: Actor) -> Audit:
    """End a run that no process has started. Raises HolderChanged if one has, and NotFound if it is over."""
    occurrence = occurrence_of(id)
    run = run_to_stop(client, occurrence.job, occurrence.nominal)
    if run.lock_id:
        raise HolderChanged(observe.lock(client, run.lock_id))
    return stop_run(client, run, actor=actor)


def _reason(audit: Audit) -> str:
    return f"released by {audit.by}: {audit.reason}"


def _end_for_workers(client: Client, run: Occurrence, audit: Audit) -> bool:
    """End a run that waits for its first attempt or its subtasks. A worker rejects its message."""
    keys, nonce = Keys(client.namespace), secrets.token_hex(8)
    seen = see(client.get(keys.open(run)), Open)
    if seen is None:
        return False
    done = seen.record.ended(Verdict.RELEASED, nonce=nonce, finished=audit.at, reason=_reason(audit))
    claim = client.get(keys.running(run)) if seen.record.waiting else None
    token = claim.mod_revision if claim else 0
    step = claim_endings.release(keys, seen, token=token, audit=audit, nonce=nonce, done=done)
    return step.send(client, PATIENCE_S)


def _end_for_hosts(client: Client, run: Occurrence, audit: Audit) -> bool:
    keys = Keys(client.namespace)
    now = once.read(keys, run.job, run.nominal).send(client, PATIENCE_S)
    if not now.has_open(run.nominal) or now.holder_of(run.nominal):
        return False
    step = once.end_waiting(keys, now, run.nominal, _reason(audit), audit.at)
    return commit(client, audit, step.compare, step.success)
