"""Check that the active schedule is the one of this code, and find jobs that often skip a run."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from jobguard.celery.beat.entries import Job
from jobguard.client import Client
from jobguard.doctor import Finding, named, passed, warned
from jobguard.jobs.policy import DEFAULTS, Policy
from jobguard.jobs.times import At
from jobguard.observe.consistent_reads import read_records
from jobguard.observe.facts.deploys import Deploy, find_deploy
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule

_LATEST = 20  # verdicts looked at, of each job
_SKIPPED_MIN = 3
_OFTEN = 0.25
_NO_JOBS = warned(
    "schedule", "the schedule has no jobs", "check that the beats run with the right app and scheduler"
)


def in_force(client: Client, planned: Mapping[str, Job], version: int) -> Iterator[Finding]:
    """Compare this code's schedule with the stored one. `version` is this app's jobguard_schedule_version."""
    deploy = find_deploy(client)
    if deploy is None:
        return  # no beat has led yet, and another check says so
    stored = {each.job: each for each in read_records(client, "schedules", StoredSchedule)}
    yield compared(planned, stored, deploy, version)


def compared(
    planned: Mapping[str, Job], stored: Mapping[str, StoredSchedule], deploy: Deploy, version: int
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
    said = [
        f"{named(names)} {what}"
        for names, what in (
            (missing, "not active"),
            (extra, "active, but not in this code"),
            (other, "changed"),
        )
        if names
    ]
    if not said and not stored.keys() - {CLEAN_UP}:
        return _NO_JOBS
    if not said:
        return passed("schedule", f"every job of this code is active: {len(planned)}")
    registered = f"version {deploy.version}, registered by {deploy.by or 'an operator'}"
    if deploy.version > version:
        fix = f"deploy the newer code here, or set jobguard_schedule_version above {deploy.version}"
    else:
        fix = "restart the beats with this code; if another project plans there, set jobguard_namespace"
    return warned(
        "schedule", f"the active schedule ({registered}) is not this code's: {'; '.join(said)}", fix
    )


def _difference(record: StoredSchedule, job: Job) -> str:
    """Return how this code's job differs from the stored one; empty if beats would plan both the same."""
    ours = job.definition(record.since, record.version, record.by)
    if job.is_planned_as(record):  # an older version may have written the same times in another way
        same = {name: getattr(record, name) for name in ("fingerprint", "text", "zone")}
        ours = msgspec.structs.replace(ours, **same)
    return "" if record.says_the_same(ours) else ours.changes_from(record) or "in its times"


def jobs_of_scheduler(client: Client, scheduler: str) -> dict[str, Job]:
    """Return the stored jobs of one source, such as a project's own scheduler, without their times."""
    return {
        each.job: Job(each.job, each.task, At(each.since), Policy(), reruns=0, options=each.options)
        for each in read_records(client, "schedules", StoredSchedule)
        if each.source == scheduler
    }


def of_scheduler(
    scheduler: str, planned: Mapping[str, Job], with_policy: Iterable[str], latest_first: Iterable[Done]
) -> Iterator[Finding]:
    """Check the jobs that come from a project's own scheduler."""
    if planned.keys() - {CLEAN_UP}:
        yield passed("schedule", f"the jobs come from {scheduler}: {len(planned)}")
    else:
        yield _NO_JOBS
    if unknown := set(with_policy) - planned.keys() - {DEFAULTS}:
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
        count = sum(each.run_in_the_way is not None for each in runs)
        if count >= max(_SKIPPED_MIN, _OFTEN * len(runs)):
            yield warned(
                "overlap",
                f"{job}: {count} of its last {len(runs)} runs were skipped, because the run before had not "
                "ended; Celery's own beat starts each",
                "if its runs hang, set Celery's time_limit on the task; otherwise give it a longer period",
            )
