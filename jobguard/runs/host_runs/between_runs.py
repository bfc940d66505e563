"""Build the transactions with which APScheduler's processes keep a job's record true between its runs.

The record of such a job names only its next time. Say that this is 02:00. If a deploy moves the job to 03:00,
`retime` stores that, or the job would be reported as late. If 02:00 passes without a start, `record_missed`
gives that run its verdict.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any

import msgspec

from jobguard.etcd.txn import put_op
from jobguard.etcd.wire import RequestOp
from jobguard.runs.host_runs.records import OnceJob
from jobguard.runs.host_runs.situation import Candidate, Situation
from jobguard.runs.host_runs.writes import NO_HOST_STARTED, change_job, job_unchanged, missed_verdict
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground
from jobguard.runs.restore import RESTORED
from jobguard.runs.transaction_parts import Transaction, only_if

_MISSED_SINGLY = 10
"""Of many missed runs, this many of the latest get a verdict each. The earlier ones share one."""


def retime(
    keys: Keys, situation: Situation, text: str, fingerprint: str, missed: datetime | None, at: datetime
) -> Transaction[bool]:
    """Store a job's new times. If a run of the old times was `missed`, `situation` must be that run's."""
    assert situation.job, "the job is known"
    job = msgspec.structs.replace(situation.job.record, text=text, fingerprint=fingerprint, passed_over=None)
    verdicts = (
        missed_verdict(keys, situation, job, missed, at, reason=NO_HOST_STARTED)
        if missed and not situation.done
        else ()
    )
    return change_job(keys, situation, job, *verdicts)


def record_missed(
    keys: Keys,
    situation: Situation,
    job: OnceJob,
    unstarted: Sequence[datetime],
    at: datetime,
    *,
    in_doubt: bool,
) -> Transaction[bool]:
    """Store `job`, and end the `unstarted` runs as missed. If they are `in_doubt`, they may have run."""
    how: dict[str, Any] = (
        {"reason": RESTORED, "ground": Ground.RESTORED} if in_doubt else {"reason": NO_HOST_STARTED}
    )
    owed = [nominal for nominal in unstarted if not situation.was_paused(nominal)]
    if situation.cursor:
        # A beat has had the job up to this time.
        owed = [nominal for nominal in owed if nominal > situation.cursor.nominal]
    verdicts: list[RequestOp] = []
    if earlier := owed[:-_MISSED_SINGLY]:
        span = {"count": len(earlier), "until": earlier[-1] if earlier[1:] else None}
        verdicts += missed_verdict(keys, situation, job, earlier[0], at, **how, **span)
    for nominal in owed[-_MISSED_SINGLY:]:
        verdicts += missed_verdict(keys, situation, job, nominal, at, **how)
    return only_if(
        job_unchanged(keys, situation, job.job), put_op(keys.once(job.job), encode(job)), *verdicts
    )


def record_first_missed(keys: Keys, situation: Situation, me: Candidate) -> Transaction[bool] | None:
    """End a run as missed that the store did not expect. None if that is not needed.

    Either the store did not know the job yet, or the job had ended, and its id has got a new date.
    """
    job = situation.job.record if situation.job else me.job
    was_expected = situation.job and job.since <= me.nominal
    if job.next_due is None and not job.attended and job.latest_run < me.nominal:
        job = msgspec.structs.replace(
            job, text=me.job.text, fingerprint=me.job.fingerprint, latest=me.nominal, attended=me.job.attended
        )
        was_expected = False
    if was_expected or situation.done or situation.has_open(me.nominal) or situation.is_planned:
        return None
    return record_missed(keys, situation, job, [me.nominal], me.holder.since, in_doubt=False)
