"""Build the transactions with which a process takes a run, waits for it, or ends an abandoned one.

For example, web1 dies under the backup of 02:00, and its lease ends. If web2 stands by, `take_first_run`
makes it the holder and counts one lost try. If no host does, the start of the next night finds the run still
open, and calls `end_first_run_as_lost` before it takes its own. steps.py chooses between these.
"""

from dataclasses import replace

import msgspec

from jobguard.etcd.txn import compare_absent, compare_none, delete_op, prefix_end, put_op
from jobguard.etcd.wire import RequestOp
from jobguard.runs.host_runs.records import OnceJob, OnceRun, PassedOver, holder_key, margin_of_latest
from jobguard.runs.host_runs.situation import Candidate, Situation, is_waiting, waiting_key
from jobguard.runs.host_runs.writes import change_job, put_verdict
from jobguard.runs.keys import Keys, Occurrence, stamp
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, Verdict
from jobguard.runs.restore import RESTORED
from jobguard.runs.transaction_parts import Ops, Transaction, only_if


def with_my_run(situation: Situation, me: Candidate) -> OnceJob:
    """Return the job's record with this process's run added at the end."""
    runs = (*situation.runs, OnceRun(nominal=me.nominal, work=me.work, cluster=me.job.cluster))
    return msgspec.structs.replace(with_my_times(situation, me), runs=runs)


def checkpoint_reset(keys: Keys, situation: Situation, me: Candidate) -> Ops:
    """Delete the old checkpoint of a run that is opened. It stays if the run has ended badly and resumes."""
    resumes = situation.done is not None and situation.done.verdict is not Verdict.RAN and not me.start_over
    return () if resumes else (delete_op(keys.checkpoint(Occurrence(me.job.job, me.nominal))),)


def with_my_times(situation: Situation, me: Candidate) -> OnceJob:
    """Return the job's record with this process's times and command, since its crontab may be newer."""
    stored = situation.job.record if situation.job else None
    latest = max(stored.latest_run if stored else me.nominal, me.nominal) + margin_of_latest(
        me.job.fingerprint
    )
    if stored is None:
        return msgspec.structs.replace(me.job, latest=latest)
    kept = stored.offset_s if me.again or me.nominal <= stored.latest_run else me.job.offset_s
    job = msgspec.structs.replace(me.job, since=stored.since, latest=latest, runs=stored.runs, offset_s=kept)
    if me.job.attended and stored.text == job.text and me.nominal < stored.latest_run:
        # The fingerprint of such a job names only its next time, which an earlier run must not set back.
        job = msgspec.structs.replace(job, fingerprint=stored.fingerprint)
    return msgspec.structs.replace(job, passed_over=_passed_over_by(situation, stored, me))


def _passed_over_by(situation: Situation, stored: OnceJob, me: Candidate) -> PassedOver | None:
    """Return the times that may lack a verdict once this process's run has begun.

    They get no verdict yet, because a process whose clock is behind may still start them.
    """
    if not me.job.attended or stored.text != me.job.text:
        return None
    earlier = stored.passed_over
    due = stored.next_due
    if due is None or me.nominal <= due:
        return earlier
    if earlier:
        return PassedOver(
            first=earlier.first, before=me.nominal, in_doubt=earlier.in_doubt or situation.may_have_run(due)
        )
    return PassedOver(first=due, before=me.nominal, in_doubt=situation.may_have_run(due))


def with_survivor(situation: Situation, job: OnceJob, me: Candidate) -> OnceJob:
    """Count this process as a survivor of the job's first open run, unless its wait has counted it."""
    if not me.survived or is_waiting(situation, me):
        return job
    run = msgspec.structs.replace(job.runs[0], survived=job.runs[0].survived + 1)
    return msgspec.structs.replace(job, runs=(run, *job.runs[1:]))


