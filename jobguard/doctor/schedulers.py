"""Examine who sends an app's jobs: whether this code's schedule is active, and if other schedulers run.

There is no list of all beats. So each search for another scheduler looks for a trace that one kind of beat
leaves: a setting, a file, a lock in Redis, or a row in Django's database. store.py reports beats whose
messages have reached a worker.
"""

import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
from celery import VERSION, Celery
from celery.utils.time import maybe_make_aware

from jobguard.celery.beat.schedule.former_beat import TakeoverNote
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.broker_link import BrokerLink
from jobguard.celery.kept_scheduler.any_scheduler import name_of
from jobguard.celery.kept_scheduler.choose import is_kept, scheduler_class
from jobguard.celery.scheduler_tables import (
    PeriodicTaskRow,
    enabled_django_rows,
    has_django_table,
    shared_entries,
)
from jobguard.client import Client
from jobguard.doctor.findings import Finding, failed, passed, warned
from jobguard.jobs.policy import DEFAULTS, Policy
from jobguard.jobs.times import At
from jobguard.observe.facts.beats import Schedulers
from jobguard.observe.facts.schedules import Deploy, find_deploy
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule
from jobguard.settings import is_enabled

# A trace this old is still fresh, because Celery's beat writes its file, and django-celery-beat its tables,
# every three minutes.
_FRESH_S = 600.0
_REDIS_S = 3.0
_REDIS = ("redis", "rediss", "sentinel")

# This many of each job's latest verdicts are looked at.
_LATEST = 20
_SKIPPED_MIN = 3
_OFTEN = 0.25
_NO_JOBS = warned(
    "schedule",
    "the schedule has no jobs",
    "wait until a beat leads. If one does, check that the beats run with the right app and scheduler",
)


@dataclass(frozen=True, slots=True)
class Facts:
    """What the doctor knows of the workers and the schedule when it looks for other schedulers.

    `workers` has each worker's settings, and `tasks` the task of each job that jobguard sends. `kept` is the
    project's own scheduler, if the jobs come from it. A trace from before `guarded_since` may come from the
    beat that jobguard has replaced.
    """

    workers: Mapping[str, Mapping[str, Any]]
    tasks: Mapping[str, str]
    broker_answers: bool
    kept: str = ""
    a_beat_leads: bool = False
    guarded_since: datetime | None = None


def kept_scheduler(app: Celery, leader: Schedulers) -> str:
    """Return the name of the project's own scheduler if the jobs come from it. Raises ConfigurationError."""
    # Believe the leading beat, because only a beat knows its own option -S.
    if leader.leading:
        return leader.leading if leader.is_kept else ""
    kind = scheduler_class(_named_scheduler(app)) if is_enabled(app) else Scheduler
    return name_of(kind) if is_kept(kind) else ""


def _named_scheduler(app: Celery) -> Any:
    # Celery reads this variable in place of the option -S.
    return os.environ.get("CELERY_BEAT_SCHEDULER") or app.conf.beat_scheduler


# --- the active schedule --------------------------------------------------------------------------


def active_schedule(client: Client, planned: Mapping[str, ScheduledJob], version: int) -> Iterator[Finding]:
    """Compare this code's schedule with the stored one. `version` is this app's jobguard_schedule_version."""
    deploy = find_deploy(client)
    if deploy is None:
        # No beat has led yet, and another check says so.
        return
    stored = {schedule.job: schedule for schedule in Reader(client).records("schedules", StoredSchedule)}
    yield compared(planned, stored, deploy, version)


def compared(
    planned: Mapping[str, ScheduledJob], stored: Mapping[str, StoredSchedule], deploy: Deploy, version: int
) -> Finding:
    """Return one finding about all differences between the schedules, because they have the same remedy."""
    from_code = {name: record for name, record in stored.items() if not record.made_at_run_time}
    missing = planned.keys() - stored.keys()
    extra = from_code.keys() - planned.keys()
    other = {
        f"{name} ({what})"
        for name in planned.keys() & from_code.keys()
        if (what := _difference(from_code[name], planned[name]))
    }
    differences = [
        f"{named(names)} {what}"
        for names, what in (
            (missing, "not active"),
            (extra, "active, but not in this code"),
            (other, "changed"),
        )
        if names
    ]
    if not differences and not stored.keys() - {CLEAN_UP}:
        return _NO_JOBS
    if not differences:
        return passed("schedule", f"all jobs in this code are in the active schedule: {len(planned)}")
    registered = f"version {deploy.version}, registered by {deploy.by or 'an operator'}"
    if deploy.version > version:
        fix = f"deploy the newer code here, or set jobguard_schedule_version above {deploy.version}"
    else:
        fix = "restart the beats with this code; if another project plans there, set jobguard_namespace"
        fix += ". If each process draws a job's time at random, give it a fixed time" * bool(other)
    return warned(
        "schedule", f"the active schedule ({registered}) is not this code's: {'; '.join(differences)}", fix
    )


