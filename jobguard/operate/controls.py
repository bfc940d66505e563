"""Pause, resume and trigger a job.

A pause has a record of its own apart from the job's schedule, so a deploy, which changes the schedule, does
not end it. The leading beat plans runs in a transaction that fails if this record has changed since the beat
read it. So no run is planned past a new pause.

Invariant: a run that an operator triggers is one more run. It does not change which planned run comes next.
"""

from collections.abc import Callable
from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_absent, compare_mod, compare_present, put_op
from jobguard.observe.facts.schedules import defined, no_such_job
from jobguard.observe.facts.schedules import schedule as read_schedule
from jobguard.observe.ids import occurrence_of, run_id
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, IdempotentRequest, commit, store_time
from jobguard.operate.manual_runs import started_by_hand
from jobguard.operate.schedules import (
    PauseChanged,
)
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Control
from jobguard.runs.transaction_parts import see
from jobguard.system.clock import utc_seconds


def pause(
    client: Client,
    job: str,
    *,
    actor: Actor,
    until: datetime | None = None,
    revision: int | None = None,
) -> Control:
    """Pause a job, forever or `until` a time. Runs that would be due meanwhile are recorded as skipped.

    Runs that are already planned still start. This replaces an existing pause. But if `revision` is given,
    which is the `etag` of the schedule that the caller saw, a pause that is newer raises PauseChanged.

    Raises NotFound, and ConfigurationError if the actor gives no reason.
    """
    if not actor.reason.strip():
        raise ConfigurationError("a pause needs a reason")
    now = store_time(client)
    if until is not None and until <= now:
        raise ConfigurationError(f"a pause until {utc_seconds(until)} would end in the past")

    def begin(control: Control) -> Control:
        if not control.pauses(now):
            control = control.paused_again(now)
        # Each skipped run repeats the reason. The audit log keeps all of it.
        return msgspec.structs.replace(control, by=actor.by, why=actor.reason[:1000], until=until)

    return _write_control(client, job, "pause", actor, begin, revision)


def resume(client: Client, job: str, *, actor: Actor, revision: int | None = None) -> Control:
    """Resume a paused job with its next planned time. `revision` protects newer pauses, as for `pause`.

    The runs that were due meanwhile do not start. `skipped_by_pause` names them. Raises NotFound.
    """

    def end(control: Control) -> Control:
        if not control.paused:
            return control
        now = store_time(client)
        # The record stays, with the end of the pause. So a beat that was behind still skips the runs that
        # were due during the pause.
        return msgspec.structs.replace(control, paused=False, until=min(control.until or now, now))

    return _write_control(client, job, "resume", actor, end, revision)


def _write_control(
    client: Client,
    job: str,
    action: str,
    actor: Actor,
    change: Callable[[Control], Control],
    revision: int | None,
) -> Control:
    keys = Keys(client.namespace)
    key = keys.control(job)
    # Try again if another operator changes the record meanwhile.
    while True:
        before = see(client.get(key), Control)
        newer = before is not None and revision is not None and before.mod_revision > revision
        if newer and (now := read_schedule(client, job)).paused:
            raise PauseChanged(now)
        new = change(before.record if before else Control())
        if new == (before.record if before else Control()) and not new.paused:
            # There is no pause to end. This raises NotFound if the job's name is misspelt.
            read_schedule(client, job)
            return new
        text = encode(before.record).decode() if before else ""
        audit = actor.audit(action, f"schedule {job}", before=text, after=encode(new).decode())
        # Hosts that start a job themselves heed its pause, too.
        planned = keys.schedule(job) if client.get(keys.schedule(job)) else keys.once(job)
        seen = [compare_present(planned), compare_mod(key, before.mod_revision if before else 0)]
        if commit(client, audit, seen, [put_op(key, encode(new))]):
            return new
        if client.get(planned) is None:
            raise no_such_job(Reader(client), job)


def trigger(client: Client, job: str, *, actor: Actor, key: str = "") -> Occurrence:
    """Start one run of the job now, even if it is paused. Raises NotFound.

    The leading beat sends the run under the job's policies. A caller that sends the same request again, with
    the same `key`, gets the same run. During a hold, the run waits for its end. See also `wait_for`.
    """
    keys = Keys(client.namespace)
    request = IdempotentRequest(client, key, f"trigger {job} {actor.reason}")
    while True:
        if known := request.runs():
            return occurrence_of(known[0])
        schedule = defined(client, job)
        now = store_time(client)
        # With a fraction of a second, this run cannot be taken for a planned one or its repeat. A whole
        # millisecond leaves room for its own repeats: see `Occurrence.original`.
        nominal = now.replace(microsecond=max(now.microsecond // 1000, 1) * 1000)
        opened = started_by_hand(schedule.record, nominal, nominal, client.cluster_id())
        occurrence = opened.occurrence
        seen = [
            compare_absent(keys.open(occurrence)),
            compare_absent(keys.done(occurrence)),
            compare_mod(keys.schedule(job), schedule.mod_revision),
        ]
        audit = actor.audit("trigger", f"schedule {job}", after=occurrence.stamp)
        new, remembered = request.remember([run_id(occurrence)])
        if commit(client, audit, [*seen, *new], [put_op(keys.open(occurrence), encode(opened)), *remembered]):
            return occurrence
