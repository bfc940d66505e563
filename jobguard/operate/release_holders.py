"""Release locks and runs from their holders, and stop a run that still waits.

A release deletes the key of the lock or run. It does not revoke the holder's lease, because the same process
may have other locks and runs on it. Only a run that a host has started itself has a lease of its own.
Each holder looks for its key when it renews its lease.
"""

import secrets
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_created, delete_op
from jobguard.etcd.wire import RequestOp
from jobguard.observe.facts.locks import held_locks, queue_key
from jobguard.observe.facts.runs import unended
from jobguard.observe.ids import occurrence_of
from jobguard.observe.reader import Reader
from jobguard.operate.audited import COMMIT_TIMEOUT_S, Actor, commit, store_time
from jobguard.runs import claim_endings, host_runs
from jobguard.runs.call_limits import KEY_OF_RUN
from jobguard.runs.keys import Keys, Occurrence, cluster_name, period_of, stamp
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Active, Attempt, Done, Open, Outcome, Verdict, released_by
from jobguard.runs.records.schedule import HOSTS
from jobguard.runs.state import Phase
from jobguard.runs.transaction_parts import Seen, see
from jobguard.system.clock import utc_seconds


class Then(StrEnum):
    """What happens to a run after an operator has taken it from its worker.

    With END, its verdict is `released`. With RERUN, the leading beat publishes the next attempt.
    """

    END = "end"
    RERUN = "rerun"


class HolderChanged(JobguardError):
    """Another process holds the lock by now, or its run has lapsed, so nothing was released."""

    def __init__(self, now: observe.Lock) -> None:
        if now.lapsed:
            super().__init__(
                f"the run of {now.name} has changed: its worker on {now.where} has stopped answering, and "
                "may still be running the task. Look again before you continue"
            )
        elif now.kind == "run":
            super().__init__(f"the run of {now.name} has changed: its latest attempt started on {now.where}")
        else:
            super().__init__(f"{now.name} is held by {now.where} now, with token {now.fencing_token}")
        self.now = now


@dataclass(frozen=True, slots=True)
class ReleasedLock:
    """A lock as it was before its release, and the audit entry of that release."""

    lock: observe.Lock
    audit: Audit


# --- release a lock or a run that a process holds -------------------------------------------------


def effect_on_successor(lock: observe.Lock) -> str:
    """Say what may still hold up the next holder; nothing if no process can be in a fenced transaction."""
    if lock.limit > 1 or lock.liveness == "waiting":
        return ""
    return (
        "If the process has called fence in a transaction that is still open, its successor waits until that "
        'ends. On PostgreSQL, look for the state "idle in transaction" in pg_stat_activity.'
    )


def effect_on_process(lock: observe.Lock) -> str:
    """Say what a release does to the process that holds the lock. That depends on its worker's pool."""
    if lock.liveness == "waiting":
        return "Its retry, or the message that is on its way, no longer starts. Its subtasks are not stopped."
    if lock.lapsed:
        return (
            "If its worker is only cut off, the task may still be running, and may finish its work. "
            "So a new attempt could do that work twice."
        )
    # `jobguard run` looks for its lock after each third of its lease's TTL. So does a worker for its tasks.
    notices = f"about {max(lock.ttl_seconds // 3, 1)} s" if lock.ttl_seconds else "seconds"
    if lock.pool == HOSTS:
        return f"A command of jobguard run is stopped within {notices}. A Python function may keep running."
    if lock.pool == "prefork":
        return (
            f"The worker stops the task within {notices}, and kills its process if the task does not end. "
            "psycopg2 does not cancel a running statement, which may still commit."
        )
    if lock.kind == "run":
        return (
            f"The worker's pool is {lock.pool or 'not known'}. Only a prefork worker can interrupt a task, "
            "so this task may keep running alongside the job's next attempt or run."
        )
    # A semaphore does not fence, so there any code may continue.
    code = "it" if lock.limit > 1 else "code that does not check its token"
    may_continue = f"{code} may keep running alongside the next holder"
    if lock.pool:
        return f"The task is not stopped, because only a prefork worker can do that: {may_continue}."
    return f"The process is not stopped, unless jobguard run has started it: {may_continue}."


