"""Build the transactions of a process that has a run: it ends the run, keeps it, or leaves it to others.

For example, the backup fails on web1 with `--tries 3`. `end` then leaves the run open for the next try. A
success or the third failure writes a verdict. So does an earlier failure if no process is there to try again.
If web1 has lost the run meanwhile, `end` writes nothing, and a success goes to `note_late_finish`.
"""

from dataclasses import dataclass
from datetime import datetime

import msgspec

from jobguard.etcd.txn import delete_op, put_op
from jobguard.runs.host_runs.records import OnceRun, holder_key
from jobguard.runs.host_runs.situation import Candidate, Situation, do_others_wait
from jobguard.runs.host_runs.writes import change_job, job_unchanged, put_verdict, ran_on
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Ground, LateFinish, Verdict
from jobguard.runs.transaction_parts import Transaction, only_if


@dataclass(frozen=True, slots=True)
class HostEnding:
    """How a process ends its run. `again` says that the run is left to the next try.

    `transaction` is None if the ending has been written already.
    """

    transaction: Transaction[bool] | None
    again: bool


def end(
    keys: Keys,
    situation: Situation,
    me: Candidate,
    at: datetime,
    *,
    error: str = "",
    ground: Ground = Ground.OTHER,
    output: str = "",
    failed_in: str = "",
    stays: bool,
    final: bool = False,
) -> HostEnding | None:
    """End this process's run, or leave it to the next try if it failed.

    `stays` says that this process would try again itself, and `final` that no process may.
    Return None if the run is not this process's.
    """
    if situation.done and situation.done.nonce == me.nonce:
        return HostEnding(None, again=False)
    stored = situation.job.record if situation.job else None
    run = stored.runs[0] if stored and stored.runs else OnceRun(nominal=me.nominal)
    if stored is None or (run.nominal, run.holder) != (me.nominal, me.nonce):
        return None
    # An earlier sending of this ending has already left the run to the next try.
    if run.gave_up:
        return HostEnding(None, again=True)
    # If the lease has ended and nobody has taken the run since, it is still this process's to end.
    release = delete_op(holder_key(keys, stored.job))
    rest = stored.runs[1:]
    has_try_left = not final and run.tries + 1 < me.tries
    if error and has_try_left and (stays or do_others_wait(situation, me)):
        failed = msgspec.structs.replace(run, gave_up=True, failed=run.failed + 1, error=error, ground=ground)
        changed = msgspec.structs.replace(stored, runs=(failed, *rest))
        return HostEnding(change_job(keys, situation, changed, release), again=True)
    verdict = Verdict.FAILED if error else Verdict.RAN
    how = {"n": run.tries + 1, "lost": run.lost, "token": me.token, "error": error, "output": output}
    how |= {"retryable": bool(error) and not final, "work": me.work, "ground": ground, "failed_in": failed_in}
    done = put_verdict(keys, me.job, run.nominal, verdict, me.nonce, at, **how, **ran_on(me.holder))
    spent = () if error else (delete_op(keys.checkpoint(Occurrence(stored.job, run.nominal))),)
    changed = msgspec.structs.replace(stored, runs=rest)
    return HostEnding(change_job(keys, situation, changed, release, done, *spent), again=False)


def note_late_finish(keys: Keys, me: Candidate, at: datetime) -> Transaction[bool]:
    """Record that this process has done the work of a run that was no longer its own."""
    late = LateFinish(job=me.job.job, nominal=me.nominal, host=me.holder.host, pid=me.holder.pid, finished=at)
    return only_if((), put_op(keys.late_finish(late.occurrence, me.nonce), encode(late)))


def reclaim(keys: Keys, situation: Situation, me: Candidate, lease: int) -> Transaction[bool]:
    """Claim a `lapsed` run again, because its body is still running."""
    claim = put_op(holder_key(keys, me.job.job), encode(me.holder), lease)
    return only_if(job_unchanged(keys, situation, me.job.job), claim)


def hand_over(keys: Keys, situation: Situation, me: Candidate, at: datetime) -> Transaction[bool] | None:
    """Offer this process's run to the others, so that it does not count as lost. None if it has no run."""
    if not (situation.job and situation.runs and situation.runs[0].holder == me.nonce):
        return None
    # An empty `holder` would mean that no process has taken the run yet.
    offered = msgspec.structs.replace(situation.runs[0], holder="handed over", offered=at, shut_down_at=None)
    runs = offered, *situation.runs[1:]
    left = delete_op(holder_key(keys, me.job.job))
    return change_job(keys, situation, msgspec.structs.replace(situation.job.record, runs=runs), left)


def note_shutdown(
    keys: Keys, situation: Situation, nominal: datetime, nonce: str, at: datetime
) -> Transaction[bool] | None:
    """Record that the process which has a run, or waits for its turn, is shutting down. None if not needed.

    The process keeps its claim, because its work may still be running, and may still finish.
    """
    run = situation.open_run(nominal)
    if (
        situation.job is None
        or run is None
        or run.holder not in ("", nonce)
        or run.offered
        or run.shut_down_at
    ):
        return None
    noted = msgspec.structs.replace(run, shut_down_at=at)
    runs = tuple(noted if other is run else other for other in situation.runs)
    return change_job(keys, situation, msgspec.structs.replace(situation.job.record, runs=runs))
