"""Report that this beat's code has another schedule than the one that is planned.

A standby reports the entries that only it has, because they never run.

The leader may plan another release's schedule. Say that green's beat has led for a moment, and green was then
removed. Blue's beat started earlier, so it keeps sending green's jobs. It reports those that differ.

Beats also differ during each deploy that adds or removes a job. So an entry is reported only after ten
minutes, or when it has been due ten times. Other times, arguments, options or policies are reported apart, as
advice, because some applications compute them in each process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from jobguard.celery.beat.candidates import candidates
from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.report.clash import LeasedRecord
from jobguard.celery.beat.schedule.definitions import OtherCode
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.jobs.polled import Polled
from jobguard.jobs.times import upcoming
from jobguard.runs.keys import Keys
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.schedule import CLEAN_UP, CODE, NAME_BYTES_MAX, Deploy, StoredSchedule

_DEPLOY = timedelta(minutes=10)
_DUE_TIMES = 10
_NAMED_MAX = 20
_USERS_WORDS = {"args": "arguments", "kwargs": "arguments"}


class _Comparison(NamedTuple):
    job: ScheduledJob
    record: StoredSchedule
    differences: list[str]

    @classmethod
    def of(cls, job: ScheduledJob, record: StoredSchedule) -> _Comparison:
        names = job.definition(record.since, record.version).changed_facts(record)
        # The same times may be spelled in two ways, and other times may have the same text.
        times = [] if job.is_planned_as(record) else ["times"]
        others = (_USERS_WORDS.get(name, name) for name in names if name != "times")
        return cls(job, record, [*dict.fromkeys((*times, *others))])


@dataclass
class OwnEntriesReport:
    """`version` is that of this beat's schedule."""

    stored: LeasedRecord
    version: int
    _report_at: dict[str, datetime] = field(default_factory=dict)
    # A large schedule is compared every few seconds, and seldom changes.
    _compared: dict[str, _Comparison] = field(default_factory=dict)

    def look(
        self, own: Mapping[str, ScheduledJob], planned: Mapping[str, StoredSchedule | None], now: datetime
    ) -> None:
        """Compare a standby's `own` jobs with the `planned` ones. Any other beat passes no jobs."""
        lacking = {name: job for name, job in own.items() if name not in planned}
        report = self._report(lacking, own, planned, now)
        self.stored.keep(report if report and not self._is_outdated() else None)

    def look_as_leader(self, own: Mapping[str, ScheduledJob], other: OtherCode, now: datetime) -> None:
        """Compare the leader's `own` jobs with those that it plans for `other` code."""
        jobs = {**other.jobs, **own}
        differing = {name: job for name, job in jobs.items() if _differs(own.get(name), other.jobs.get(name))}
        is_withdrawn = differing and not self._is_running(other.deploy)
        planned = {name: job.stored for name, job in other.jobs.items()}
        report = self._report(differing if is_withdrawn else {}, own, planned, now)
        if report and report.jobs:
            report = replace(report, version=self.version, withdrawn=other.deploy)
        self.stored.keep(report)

    def _report(
        self,
        lacking: Mapping[str, ScheduledJob],
        own: Mapping[str, ScheduledJob],
        planned: Mapping[str, StoredSchedule | None],
        now: datetime,
    ) -> OwnEntries | None:
        """Name the first few jobs that are `lacking` or differ, for longer than a deploy explains."""
        disputed = self._disputed(own, planned)
        jobs = {name: own[name] for name in disputed} | {**lacking}
        self._report_at = {
            name: self._report_at.get(name) or _too_long(job, now)
            for name, job in jobs.items()
            if name != CLEAN_UP
        }
        lasting = sorted(name for name, at in self._report_at.items() if at <= now)
        if not lasting:
            return None
        absent = [name[:NAME_BYTES_MAX] for name in lasting if name in lacking]
        other = [(name[:NAME_BYTES_MAX], disputed[name]) for name in lasting if name not in lacking]
        return OwnEntries(beat=beat_name(), jobs=absent[:_NAMED_MAX], disputed=dict(other[:_NAMED_MAX]))

    def _disputed(
        self, own: Mapping[str, ScheduledJob], planned: Mapping[str, StoredSchedule | None]
    ) -> dict[str, list[str]]:
        """Return in what each job of this beat's code differs from the planned one, if it does."""
        compared = {}
        for name, job in own.items():
            record = planned.get(name)
            # All beats read the same rows of a project's own scheduler.
            if record and record.source == job.source == CODE:
                known = self._compared.get(name)
                is_current = known is not None and known.job is job and known.record is record
                compared[name] = known if known and is_current else _Comparison.of(job, record)
        self._compared = compared
        return {name: result.differences for name, result in compared.items() if result.differences}

    def _is_running(self, deploy: Deploy) -> bool:
        client = self.stored.client
        return any(beat.runs(deploy) for beat in candidates(client, Keys(client.namespace)))

    def _is_outdated(self) -> bool:
        """Whether a newer version or a roll-back says that this beat's schedule does not count."""
        client = self.stored.client
        active = first_readable([client.get(Keys(client.namespace).deploy())], Deploy)
        return active is not None and active.version != self.version <= max(active.version, active.over)


def _differs(own: ScheduledJob | None, planned: ScheduledJob | None) -> bool:
    """Whether only one of two releases has a job, or its task differs."""
    if planned is None:
        return True
    if planned.stored is None or planned.stored.made_at_run_time:
        return False
    return own is None or own.task != planned.task


def _too_long(job: ScheduledJob, since: datetime) -> datetime:
    # A schedule class is not asked, because that would run the application's code.
    due = [] if isinstance(job.times, Polled) else upcoming(job.times, since, _DUE_TIMES)
    return min([since + _DEPLOY, *due[_DUE_TIMES - 1 :]])
