"""Say what a follower's repeat waits for, and let a waiting run start without its leaders."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_mod, put_op
from jobguard.observe.facts.awaited import stored_leaders, times_awaited
from jobguard.observe.ids import NotFound, occurrence_of
from jobguard.observe.reader import Reader, last_keys
from jobguard.operate.audited import Actor, commit
from jobguard.runs.after import awaiting
from jobguard.runs.keys import Keys, Occurrence, period_of
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done, Ground, Open
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.transaction_parts import see

# This many verdicts of each follower are searched for runs that have given up.
_SEARCHED = 100


def following(client: Client, schedule: StoredSchedule, runs: Sequence[Open], now: datetime) -> list[Open]:
    """Return new repeats as runs that wait for the same runs as their originals."""
    if not schedule.after:
        return list(runs)
    reader = Reader(client)
    leaders = stored_leaders(reader, schedule)
    originals = reader.read_each(reader.keys.done(run.occurrence.original) for run in runs)
    result = []
    for run, kvs in zip(runs, originals, strict=True):
        original = first_readable(kvs, Done)
        if original and kind_of(original) is RunKind.TRIGGERED:
            result.append(run)
            continue
        known = (
            {job: time for job, time in original.after.items() if time and job in leaders} if original else {}
        )
        others = {job: leader for job, leader in leaders.items() if job not in known}
        after = times_awaited(reader, others, schedule.times, period_of(run.nominal)) | known
        result.append(awaiting(run, after, now))
    return result


def proceed(client: Client, id: str, *, actor: Actor) -> Audit:
    """Let a run start without the runs that it waits for. Raises NotFound if it waits for none."""
    if not actor.reason.strip():
        raise ConfigurationError("starting a run without the jobs that it follows needs a reason")
    run = occurrence_of(id)
    key = Keys(client.namespace).open(run)
    while True:
        seen = see(client.get(key), Open)
        if seen is None or not (seen.record.awaits and seen.record.after):
            raise NotFound(f"no run of {run.job} that was due at {run.stamp} is waiting for another job")
        without = f"without {', '.join(seen.record.awaits)}"
        audit = actor.audit("proceed", f"run {run.job} due {run.stamp}", after=without)
        freed = put_op(key, encode(replace(seen.record, after={})))
        if commit(client, audit, [compare_mod(key, seen.mod_revision)], [freed]):
            return audit


def given_up_on(client: Client, run: Occurrence, followers: Sequence[str]) -> Iterator[Occurrence]:
    """Yield the runs that have waited in vain for a run's period, or for one of these, and were not repeated.

    `followers` are all jobs behind the run's job, the nearest first.
    """
    reader = Reader(client)
    periods = {run.original}
    for kvs in reader.read_each(last_keys(reader.keys.prefix("done", job), _SEARCHED) for job in followers):
        verdicts = sorted(readable(kvs, Done), key=lambda done: done.nominal)
        for done in {done.occurrence.original: done for done in verdicts}.values():
            awaited = {Occurrence(job, period_of(time)) for job, time in done.after.items() if time}
            if done.ground == Ground.AFTER and awaited & periods:
                periods.add(done.occurrence.original)
                yield done.occurrence
