"""Acknowledge a problem, so that its alarm is not repeated, or close a problem of subtasks."""

from collections.abc import Sequence
from datetime import datetime

from msgspec.structs import replace

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_mod, delete_op, delete_prefix_op, put_op
from jobguard.etcd.wire import Compare, RequestOp
from jobguard.observe.facts.schedules import no_such_job
from jobguard.observe.health.absent_jobs import silenced
from jobguard.observe.health.concern import LASTS, Acknowledged, digest
from jobguard.observe.health.store_health import store_concerns
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit
from jobguard.operate.silence import ProblemChanged, check_note, end_silence, silence
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import JOBS_KEPT, Acknowledgement
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.subtasks import OpenAccount
from jobguard.runs.subtasks.patience import GIVEN_UP_WITHIN
from jobguard.runs.transaction_parts import TOGETHER, nested

_CHANGED = "the problem was changed meanwhile"


def acknowledgement_revision(concern: observe.Concern) -> str:
    """Return a digest of a problem's jobs and acknowledgement, by which a caller says what it has seen."""
    said = concern.acknowledged
    return digest(sorted(concern.jobs), said and (said.by, said.at.isoformat()))


def jobs_revision(concern: observe.Concern) -> str:
    """Return a digest of the jobs that closing a problem would affect."""
    return digest(sorted(concern.jobs))


def acknowledge(
    client: Client, problem: str, *, actor: Actor, until: datetime | None = None, revision: str | None = None
) -> observe.Concern:
    """Acknowledge a problem, replacing any earlier acknowledgement of it.

    `problem` is its `cause`, or one of its jobs. The actor's reason is shown as a note. Subtasks that have
    not reported raise no alarm, so this closes their problem. Raises NotFound if there is no such problem
    now.

    With `until`, this silences the job, which may be healthy now, or all jobs of the cause.
    Raises ProblemChanged if `revision` is given, and is not that of what would be replaced or closed.
    """
    if until:
        return _silence(client, problem, until, actor, revision)
    check_note(actor)
    unchanged = _unchanged(client, problem, revision)
    view = observe.overview(client)
    keys = Keys(client.namespace)
    concern = _find(view.attention, problem)
    closes = concern.kind is Kind.SUBTASKS_NOT_REPORTED or has_trait(concern.kind, Trait.WITHDRAWN)
    _require(revision, jobs_revision(concern) if closes else acknowledgement_revision(concern))
    now = client.store_time()
    # This includes the store's problems that were dismissed.
    concerns = [*view.attention, *store_concerns(view.cluster)]
    # This kind of problem has no alarm to mute.
    if concern.kind is Kind.SUBTASKS_NOT_REPORTED:
        return _close(client, concern, problem, actor)
    jobs = concern.jobs[:JOBS_KEPT] if concern.is_about_jobs else []
    record = Acknowledgement(by=actor.by, at=now, note=actor.reason, jobs=jobs, kind=concern.kind)
    writes = [put_op(keys.acknowledged(concern.cause), encode(record)), *_sweep(client, concerns, now)]
    # Note the time, so that the problem of a later run leaves these runs out.
    if concern.kind is Kind.ENDED_WITHOUT_JOB:
        writes.append(put_op(keys.acknowledged(concern.kind), encode(replace(record, at=concern.since))))
    # This problem never ends by itself, so acknowledging it deletes it.
    if concern.kind is Kind.EMPTIED:
        writes = [delete_op(keys.emptied())]
    if has_trait(concern.kind, Trait.WITHDRAWN):
        writes = [delete_prefix_op(keys.prefix("gone"))]
    if not commit(client, actor.audit("acknowledge", concern.headline), unchanged, writes):
        raise ProblemChanged(_CHANGED)
    return replace(concern, acknowledged=Acknowledged.of(record))


def close(client: Client, problem: str, *, actor: Actor, revision: str | None = None) -> observe.Concern:
    """End a problem of failed, lost or unreported subtasks. Their runs keep their counts.

    `problem` is its `cause`, or one of its jobs to close it for that job alone. Raises NotFound if there is
    no such problem now, ConfigurationError if it is of another kind, and ProblemChanged if `revision` is not
    that of its jobs.
    """
    check_note(actor)
    concern = _find(observe.overview(client).attention, problem)
    if not concern.can_be_closed:
        raise ConfigurationError(
            f"only a problem of subtasks can be closed, and this one is {concern.state!r}: fix its cause, or "
            "acknowledge it"
        )
    _require(revision, jobs_revision(concern))
    return _close(client, concern, problem, actor)