def release(
    client: Client, id: str, *, revision: int, actor: Actor, then: Then = Then.END, lapsed: bool | None = None
) -> ReleasedLock:
    """Take a lock or a run from the process that holds it.

    `revision` and, if known, `lapsed` are those of the lock when the operator saw it. A lapse keeps the
    revision, but changes what a release does. `then` says what happens to a run afterwards.

    The holder learns of it within a third of its TTL, and `effect_on_process` says whether its process is
    stopped. `fence` rejects its token once the next holder has fenced. If a scheduled run holds the lock by
    its task's option, that run is released, too.

    Raises NotFound if the lock is free, HolderChanged if another process has it, and ConfigurationError if
    `actor` gives no reason.
    """
    if not actor.reason.strip():
        raise ConfigurationError("a release needs a reason")
    lock = observe.lock(client, id)
    if lock.revision != revision or (lock.lapsed and lapsed is False):
        raise HolderChanged(lock)
    held_by = f"{lock.where}, token {lock.fencing_token}"
    if lock.pool == HOSTS:
        audit = actor.audit("release", _title(lock), before=held_by, after=then)
        taken = _take_from_host(client, lock, audit, then)
    elif lock.kind == "run":
        audit = actor.audit("release", _title(lock), before=held_by, after=then)
        # Use the store's time, because a rerun may start from this time on.
        audit = msgspec.structs.replace(audit, at=store_time(client))
        taken = _take_run(client, lock, audit, then)
    else:
        audit = actor.audit("release", _title(lock), before=held_by)
        taken = _take_lock(client, lock, audit, then)
    if not taken:
        raise HolderChanged(observe.lock(client, id))
    return ReleasedLock(lock, audit)


def _title(lock: observe.Lock) -> str:
    due = f" due {utc_seconds(lock.nominal_time)}" if lock.nominal_time else ""
    return f"{lock.kind} {lock.name}{due}"


def _take_lock(client: Client, lock: observe.Lock, audit: Audit, then: Then) -> bool:
    queue = client.prefix(queue_key(Keys(client.namespace), lock.id) + b"/").kvs
    holder = next((kv.key for kv in queue if kv.create_revision == lock.revision), None)
    if holder is None:
        return False
    # A worker watches only the claim of a scheduled run, and the release of the run frees its lock.
    if run := _run_holding(client, holder):
        return _take_run(client, run, msgspec.structs.replace(audit, at=store_time(client)), then)
    # Without this key, the process that has waited longest has the lock.
    return commit(client, audit, [compare_created(holder, lock.revision)], [delete_op(holder)])


def _run_holding(client: Client, place: bytes) -> observe.Lock | None:
    """Return the scheduled run whose task has this place in the queue of a lock, if there is one."""
    keys = Keys(client.namespace)
    nonce = place.rpartition(b"/")[2].decode(errors="replace")
    claims = client.prefix(keys.prefix("active")).kvs if nonce.endswith(KEY_OF_RUN) else ()
    own = [kv for kv in claims for claim in readable([kv], Active) if claim.nonce + KEY_OF_RUN == nonce]
    return next(iter(held_locks(keys, active=own)), None)


def _take_run(client: Client, lock: observe.Lock, audit: Audit, then: Then) -> bool:
    keys = Keys(client.namespace)
    assert lock.nominal_time is not None, "a run has a nominal time"
    occurrence = Occurrence(lock.name, lock.nominal_time)
    nonce = secrets.token_hex(8)
    # Try again if the leading beat has changed the run's record meanwhile.
    while True:
        seen = see(client.get(keys.open(occurrence)), Open)
        if seen is None:
            return False
        # The next attempt would wait for the same subtasks.
        if seen.record.waiting and then is Then.RERUN:
            raise ConfigurationError("this run waits for its subtasks: end it, and then run it again")
        tried = see(client.get(keys.attempt(occurrence, seen.record.n, seen.record.r)), Attempt)
        # No beat starts a run that comes from a backup. If an operator does, the run belongs to this cluster.
        ours = msgspec.structs.replace(seen.record, cluster=cluster_name(client.cluster_id()))
        step = claim_endings.release(
            keys,
            Seen(ours, seen.mod_revision),
            token=lock.revision,
            audit=audit,
            nonce=nonce,
            done=_verdict(seen.record, lock, audit, nonce) if then is Then.END else None,
            attempt=None if tried is None else _released(tried.record, audit),
        )
        success = (*step.success, *(_free_key(client, keys, tried.record.nonce) if tried else ()))
        if replace(step, success=success).send(client, COMMIT_TIMEOUT_S):
            return True
        if observe.lock(client, lock.id).revision != lock.revision:
            return False


def _take_from_host(client: Client, lock: observe.Lock, audit: Audit, then: Then) -> bool:
    keys = Keys(client.namespace)
    assert lock.nominal_time is not None, "a run has a nominal time"
    look = host_runs.read(keys, lock.name, lock.nominal_time)
    # Try again if a host has changed the job's record meanwhile.
    while True:
        now = look.read(client.txn(look.compare, look.success, look.failure))
        if not now.holder or now.holder.create_revision != lock.revision:
            return False
        step = host_runs.release(keys, now, audit, end=then is Then.END)
        if commit(client, audit, step.compare, step.success):
            # Revoke the lease, so that the process notices. Nothing else is on it.
            client.revoke(int(lock.lease_id, 16))
            return True