def take_first_run(
    keys: Keys, situation: Situation, job: OnceJob, me: Candidate, *more: RequestOp
) -> Transaction[bool]:
    """Take the job's first open run, or end it as lost if too many hosts have died with it."""
    job = with_survivor(situation, job, me)
    run = job.runs[0]
    if _is_given_up(situation, run, me):
        return end_first_run_as_lost(keys, situation, job, me)
    ours = msgspec.structs.replace(run, holder=me.nonce, gave_up=False, lost=run.lost_by_now)
    ours = msgspec.structs.replace(ours, work=run.work or me.work, offered=None, cluster=situation.cluster)
    shutdowns = run.shutdowns + (run.is_lost and run.shut_down_at is not None)
    ours = msgspec.structs.replace(ours, shut_down_at=None, shutdowns=shutdowns)
    holder = msgspec.structs.replace(me.holder, n=ours.tries + 1)
    # Delete the checkpoints from before the oldest open run, because no beat trims them.
    every = keys.prefix("checkpoints", job.job)
    own = min(keys.checkpoint(Occurrence(job.job, open_run.nominal)) for open_run in job.runs)
    return change_job(
        keys,
        situation,
        msgspec.structs.replace(job, runs=(ours, *job.runs[1:])),
        put_op(holder_key(keys, job.job), encode(holder), me.lease),
        delete_op(waiting_key(keys, me)),
        delete_op(every, own),
        *more,
    )


def restart_first_run(keys: Keys, situation: Situation, stored: OnceJob, me: Candidate) -> Transaction[bool]:
    """Take the first run without its checkpoint, and with this process's command."""
    runs = (msgspec.structs.replace(stored.runs[0], work=me.work), *stored.runs[1:])
    job = msgspec.structs.replace(with_my_times(situation, me), runs=runs)
    return take_first_run(keys, situation, job, me, *checkpoint_reset(keys, situation, me))


def _is_given_up(situation: Situation, run: OnceRun, me: Candidate) -> bool:
    return run.is_given_up(
        situation.checkpoint.record if situation.checkpoint and run.nominal == me.nominal else None
    )


def end_first_run_as_lost(
    keys: Keys, situation: Situation, stored: OnceJob, me: Candidate
) -> Transaction[bool]:
    """End the job's first open run, which no process has.

    The transaction fails if a process waits for the run, unless too many hosts have lost it already.
    """
    run = stored.runs[0]
    lost = run.lost_by_now
    verdict = Verdict.LOST
    ground: str = Ground.OTHER
    if is_given_up := _is_given_up(situation, run, me):
        reason = f"{lost} hosts died or lost their lease while they had it"
    elif situation.is_from_backup(run):
        reason = RESTORED
    elif run.offered:
        reason = "no process took it up"
    elif run.gave_up:
        verdict = Verdict.FAILED
        ground = run.ground
        reason = "no host was left to try again"
    elif run.shut_down_at:
        ground = Ground.SHUT_DOWN
        reason = "its process was shut down, and no other one stood by"
    elif run.holder:
        reason = "its host died or lost its lease, and no other one stood by"
    else:
        reason = "the hosts that waited for its turn have gone"
    how = {"reason": reason, "n": run.tries + 1, "lost": lost, "error": run.error, "work": run.work}
    how["ground"] = ground
    done = put_verdict(keys, stored, run.nominal, verdict, me.nonce, me.holder.since, **how)
    ended = change_job(keys, situation, msgspec.structs.replace(stored, runs=stored.runs[1:]), done)
    if is_given_up:
        return ended
    waiting = keys.prefix("once-hosts", stored.job, "waiting", stamp(run.nominal))
    return replace(ended, compare=(*ended.compare, compare_none(waiting, prefix_end(waiting))))


def stand_by(keys: Keys, me: Candidate) -> Transaction[bool]:
    """Register this process as waiting for its run, so that no other host ends that run as lost."""
    key = waiting_key(keys, me)
    return only_if([compare_absent(key)], put_op(key, encode(me.holder), me.lease))