def _close(client: Client, concern: observe.Concern, problem: str, actor: Actor) -> observe.Concern:
    keys = Keys(client.namespace)
    record = Acknowledgement(by=actor.by, at=client.store_time(), note=actor.reason)
    for job in [problem] if problem in concern.jobs else concern.jobs:
        writes = [delete_op(keys.unreported_subtasks(job))]
        if concern.kind is not Kind.SUBTASKS_NOT_REPORTED:
            writes += delete_op(keys.failed_subtasks(job)), put_op(keys.closed_subtasks(job), encode(record))
        writes += [
            nested((compare_mod(kv.key, kv.mod_revision),), (delete_op(kv.key),))
            for kv in client.prefix(keys.prefix("open-accounts", job)).kvs
            for account in readable([kv], OpenAccount)
            # Delete an account that is so overdue that no beat seems to judge it.
            if account.look_at and record.at >= account.look_at + GIVEN_UP_WITHIN
        ][:TOGETHER]
        commit(client, actor.audit("close", f"the problem '{concern.state}' of {job}"), (), writes)
    return replace(concern, acknowledged=Acknowledged.of(record))


def _silence(
    client: Client, problem: str, until: datetime, actor: Actor, revision: str | None
) -> observe.Concern:
    view = observe.overview(client)
    if jobs := [job for job in view.health if job.job == problem]:
        return silence(client, jobs, until, actor=actor, revision=revision)
    concern = next((other for other in view.attention if problem in (other.cause, other.kind)), None)
    if concern is None:
        raise no_such_job(Reader(client), problem)
    if not concern.is_about_jobs or problem != concern.cause:
        raise ConfigurationError("only jobs can be silenced: name a job, or acknowledge this without an end")
    return silence(client, view.jobs_of(concern), until, actor=actor, revision=revision)


def unacknowledge(
    client: Client, problem: str, *, actor: Actor, revision: str | None = None
) -> observe.Concern:
    """Withdraw a problem's acknowledgement, if it has one. The silences of its jobs stay.

    Raises NotFound if there is no such problem now, and ProblemChanged if it has another acknowledgement than
    that of `revision`.
    """
    unchanged = _unchanged(client, problem, revision)
    concern = _find(observe.overview(client).attention, problem)
    if concern.acknowledged:
        _require(revision, acknowledgement_revision(concern))
        forget = delete_op(Keys(client.namespace).acknowledged(concern.cause))
        if not commit(client, actor.audit("unacknowledge", concern.headline), unchanged, [forget]):
            raise ProblemChanged(_CHANGED)
    return replace(concern, acknowledged=None)


def undo(client: Client, problem: str, *, actor: Actor) -> observe.Concern:
    """End the silence of a job, or of a cause's jobs. If none is silenced, withdraw an acknowledgement.

    This is `acknowledge --undo`, because that command does both. Raises NotFound if there is no such problem.
    """
    view = observe.overview(client)
    causes = (concern for concern in view.attention if concern.cause == problem and not concern.acknowledged)
    names = {problem, *(job for concern in causes if concern.is_about_jobs for job in concern.jobs)}
    silent = [health for health in view.health if health.job in names and health.silenced_until]
    for job in silent:
        end_silence(client, job.job, actor=actor)
    return silenced(silent) if silent else unacknowledge(client, problem, actor=actor)


def _unchanged(client: Client, cause: str, revision: str | None) -> list[Compare]:
    """Return what a write must compare, so that no acknowledgement comes between the check and the write."""
    if revision is None:
        return []
    key = Keys(client.namespace).acknowledged(cause)
    stored = client.get(key)
    return [compare_mod(key, stored.mod_revision if stored else 0)]


def _require(revision: str | None, present: str) -> None:
    if revision not in (None, present):
        raise ProblemChanged(_CHANGED)


def _find(concerns: Sequence[observe.Concern], problem: str) -> observe.Concern:
    matching = [
        concern
        for concern in concerns
        if problem == concern.cause
        or (problem in concern.jobs and not has_trait(concern.kind, Trait.ABSENT))
        or (
            problem == concern.kind
            and (has_trait(problem, Trait.DISMISSIBLE) or has_trait(problem, Trait.WITHDRAWN))
        )
    ]
    if not matching:
        raise observe.NotFound(f"{problem!r} names no current problem, and no job that has one")
    return min(matching, key=lambda concern: concern.job != problem)


def _sweep(client: Client, concerns: Sequence[observe.Concern], now: datetime) -> list[RequestOp]:
    """Return operations that delete old acknowledgements of problems that are gone."""
    keys = Keys(client.namespace)
    current = {keys.acknowledged(name) for concern in concerns for name in (concern.cause, concern.kind)}
    return [
        nested((compare_mod(kv.key, kv.mod_revision),), (delete_op(kv.key),))
        for kv in client.prefix(keys.prefix("acknowledged")).kvs
        for record in readable([kv], Acknowledgement)
        if kv.key not in current and now - record.at > LASTS
    ][:TOGETHER]