def _difference(record: StoredSchedule, job: ScheduledJob) -> str:
    """Return how this code's job differs from the stored one; empty if beats would plan both the same."""
    ours = job.definition(record.since, record.version, record.by)
    # The stored record may spell the same times in another way.
    if job.is_planned_as(record):
        same = {name: getattr(record, name) for name in ("fingerprint", "text", "zone")}
        ours = msgspec.structs.replace(ours, **same)
    return "" if record.says_the_same(ours) else ours.changes_from(record) or "in its times"


def jobs_of_scheduler(client: Client, scheduler: str) -> dict[str, ScheduledJob]:
    """Return the stored jobs of one source, such as a project's own scheduler, without their times."""
    return {
        schedule.job: ScheduledJob(
            schedule.job, schedule.task, At(schedule.since), Policy(), reruns=0, options=schedule.options
        )
        for schedule in Reader(client).records("schedules", StoredSchedule)
        if schedule.source == scheduler
    }


def of_scheduler(
    scheduler: str,
    planned: Mapping[str, ScheduledJob],
    with_policy: Iterable[str],
    latest_first: Iterable[Done],
) -> Iterator[Finding]:
    """Check the jobs that come from a project's own scheduler."""
    if planned.keys() - {CLEAN_UP}:
        yield passed("schedule", f"the jobs come from {scheduler}: {len(planned)}")
    else:
        yield _NO_JOBS
    if planned and (unknown := set(with_policy) - planned.keys() - {DEFAULTS}):
        text = f"jobguard_jobs names {named(unknown)}, but {scheduler} has no such job at present"
        yield warned("schedule", text, "correct the name, unless the job is only disabled")
    latest = {done.job: done for done in reversed(list(latest_first)) if done.job in planned}
    for job, done in sorted(latest.items()):
        if done.verdict is Verdict.UNCLAIMED and not done.is_broadcast:
            fix = "such a run is never sent again, and its outcome is not known; have a guarded worker run it"
            yield warned("unclaimed", f"{job}: {done.reason}", fix)


def often_skipped(latest_first: Iterable[Done]) -> Iterator[Finding]:
    """Warn of jobs that often skip a run, because they take longer than their period."""
    latest: dict[str, list[Done]] = defaultdict(list)
    for done in latest_first:
        if done.verdict in (Verdict.RAN, Verdict.FAILED, Verdict.SKIPPED) and len(latest[done.job]) < _LATEST:
            latest[done.job].append(done)
    for job, runs in sorted(latest.items()):
        count = sum(run.run_in_the_way is not None for run in runs)
        if count >= max(_SKIPPED_MIN, _OFTEN * len(runs)):
            yield warned(
                "overlap",
                f"{job}: {count} of its last {len(runs)} runs were skipped, because the run before had not "
                "ended; Celery's own beat starts each",
                "if its runs hang, set Celery's time_limit on the task; otherwise give it a longer period",
            )


# --- other schedulers: their settings and files ---------------------------------------------------


def other_schedulers(app: Celery, facts: Facts, *, one_was_found: bool) -> Iterator[Finding]:
    """Report each trace of another scheduler. If there is none, say so, unless `one_was_found` before."""
    checks = [_another_is_set, _another_is_set_elsewhere, _stock_beat_wrote, _django_has_another]
    if facts.broker_answers or _redbeat_url(app):
        checks.append(_redbeat_leads)
    findings = [finding for check in checks for finding in check(app, facts)]
    yield from findings
    if not findings and not one_was_found:
        doubt = "" if VERSION >= (5, 7) else "; on this Celery, a beat shows only after several of its runs"
        yield passed("schedulers", f"no other scheduler is configured or detected{doubt}")


