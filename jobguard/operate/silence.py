"""Silence the alarms of jobs until a time, whatever their runs do meanwhile, and end that early."""

from collections.abc import Sequence
from datetime import UTC, datetime

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import delete_op, put_op
from jobguard.observe.health.absent_jobs import silenced
from jobguard.observe.health.jobs.check import with_silence
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.alarm import Silence
from jobguard.runs.records.encoding import encode

_NOTE_MAX = 500


def check_note(actor: Actor) -> None:
    if len(actor.reason) > _NOTE_MAX:
        raise ConfigurationError(f"the note may have {_NOTE_MAX} characters at most: shorten it")


def silence(client: Client, jobs: Sequence[JobHealth], until: datetime, *, actor: Actor) -> observe.Concern:
    """Silence jobs, in place of any earlier silence. Raises ConfigurationError if `until` has passed."""
    check_note(actor)
    keys = Keys(client.namespace)
    now = store_time(client)
    until = until.astimezone(UTC)
    if until <= now:
        raise ConfigurationError(f"a silence until {stamp(until)} would end in the past: choose a later time")
    record = Silence(by=actor.by, until=until, note=actor.reason)
    for job in jobs:
        audit = actor.audit("silence", f"the alarms of {job.job} until {until:%Y-%m-%dT%H:%M:%SZ}")
        commit(client, audit, (), [put_op(keys.key("silenced", job.job), encode(record))])
    return silenced([with_silence(health, record, now) for health in jobs])


def end_silence(client: Client, job: JobHealth, *, actor: Actor) -> None:
    """End a job's silence, if it has one."""
    if job.silenced_until:
        forget = delete_op(Keys(client.namespace).key("silenced", job.job))
        commit(client, actor.audit("unsilence", f"the alarms of {job.job}"), (), [forget])
