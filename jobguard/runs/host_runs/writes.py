"""Build the parts that all transactions on a hosts' job share.

Each of them stores the job's record, and compares that neither the record nor its holder has changed since
they were read. So if two hosts decide from the same reading, only one of them writes.

A write also accounts for runs that it makes impossible. Say that all hosts were down at 02:00, and one starts
the hourly job at 03:00. From then on the run of 02:00 is refused, so `change_job` records it as missed.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import chain, pairwise
from typing import Any

from jobguard.etcd.txn import compare_absent, compare_created, compare_mod, put_op
from jobguard.etcd.wire import Compare, RequestOp
from jobguard.jobs.times import due
from jobguard.runs.host_runs.records import OnceHolder, OnceJob, holder_key
from jobguard.runs.host_runs.situation import Situation
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.records.schedule import Control
from jobguard.runs.restore import RESTORED
from jobguard.runs.transaction_parts import Ops, Transaction, only_if

NO_HOST_STARTED = "no host started it, or none could reach the store"


def job_unchanged(keys: Keys, situation: Situation, job: str) -> tuple[Compare, ...]:
    """Return comparisons that hold while the job's runs and their holder are as they were read."""
    runs = keys.once(job)
    holder = holder_key(keys, job)
    return (
        compare_mod(runs, situation.job.mod_revision) if situation.job else compare_absent(runs),
        compare_created(holder, situation.holder.create_revision)
        if situation.holder
        else compare_absent(holder),
    )


def change_job(keys: Keys, situation: Situation, job: OnceJob, *more: RequestOp) -> Transaction[bool]:
    """Store the job's record and `more` writes, unless the record or its holder has changed meanwhile."""
    writes = put_op(keys.once(job.job), encode(job)), *_verdicts_of_left_out_runs(keys, situation, job), *more
    return only_if(job_unchanged(keys, situation, job.job), *writes)


def _verdicts_of_left_out_runs(keys: Keys, situation: Situation, job: OnceJob) -> Iterator[RequestOp]:
    """Record the runs that no host has started, and that can no longer start once `job` is written."""
    stored = situation.job.record if situation.job else None
    if (
        stored is None
        or not stored.times
        or job.refuses_until <= (after := stored.owes_after(situation.cursor))
    ):
        return
    reason = NO_HOST_STARTED
    if job.started_by == "apscheduler" and stored.text == job.text:
        # The record of such a job has only its next time.
        reason += f". The job's next run was that of {stamp(job.latest_run)}"
    elif stored.fingerprint != job.fingerprint:
        return
    # One verdict may stand for many runs, so split them where a pause began or ended.
    control = situation.control or Control()
    changes = (moment - timedelta.resolution for moment in (*chain(*control.gaps), control.until) if moment)
    splits = sorted(moment for moment in changes if after < moment < job.refuses_until)
    for since, until in pairwise((after, *splits, job.refuses_until)):
        for missed in due(stored.times, since, until).not_started(reason, until).missed:
            how = {"count": missed.count, "until": None if missed.until == missed.nominal else missed.until}
            yield from missed_verdict(
                keys, situation, job, missed.nominal, job.latest_run, reason=reason, **how
            )


def missed_verdict(
    keys: Keys, situation: Situation, job: OnceJob, nominal: datetime, at: datetime, **how: Any
) -> Ops:
    """Return the write that ends a run as missed. A run that a pause has covered gets none."""
    if situation.may_have_run(nominal):
        how |= {"reason": RESTORED, "ground": Ground.RESTORED}
    return (
        ()
        if situation.was_paused(nominal)
        else (put_verdict(keys, job, nominal, Verdict.MISSED, "", at, **how),)
    )


def put_verdict(
    keys: Keys, job: OnceJob, nominal: datetime, verdict: Verdict, nonce: str, at: datetime, **how: Any
) -> RequestOp:
    how |= {"task": job.task, "trigger": "host"}
    done = Done.new(job=job.job, nominal=nominal, verdict=verdict, nonce=nonce, finished=at, **how)
    return put_op(keys.done(done.occurrence), encode(done))


def ran_on(holder: OnceHolder) -> dict[str, Any]:
    return {"host": holder.host, "pid": holder.pid, "started": holder.since}