def _another_is_set(app: Celery, facts: Facts) -> Iterator[Finding]:
    if facts.kept or is_enabled(app) or _extends_ours(_named_scheduler(app)):
        return
    # The beats may have a variable or an option that this command lacks.
    yield (warned if facts.a_beat_leads else failed)(
        "schedulers",
        f"beat_scheduler is {app.conf.beat_scheduler!r}, so a beat with the settings of this command "
        "publishes unguarded messages",
        'set JOBGUARD_ENABLED=1, or beat_scheduler = "jobguard"',
    )


def _another_is_set_elsewhere(app: Celery, facts: Facts) -> Iterator[Finding]:
    if facts.kept or is_enabled(app) or not _extends_ours(app.conf.beat_scheduler):
        return
    others = {
        node: conf["beat_scheduler"]
        for node, conf in facts.workers.items()
        if (theirs := conf.get("beat_scheduler", "jobguard")) != app.conf.beat_scheduler
        and not _is_ours(theirs)
    }
    if others:
        yield warned(
            "schedulers",
            f"set differently on {named(f'{node} ({name})' for node, name in others.items())}. A beat with "
            "that configuration would publish everything a second time, unguarded",
            "roll out the same configuration everywhere",
        )


def _stock_beat_wrote(app: Celery, facts: Facts) -> Iterator[Finding]:
    # The project's own scheduler may write this file itself.
    if facts.kept:
        return
    path = Path(app.conf.beat_schedule_filename)
    times = [
        file.stat().st_mtime for file in path.parent.glob(f"{path.name}*") if not _is_from_our_beat(file)
    ]
    if times and (age := time.time() - max(times)) < _FRESH_S:
        yield _trace(
            f"a stock beat wrote {path} {age:.0f} s ago",
            datetime.fromtimestamp(max(times), UTC),
            facts.guarded_since,
            "stop it. Keep the file, which tells jobguard what that beat has sent",
        )


def _is_from_our_beat(file: Path) -> bool:
    """Whether jobguard's beat leaves this file: its note, or what SQLite makes for a mere reader."""
    is_empty_log = file.name.endswith("-wal") and not file.stat().st_size
    return is_empty_log or file.name.endswith(("-shm", TakeoverNote.SUFFIX))


def _trace(text: str, at: datetime, guarded_since: datetime | None, fix: str) -> Finding:
    """Report another beat's trace. If it is older than jobguard's beat, that other beat may have stopped."""
    if guarded_since and at < guarded_since:
        return warned(
            "schedulers",
            f"{text}, before jobguard's beat started",
            "nothing, if you have stopped that beat; otherwise stop it",
        )
    return failed("schedulers", f"{text}: jobguard's beats send the same jobs", fix)


def _extends_ours(scheduler: object) -> bool:
    """Whether this app's scheduler is ours or a subclass. It is imported, so never pass a worker's value."""
    try:
        kind = scheduler_class(scheduler)
    except Exception:  # noqa: BLE001 - its module may raise anything; the caller reports it as another one
        return False
    return isinstance(kind, type) and issubclass(kind, Scheduler)


def _is_ours(scheduler: object) -> bool:
    path = Scheduler.__module__, Scheduler.__qualname__
    return scheduler in ("jobguard", Scheduler, ":".join(path), ".".join(path))


# --- redbeat ------------------------------------------------------------------------------------


def _redbeat_leads(app: Celery, facts: Facts) -> Iterator[Finding]:
    for key in _lock_keys(app):
        try:
            if _is_held(app, key):
                yield failed("schedulers", f"a redbeat scheduler holds {key}", "stop that beat")
        except Exception as error:  # noqa: BLE001 - redis may be missing here, or raise errors of its own
            # The broker's user may have no right to this key, and then no redbeat has it either.
            if _mentions_redbeat(app):
                yield warned(
                    "schedulers",
                    f"cannot find out whether a redbeat scheduler holds {key}: {error}",
                    "correct redbeat_redis_url, or remove it once redbeat is gone",
                )
            return


