"""Build the transactions with which an operator stops or repeats a run of a hosts' job.

An operator's process cannot run the job itself. So `jobguard runs again sync` only adds an open run that is
*offered*, and one of the job's APScheduler processes takes it at its next look.
"""

from datetime import datetime
from typing import Any

import msgspec

from jobguard.etcd.txn import delete_op, put_op
from jobguard.etcd.wire import RequestOp
from jobguard.runs.host_runs.records import HOSTS_GRACE, OnceJob, OnceRun, holder_key
from jobguard.runs.host_runs.situation import Situation
from jobguard.runs.host_runs.writes import NO_HOST_STARTED, change_job, put_verdict, ran_on
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.periods import Work, work_of
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Ground, Verdict, released_by
from jobguard.runs.transaction_parts import Transaction


def release(keys: Keys, situation: Situation, by: Audit, *, end: bool) -> Transaction[bool]:
    """Take the first run from its holder, on behalf of an operator.

    With `end`, the run gets a verdict. Otherwise a host that waits for it takes over.
    """
    assert situation.job, "somebody has its first run"
    assert situation.holder, "somebody has its first run"
    stored = situation.job.record
    holder = situation.holder
    run, *rest = stored.runs
    writes = [delete_op(holder_key(keys, stored.job))]
    if end:
        how: dict[str, Any] = {"n": holder.record.n, "lost": run.lost, "token": int(holder.create_revision)}
        how |= ran_on(holder.record) | {"work": run.work} | released_by(by)
        if not _keeps_verdict(situation, run):
            # The verdict has no nonce, so that no process takes it for its own.
            writes.append(put_verdict(keys, stored, run.nominal, Verdict.RELEASED, "", by.at, **how))
    else:
        rest.insert(0, msgspec.structs.replace(run, gave_up=True, error=released_by(by)["reason"], ground=""))
    return change_job(keys, situation, msgspec.structs.replace(stored, runs=tuple(rest)), *writes)


def _keeps_verdict(situation: Situation, run: OnceRun) -> bool:
    """Whether the run is a repeat, whose stop neither undoes the earlier success nor does the owed work."""
    earlier = work_of(situation.done) if situation.done else None
    return earlier is Work.DONE or (earlier is Work.OWED and not run.failed)


def end_waiting(keys: Keys, situation: Situation, nominal: datetime, by: Audit) -> Transaction[bool]:
    """End a run that no process has, on behalf of an operator."""
    assert situation.job, "the run is open"
    stored = situation.job.record
    rest = tuple(run for run in stored.runs if run.nominal != nominal)
    verdict = put_verdict(keys, stored, nominal, Verdict.RELEASED, "", by.at, **released_by(by))
    run = situation.open_run(nominal)
    writes = () if run and _keeps_verdict(situation, run) else (verdict,)
    return change_job(keys, situation, msgspec.structs.replace(stored, runs=rest), *writes)


def offer_repeat(
    keys: Keys, situation: Situation, nominal: datetime, repeat: Occurrence, at: datetime, *, start_over: bool
) -> Transaction[bool] | None:
    """Open the repeat of the run that was read. None if that run may still take place.

    An abandoned run ends as lost, and an overdue one as missed, so that no process starts it as well.
    """
    if situation.job is None:
        return None
    stored = situation.job.record
    opened = OnceRun(nominal=repeat.nominal, offered=at, cluster=situation.cluster)
    if situation.is_overdue(nominal, at):
        job = msgspec.structs.replace(stored, latest=nominal, runs=(*situation.runs, opened))
        missed = put_verdict(keys, job, nominal, Verdict.MISSED, "", at, reason=NO_HOST_STARTED)
        return change_job(keys, situation, job, missed)
    run = situation.open_run(nominal)
    original = run or situation.done
    if original is None or situation.has_open(repeat.nominal) or (run and _may_continue(situation, run, at)):
        return None
    writes = [_lost_to_repeat(keys, stored, run, at)] if run else []
    if situation.checkpoint and situation.checkpoint.record.resumable and not start_over:
        copy = msgspec.structs.replace(situation.checkpoint.record, lost=0)
        opened = msgspec.structs.replace(opened, work=original.work)
        writes.append(put_op(keys.checkpoint(repeat), encode(copy)))
    others = (other for other in situation.runs if other is not run)
    return change_job(keys, situation, msgspec.structs.replace(stored, runs=(*others, opened)), *writes)


def _may_continue(situation: Situation, run: OnceRun, at: datetime) -> bool:
    """Whether a process is at the job, or the open run that was read has only just been left to others."""
    saved_at = (
        situation.checkpoint.record.at
        if situation.checkpoint and run.nominal in situation.resumable
        else None
    )
    left_at = run.offered or saved_at
    return bool(situation.holder or situation.waiting or (left_at and at - left_at <= HOSTS_GRACE))


def _lost_to_repeat(keys: Keys, job: OnceJob, run: OnceRun, at: datetime) -> RequestOp:
    how = {"reason": "no process had it when it was repeated", "lost": run.lost_by_now, "work": run.work}
    how["ground"] = Ground.SHUT_DOWN if run.shut_down_at else Ground.OTHER
    return put_verdict(keys, job, run.nominal, Verdict.LOST, "", at, **how)
