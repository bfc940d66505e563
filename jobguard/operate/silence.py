"""Silence the alarms of jobs until a time, whatever their runs do meanwhile, and end that early."""

from collections.abc import Sequence
from datetime import UTC, datetime

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd.txn import compare_mod, delete_op, put_op
from jobguard.etcd.wire import Compare
from jobguard.observe.health.absent_jobs import silenced
from jobguard.observe.health.concern import digest
from jobguard.observe.health.jobs.check import with_silence
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit, store_time
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.alarm import Silence
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.system.clock import utc_seconds

_NOTE_MAX = 500


class ProblemChanged(JobguardError):
    """A silence, an acknowledgement or a problem's jobs are no longer as the caller saw them."""


def check_note(actor: Actor) -> None:
    if len(actor.reason) > _NOTE_MAX:
        raise ConfigurationError(f"the note may have {_NOTE_MAX} characters at most: shorten it")


def silences_revision(jobs: Sequence[JobHealth]) -> str:
    """Return a digest of these jobs' names and silences, by which a caller says what it has seen."""
    return digest(sorted((job.job, str(job.silenced_until), job.silenced_by) for job in jobs))


def silence(
    client: Client, jobs: Sequence[JobHealth], until: datetime, *, actor: Actor, revision: str | None = None
) -> observe.Concern:
    """Silence jobs, in place of any earlier silence.

    Raises ConfigurationError if `until` has passed, and ProblemChanged if `revision` is out of date.
    """
    check_note(actor)
    keys = Keys(client.namespace)
    now = store_time(client)
    until = until.astimezone(UTC)
    if until <= now:
        raise ConfigurationError(f"a silence until {stamp(until)} would end in the past: choose a later time")
    record = Silence(by=actor.by, until=until, note=actor.reason)
    names = [job.job for job in jobs]
    for job, unchanged in zip(jobs, _as_seen(client, names, revision), strict=True):
        audit = actor.audit("silence", f"the alarms of {job.job} until {utc_seconds(until)}")
        if not commit(client, audit, unchanged, [put_op(keys.key("silenced", job.job), encode(record))]):
            raise ProblemChanged(f"the silence of {job.job} was changed meanwhile")
    return silenced([with_silence(health, record, now) for health in jobs])


def end_silence(client: Client, job: str, *, actor: Actor, revision: str | None = None) -> None:
    """End a job's silence, if it has one. Raises ProblemChanged if that is not the one of `revision`."""
    key = Keys(client.namespace).key("silenced", job)
    stored = first_readable([client.get(key)], Silence)
    if stored and stored.until > client.store_time():
        (unchanged,) = _as_seen(client, [job], revision)
        if not commit(client, actor.audit("unsilence", f"the alarms of {job}"), unchanged, [delete_op(key)]):
            raise ProblemChanged(f"the silence of {job} was changed meanwhile")


def _as_seen(client: Client, jobs: Sequence[str], revision: str | None) -> list[list[Compare]]:
    """Check the stored silences against `revision`. Return for each job what its write must compare."""
    if revision is None:
        return [[] for _ in jobs]
    reader = Reader(client)
    now = store_time(client)
    keys = [reader.keys.key("silenced", job) for job in jobs]
    stored = list(reader.read_each(keys))
    present = [
        with_silence(JobHealth(job=job, state=""), first_readable(kvs, Silence), now)
        for job, kvs in zip(jobs, stored, strict=True)
    ]
    if silences_revision(present) != revision:
        raise ProblemChanged("the jobs or their silences were changed meanwhile")
    return [
        [compare_mod(key, kvs[0].mod_revision if kvs else 0)] for key, kvs in zip(keys, stored, strict=True)
    ]