def _lock_keys(app: Celery) -> list[str]:
    """Return the keys that redbeat's lock may have. Since 2.3.0, it puts its prefix before a custom key."""
    prefix = _redbeat(app, "key_prefix") or "redbeat:"
    key = _redbeat(app, "lock_key") or f"{prefix}:lock"
    return [key] if key.startswith(prefix) else [prefix + key, key]


def _mentions_redbeat(app: Celery) -> bool:
    has_setting = any("redbeat_" in str(name).lower() for name in app.conf)
    return has_setting or "redbeat" in str(_named_scheduler(app)).lower()


def _is_held(app: Celery, key: str) -> bool:
    """Return whether redbeat's lock `key` exists in redbeat's own Redis; without one, in the broker's."""
    url = _redbeat_url(app)
    if not url:
        with app.connection_for_read() as connection:
            if connection.transport_cls not in _REDIS:
                return False
        with BrokerLink(app, reads=True) as connection:
            return bool(connection.default_channel.client.exists(key))
    import redis

    options = _redbeat(app, "redis_options") or app.conf.broker_transport_options or {}
    use_ssl = _redbeat(app, "redis_use_ssl") or app.conf.broker_use_ssl
    tls = use_ssl if isinstance(use_ssl, dict) else {}
    if url.startswith("redis-sentinel") and "sentinels" in options:
        sentinel: Any = import_module("redis.sentinel").Sentinel(
            options["sentinels"],
            sentinel_kwargs=options.get("sentinel_kwargs"),
            socket_timeout=_REDIS_S,
            password=options.get("password"),
            db=options.get("db", 0),
            **({"ssl": True, **tls} if tls else {}),
        )
        return bool(sentinel.master_for(options.get("service_name", "master")).exists(key))
    timeouts = {"socket_timeout": _REDIS_S, "socket_connect_timeout": _REDIS_S}
    with redis.Redis.from_url(url, **timeouts | (tls if url.startswith("rediss") else {})) as connected:
        return bool(connected.exists(key))


def _redbeat_url(app: Celery) -> str:
    return str(_redbeat(app, "redis_url") or "")


def _redbeat(app: Celery, name: str) -> Any:
    return app.conf.get(f"redbeat_{name}") or app.conf.get(f"REDBEAT_{name.upper()}")


# --- django-celery-beat -------------------------------------------------------------------------


def _django_has_another(_: Celery, facts: Facts) -> Iterator[Finding]:
    if facts.kept or not has_django_table():
        return
    try:
        rows = enabled_django_rows()
    except Exception as error:  # noqa: BLE001 - each database has errors of its own
        yield warned(
            "schedulers",
            f"django_celery_beat is installed, and its tables cannot be read: {error}",
            "let this command reach Django's database, or remove django_celery_beat from INSTALLED_APPS",
        )
        return
    yield from compare_rows(rows, facts.tasks, datetime.now(UTC), facts.guarded_since)


def compare_rows(
    rows: Sequence[PeriodicTaskRow],
    ours: Mapping[str, str],
    now: datetime,
    guarded_since: datetime | None = None,
) -> Iterator[Finding]:
    """Report rows of django-celery-beat's table that jobguard does not send, or that are sent twice.

    A row is sent twice if jobguard sends it, and a beat with the DatabaseScheduler has just sent it, too.
    """
    last_runs = {row.name: maybe_make_aware(row.last_run_at) for row in rows if row.last_run_at}
    twice, theirs = shared_entries({row.name: row.task for row in rows}, ours)
    if theirs:
        yield warned(
            "schedulers",
            f"django_celery_beat's tables have enabled tasks that jobguard does not send: {named(theirs)}",
            "start the beats with JOBGUARD_ENABLED=1 and its DatabaseScheduler, import them with `jobguard "
            "schedules import django-celery-beat`, or disable them there",
        )
    ages = {name: (now - last_runs[name]).total_seconds() for name in twice if name in last_runs}
    fresh = {name: age for name, age in ages.items() if age < _FRESH_S}
    if fresh:
        yield _trace(
            f"a beat with django_celery_beat's DatabaseScheduler sent {named(fresh)}, the last one "
            f"{min(fresh.values()):.0f} s ago",
            max(last_runs[name] for name in fresh),
            guarded_since,
            "stop that beat; this finding disappears ten minutes later",
        )
