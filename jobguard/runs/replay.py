"""Make up for the writes that a failover of PostgreSQL has lost, so that no run is in doubt.

Say that a worker claims the 02:00 run, and the database fails over to a replica that lacks this write. The
run now looks as if it had never started, and must not start again.

A new cluster cannot tell which runs have started in the former one: see restore.py. But no body starts
without a claim, and each worker keeps a journal of its claims. So the workers write their lost claims and
outcomes again. Once all have done so, a run without a claim has not started, and the failover was only an
outage.

Invariant: a run of the former cluster starts only after the journal of every worker has been replayed.
"""

from collections.abc import Collection
from datetime import datetime
from itertools import dropwhile

from msgspec.structs import replace

from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.failover import Coverage, Failover, JournalEntry, Loss
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import Transaction, only_if, put_attempt

_INTACT_MAX = 10


def following(before: Failover | None, new: Failover, *, has_led: bool) -> Failover:
    """Merge the failover `before` into the `new` one. `has_led` says that a beat led in between."""
    if before is None or before.cluster != new.losses[0].cluster:
        return new
    # Some records may still name the earlier clusters, so remember that their claims are intact.
    if before.is_replayed:
        return replace(new, intact=before.formers[-_INTACT_MAX:])
    # A beat that has led has already given the runs of the earlier losses their verdicts.
    return new if has_led else replace(new, losses=before.losses + new.losses, intact=before.intact)


def can_be_replayed(failover: Failover) -> bool:
    """Whether the journals of workers can show which runs have started."""
    return all(loss.leases and not loss.has_unguarded for loss in failover.losses)


def is_replayed(failover: Failover, replayed: Collection[Coverage]) -> bool:
    """Whether these journals have all lost claims, also those of workers that the store has forgotten."""
    if not can_be_replayed(failover) or any(_has_worked_elsewhere(failover, report) for report in replayed):
        return False
    return all(_is_covered(loss, replayed) for loss in failover.losses)


def _has_worked_elsewhere(failover: Failover, journal: Coverage) -> bool:
    """Whether a worker has since used a cluster that is lost as a whole, as after a second recovery."""
    lost = {loss.cluster for loss in failover.losses}
    since = dropwhile(lambda cluster: cluster not in lost, (join.cluster for join in journal.joins))
    return not {*since} <= {*lost, failover.cluster}


def _is_covered(loss: Loss, replayed: Collection[Coverage]) -> bool:
    """Whether every worker that may have claimed a run in the lost writes has replayed a whole journal.

    Those are the workers that the store still lists, and those that joined after its last kept write. Joins
    are numbered, so the latter are all there if no number is missing.
    """
    whole_journals = (report for report in replayed if report.forgotten <= loss.kept)
    joins = [join for report in whole_journals for join in report.joins]
    numbers = {join.number for join in joins if join.cluster == loss.cluster}
    latest = max((report.latest_joins.get(loss.cluster, 0) for report in replayed), default=0)
    has_listed_workers = {*loss.leases} <= {join.lease for join in joins}
    return has_listed_workers and {*range(loss.joins + 1, latest + 1)} <= numbers


def has_survivor(
    failover: Failover, cluster: str, beats: Collection[datetime], replayed: Collection[Coverage]
) -> bool:
    """Whether a beat or a worker that the former `cluster` lists has come back. In a copy, none does.

    `beats` are the `Deploy.registered` of the running beats, and `replayed` are the workers' journals.
    """
    if cluster in failover.intact:
        # That cluster's workers have all come back before, so the next failover decides.
        cluster = failover.losses[0].cluster
    leases = {join.lease for journal in replayed for join in journal.joins}
    return any(
        not leases.isdisjoint(loss.leases) or not {*beats}.isdisjoint(loss.beats)
        for loss in failover.losses
        if loss.cluster == cluster
    )


def replay_claim(
    keys: Keys, failover: Failover, entry: JournalEntry, state: RunState, lease: int
) -> Transaction[bool] | None:
    """Return the step that writes a claim again, or None. It fails if the run has changed since `state`.

    If the body is still running, pass its worker's new `lease`. The run then moves to the new cluster at
    once, because no later attempt can have started. With 0, the claim is written as if it had expired.
    """
    run = entry.run.occurrence
    claim = entry.attempt
    opened = state.open
    if entry.is_given_back or (state.done and not opened):
        return None
    if opened and (
        opened.record.cluster == failover.cluster or (opened.record.n, opened.record.r) > (claim.n, claim.r)
    ):
        return None
    if opened and state.attempt and state.attempt.record.nonce == claim.nonce:
        if not lease or state.attempt.record.outcome:
            return None
        record = opened.record
    elif failover.has_lost(entry):
        # Another claim may be in its place. That is an earlier one, or its worker is about to give it back.
        record = entry.run
    else:
        return None
    active = encode(claim.as_active())
    unchanged = (
        compare_mod(keys.open(run), opened.mod_revision if opened else 0),
        compare_mod(keys.done(run), state.done.mod_revision if state.done else 0),
    )
    return only_if(
        unchanged,
        put_op(keys.open(run), encode(replace(record, cluster=failover.cluster) if lease else record)),
        put_op(keys.active(run), active, lease) if lease else delete_op(keys.active(run)),
        put_op(keys.running(run), active),
        *put_attempt(keys, run, claim),
    )