def _free_key(client: Client, keys: Keys, nonce: str) -> list[RequestOp]:
    """Delete the key that the run's task has by its option, such as `lock`.

    The run's worker may be dead. Until its lease expired, the key would be in the way of the next attempt.
    """
    end = f"/{nonce}{KEY_OF_RUN}".encode()
    places = client.prefix(keys.prefix("locks"), keys_only=True).kvs
    return [delete_op(place.key) for place in places if place.key.endswith(end)]


def _verdict(record: Open, lock: observe.Lock, audit: Audit, nonce: str) -> Done:
    return record.ended(
        Verdict.RELEASED,
        nonce=nonce,
        finished=audit.at,
        token=lock.fencing_token,
        host=lock.host,
        pid=lock.pid,
        worker=lock.worker,
        started=lock.since,
        **released_by(audit),
    )


def _released(attempt: Attempt, audit: Audit) -> Attempt:
    error = f"by {audit.by}: {audit.reason}"
    return msgspec.structs.replace(attempt, outcome=Outcome.RELEASED, ended=audit.at, error=error)


# --- stop a run that is named by its job, whether it is running or still waits --------------------


def run_to_stop(client: Client, job: str, planned: datetime | None = None) -> observe.Run:
    """Return the job's run with this planned time, or else the one that has been running the longest.

    If no run has started, return the one that has waited the longest. If the run of `planned` has ended,
    return its latest repeat. Raises NotFound if there is none.
    """
    runs, _ = unended(Reader(client), job)
    if planned:
        repeats = [run for run in runs if period_of(run.nominal_time) == planned]
        latest = sorted(repeats, key=lambda run: run.nominal_time)[-1:]
        runs = [run for run in runs if run.nominal_time == planned] or latest
    if not runs:
        # This raises NotFound if the job's name is misspelt.
        observe.schedule(client, job)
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
        lapsed = run.verdict == Phase.LAPSED
        return release(client, lock.id, revision=lock.revision, actor=actor, then=then, lapsed=lapsed).audit
    if then is Then.RERUN:
        raise ConfigurationError(f"no process has this run of {run.job}, so it can only be ended")
    if not actor.reason.strip():
        raise ConfigurationError("stopping a run needs a reason")
    occurrence = run.occurrence
    audit = actor.audit("release", f"run {run.job} due {occurrence.stamp}", after=then)
    end = _end_for_hosts if run.trigger == "host" else _end_for_workers
    # Try again if only the run's record has changed, and no process has started it.
    while not end(client, occurrence, audit):
        if lock_id := _unended(client, occurrence).lock_id:
            raise HolderChanged(observe.lock(client, lock_id))
    return audit


def stop_waiting(client: Client, id: str, *, actor: Actor) -> Audit:
    """End a run that no process has started. Raises HolderChanged if one has, and NotFound if it is over."""
    run = _unended(client, occurrence_of(id))
    if run.lock_id:
        raise HolderChanged(observe.lock(client, run.lock_id))
    return stop_run(client, run, actor=actor)


def _unended(client: Client, occurrence: Occurrence) -> observe.Run:
    """Return exactly this run, and never a repeat of it. Raises NotFound if it has ended."""
    run = run_to_stop(client, occurrence.job, occurrence.nominal)
    if run.occurrence != occurrence:
        raise observe.NotFound(f"the run of {occurrence.job} that was due at {occurrence.stamp} has ended")
    return run


def _end_for_workers(client: Client, run: Occurrence, audit: Audit) -> bool:
    """End a run that waits for its first attempt or its subtasks. A worker rejects its message."""
    keys = Keys(client.namespace)
    nonce = secrets.token_hex(8)
    seen = see(client.get(keys.open(run)), Open)
    if seen is None:
        return False
    done = seen.record.ended(Verdict.RELEASED, nonce=nonce, finished=audit.at, **released_by(audit))
    claim = client.get(keys.running(run)) if seen.record.waiting else None
    token = claim.mod_revision if claim else 0
    step = claim_endings.release(keys, seen, token=token, audit=audit, nonce=nonce, done=done)
    return step.send(client, COMMIT_TIMEOUT_S)


def _end_for_hosts(client: Client, run: Occurrence, audit: Audit) -> bool:
    keys = Keys(client.namespace)
    now = host_runs.read(keys, run.job, run.nominal).send(client, COMMIT_TIMEOUT_S)
    if not now.has_open(run.nominal) or now.holder_of(run.nominal):
        return False
    step = host_runs.end_waiting(keys, now, run.nominal, audit)
    return commit(client, audit, step.compare, step.success)
