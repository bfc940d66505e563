"""Define the records of the active schedule: its jobs, their pauses, and how far they are planned.

During a deploy, two beats may have different code. So the schedule that counts is the one in the store. The
digest has a `StoredSchedule` with its times, and a `Cursor` that says "planned up to 02:00". If an operator
pauses it, it also has a `Control`. Any beat that takes over continues from these records.
"""

import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Any

import msgspec

from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.policy import ABOUT, NOTHING, About
from jobguard.jobs.times import At, Cron, Times, delay_of, has_business_days, in_new_zone, times_of
from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

CODE = "code"
RUN_TIME = "run time"
HOSTS = "hosts"
"""These say where a schedule comes from. No deploy changes or removes a schedule made at run time.

HOSTS means that the hosts start the job themselves, for example from their crontabs. Any other source is the
name of a project's own scheduler, which `jobguard_enabled` has kept.
"""
DJANGO_CELERY_BEAT = "django-celery-beat"

CLEAN_UP = "celery.backend_cleanup"
"""Celery's own entry, which every schedule has."""

JOBS_MAX = 100_000
"""How many jobs a namespace should have at most. A new leader sends nothing until it has read them all."""
TOO_MANY_JOBS = (
    f"A namespace is tested with up to {JOBS_MAX:,} jobs. With far more, a beat may be unable to take over"
)
SPLIT_THE_JOBS = "split the jobs over several namespaces (docs/performance.md shows how)"

NAME_BYTES_MAX = 1000
"""A job's name is part of URLs, where one byte may take three, and gunicorn reads URLs of up to 4094 bytes.

A run-time schedule with a longer name is refused. Elsewhere the name may work, so it is only reported.
"""

GONE_FOR = timedelta(days=1)
"""For how long a job that has left the schedule is mentioned."""

_UNSENT_NAMED_MAX = 20
_DISABLED_NAMED_MAX = 100
_REASON_MAX = 500
_HELD_UP_NAMED_MAX = 10
_OUTAGES_MAX = 3
_GAPS_MAX = 10

MESSAGE_FIELDS = ("args", "kwargs", "options")
"""A schedule passes these fields to Celery. They may contain secrets."""

MESSAGE_BYTES_MAX = 250_000
"""The limit for a schedule's `MESSAGE_FIELDS` as JSON. A change writes them four times, with its audit entry,
in which each quote is escaped. The store accepts 1.5 MiB in one request.
"""


def digest_of(args: Any, kwargs: Any) -> str:
    """Return a checksum of a call's arguments; empty if there can be none.

    The checksum is too short to give a secret away. An object that JSON cannot encode counts only by its
    class.
    """
    # Sorting fails unless all keys are strings, so the second try does not sort.
    for order in ("deterministic", None):
        with suppress(TypeError, ValueError, RecursionError, msgspec.MsgspecError):
            call = [list(args or ()), dict(kwargs or {})]
            spelled = msgspec.json.encode(call, enc_hook=lambda value: type(value).__name__, order=order)
            return hashlib.sha256(spelled).hexdigest()[:6]
    return ""


class Carried(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job with business days has brought from its former times: see jobs/calendar_changes.py.

    The change `at` this time may have `moved_up` a run into the past. `served` is a local time.
    """

    at: datetime
    served: datetime | None = None
    moved_up: datetime | None = None

    @property
    def moved_by(self) -> timedelta:
        """How far into the past. The time to catch that run up counts from the change."""
        return self.at - (self.moved_up or self.at)


class StoredSchedule(Record, frozen=True, kw_only=True):
    """The active schedule of a job, stored under schedules/<job>.

    - `text` describes the times for people, as in "every 5 s".
    - `fingerprint` is equal for schedules with equal planned times.
    - `version` is the version of the code that installed the schedule.
    - `since`: no run is owed for the time before it.
    - `policy` comes from `Policy.stored`.
    - `fail_chosen` is not in `policy`, because an explicit `on_lost="fail"` looks like the default there.
    - `spread` is not in `policy`, because the previous release would refuse it there.
    - `by` is the operator, or the beat's host, that changed the schedule last.
    - `portable`: `args`, `kwargs` and `options` are the whole message, so any beat can send it.
    - `digest` is a checksum of the arguments of a schedule that is not portable. It may be empty.
    - `row` is the `id` of its `jobs.rows.Row`.
    - `finished`: its scheduler has dropped it after its last run. It stays here for a while.
    - `disabled` in its scheduler: its times then have an end, so that no run is expected.
    """

    job: str
    task: str
    text: str
    fingerprint: str
    version: int = 0
    zone: str = "UTC"
    since: datetime
    policy: dict[str, Any] = {}
    fail_chosen: bool = False
    spread: float = 0.0
    source: str = CODE
    by: str = ""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    options: dict[str, Any] = {}
    portable: bool = False
    digest: str = ""
    row: str = ""
    finished: bool = False
    disabled: bool = False
    about: About = NOTHING
    carried: Carried | None = None

    @property
    def made_at_run_time(self) -> bool:
        return self.source == RUN_TIME

    @property
    def is_from_scheduler(self) -> bool:
        return self.source not in (CODE, RUN_TIME, HOSTS)

    @property
    def fills_the_schedule(self) -> bool:
        """Whether it is one of the project's jobs in the beats' code or scheduler, and has not finished."""
        return self.source not in (RUN_TIME, HOSTS) and self.job != CLEAN_UP and not self.finished

    @property
    def has_zone(self) -> bool:
        """Whether `zone` affects the job's times. An interval is always stored with the zone UTC."""
        return self.zone != "UTC" or self.fingerprint.startswith("cron ")

    @property
    def times(self) -> Times | None:
        """When the job is due. None if only its beat knows that, or if this host lacks its zone or form."""
        try:
            return times_of(self.fingerprint)
        except ValueError:
            return None

    @property
    def after(self) -> list[str]:
        """The jobs that it follows."""
        leaders: list[str] = self.policy.get("after", [])
        return leaders

    @property
    def business_days(self) -> BusinessDays | None:
        times = self.times if has_business_days(self.fingerprint) else None
        return times.business_days if isinstance(times, Cron) else None

    @property
    def delay(self) -> timedelta:
        """How long `spread` holds back each run."""
        return delay_of(self.job, self.spread)

    def since_of_new_times(self, now: datetime) -> datetime:
        """Return the `since` of a schedule with other times that replaces this one `now`.

        If `spread` is holding a run back, the new times reach back as far as the delay. Otherwise that run
        would be dropped, even by a change that keeps its time, such as another end date.
        """
        since = max(now - self.delay, self.since)
        delayed_run = next(self.times.after(since), None) if self.times else None
        return since if delayed_run and delayed_run <= now else now

    def had_until(self, new: Times | None, cursor: Cursor) -> datetime | None:
        """Return up to when the `new` times have had their runs, because the zone has changed."""
        old = self.times
        if self.disabled or not isinstance(old, Cron) or not isinstance(new, Cron):
            return None
        # Once the cursor has moved past `since`, it is the time of a run. The zone may have changed before.
        known = filter(None, (cursor.nominal if cursor.nominal > self.since else None, cursor.had_until))
        reached = max(known, default=None)
        return reached and in_new_zone(old, new, reached)

    def says_the_same(self, other: StoredSchedule) -> bool:
        """Whether two schedules differ at most in how they came into the store."""
        history = {"version": other.version, "by": other.by, "carried": other.carried}
        return msgspec.structs.replace(self, **history) == other

    @property
    def message_bytes(self) -> int:
        return len(msgspec.json.encode([self.args, self.kwargs, self.options]))

    @property
    def call_digest(self) -> str:
        return digest_of(self.args, self.kwargs) if self.portable else self.digest

    def calls_the_same(self, other: StoredSchedule) -> bool:
        """Whether two schedules have the same task and, as far as is known, the same arguments."""
        if self.portable and other.portable:
            return (self.task, self.args, self.kwargs) == (other.task, other.args, other.kwargs)
        digests = {self.call_digest, other.call_digest} - {""}
        return self.task == other.task and len(digests) < 2

    @property
    def facts(self) -> dict[str, Any]:
        """All that a user or a deploy can choose, by its name. Two schedules differ in these."""
        return {
            "times": self.text,
            "business_days": self.business_days,
            "task": self.task,
            "version": self.version,
            "spread": self.spread,
            "disabled": self.disabled,
            **self.policy,
            **{name: getattr(self, name) for name in MESSAGE_FIELDS},
            **msgspec.structs.asdict(self.about),
        }

    def changed_facts(self, before: StoredSchedule) -> list[str]:
        """Return the names of the facts that differ from `before`, even if only one schedule has them."""
        old = before.facts
        new = self.facts
        names = [name for name in new | old if old.get(name) != new.get(name)]
        if self.digest and before.digest not in ("", self.digest):
            names.append("arguments")
        if self.fail_chosen != before.fail_chosen and "on_lost" not in names:
            names.append("on_lost")
        return names

    def changes_from(self, before: StoredSchedule) -> str:
        """Describe for a log what has changed since `before`. Arguments may be secret, and are left out."""
        old = before.facts
        new = self.facts

        def described(name: str) -> str:
            if name in (*MESSAGE_FIELDS, "arguments", "business_days", *ABOUT):
                return f"other {name}"
            if old.get(name) == new.get(name):
                return "on_lost set to fail" if self.fail_chosen else "on_lost back to its default"
            return f"{name} from {old.get(name)} to {new.get(name)}"

        return ", ".join(map(described, self.changed_facts(before)))


class Gone(Record, frozen=True, kw_only=True):
    """A deploy or an edit has taken a job out of the beats' schedule, stored under gone/<job>.

    The record is ignored while a job of that name is planned again. If the job `was_row` in a table, the
    application's own code may have removed it.

    `by` is the host of the beat that removed the job. `fingerprint` is that of its times, if it is known.
    """

    at: datetime
    by: str
    recurring: bool = True
    was_row: bool = False
    fingerprint: str = ""

    @classmethod
    def of(cls, schedule: StoredSchedule, at: datetime, by: str) -> Gone | None:
        """Return the record for a withdrawn job; None for a one-off, a finished job, or Celery's own."""
        if not schedule.fills_the_schedule or isinstance(schedule.times, At):
            return None
        return cls(at=at, by=by, was_row=bool(schedule.row), fingerprint=schedule.fingerprint)

    def was_mistake(self, back: StoredSchedule, now: datetime) -> bool:
        """Whether the job is back so soon, and with the same times, that it should have run meanwhile."""
        return back.source == CODE and back.fingerprint == self.fingerprint and now - self.at < GONE_FOR


class Imported(Record, frozen=True, kw_only=True):
    """A digest of a job as it was imported from another scheduler, under imported/<scheduler>/<job>.

    If the job's schedule has the same revision as this record, it is unchanged since the import.
    """

    digest: str


class Unsent(Record, frozen=True, kw_only=True):
    """The entries that the leading beat does not send as they are written, stored under the key unsent.

    - `leader` is the fencing token of the beat that wrote the record. Under another leader, it means nothing.
    - `count` is the number of these entries, and `reasons` explains the first few, by name.
    - `stale_policies` has the first few names in `jobguard_jobs` that match no entry.
    - `ignored_policies` names, for the first few jobs, the policies that cannot apply to their schedules.
    """

    leader: int = 0
    count: int = 0
    reasons: dict[str, str] = {}
    stale_policies: list[str] = []
    # These are the first few of the scheduler's rows that have been disabled ever since a beat first read
    # them. They get no stored definition, so a beat plans such a row as a new one when it is enabled.
    disabled: list[str] = []
    disabled_count: int = 0
    ignored_policies: dict[str, str] = {}

    @classmethod
    def of(
        cls,
        reasons: Mapping[str, str],
        stale_policies: Collection[str] = (),
        disabled: Collection[str] = (),
        ignored_policies: Mapping[str, str] = frozendict(),
    ) -> Unsent:
        first, stale = (sorted(names)[:_UNSENT_NAMED_MAX] for names in (reasons, stale_policies))
        cut = {name[:NAME_BYTES_MAX]: reasons[name][:_REASON_MAX] for name in first}
        return cls(
            count=len(reasons),
            reasons=cut,
            stale_policies=[name[:NAME_BYTES_MAX] for name in stale],
            disabled=[name[:NAME_BYTES_MAX] for name in sorted(disabled)[:_DISABLED_NAMED_MAX]],
            disabled_count=len(disabled),
            ignored_policies={
                name[:NAME_BYTES_MAX]: ignored_policies[name]
                for name in sorted(ignored_policies)[:_UNSENT_NAMED_MAX]
            },
        )


class Obstacle(StrEnum):
    """What keeps a beat from doing its work."""

    BROKER = "broker"
    SCHEDULER = "scheduler"
    SENDING = "sending"
    PLANNING = "planning"


class Unfit(Record, frozen=True, kw_only=True):
    """Why a beat cannot do its work. The leader stores it under no-broker, a standby under unfit-standbys/.

    `leader` is the leading beat's fencing token, or 0 for a standby.
    `reached_by` names a standby that offers to take over.
    """

    leader: int
    error: str
    obstacle: Obstacle = Obstacle.BROKER
    reached_by: str = ""


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which a beat could not use the store, and the jobs that were held up by that.

    `delays` has the longest few delays in seconds, by job. `dropped` has the first few jobs with a run that
    never started.
    """

    since: datetime
    until: datetime
    delays: dict[str, float]
    delayed_count: int
    dropped: list[str]
    dropped_count: int

    @classmethod
    def of(
        cls, since: datetime, until: datetime, delays: Mapping[str, float], dropped: Collection[str]
    ) -> Outage:
        longest = sorted(delays, key=lambda job: (-delays[job], job))[:_HELD_UP_NAMED_MAX]
        return cls(
            since=since,
            until=until,
            delays={job[:NAME_BYTES_MAX]: delays[job] for job in longest},
            delayed_count=len(delays),
            dropped=[job[:NAME_BYTES_MAX] for job in sorted(dropped)[:_HELD_UP_NAMED_MAX]],
            dropped_count=len(dropped),
        )


class Outages(Record, frozen=True, kw_only=True):
    """The latest outages that have held up jobs, the newest first, stored under the key outages."""

    latest: list[Outage] = []

    def including(self, outage: Outage) -> Outages:
        others = (other for other in self.latest if other.since != outage.since)
        return Outages(latest=[outage, *others][:_OUTAGES_MAX])


BEFORE_ALL_BEATS = datetime(1970, 1, 1, tzinfo=UTC)
"""A deploy that is `registered` at this time gives way to any beat of its version."""


class Deploy(Record, frozen=True, kw_only=True):
    """The version of the project's code whose schedule is active, stored under the key deploy.

    `registered` is when the deploy's beat started, by the store's clock. It decides between deploys of the
    same version. After an operator's roll-back, versions up to `over` cannot become active.

    `restored` is the deploy of a backup, if this one has replaced it only because it admitted none of the
    running beats.
    """

    version: int = 0
    registered: datetime
    by: str = ""
    over: int = 0
    restored: Deploy | None = None

    @property
    def deciding(self) -> Deploy:
        """The deploy that says which versions are admitted: the restored one, while this one stands in."""
        return self.restored or self

    @property
    def has_led(self) -> bool:
        """Whether a beat of this version has led. Until then, a roll-back has `registered` in 1970."""
        return self.registered.timestamp() > 0

    def is_of(self, version: int, registered: datetime) -> bool:
        """Whether a beat runs this deploy's code. Without a version, the beat's start time decides."""
        return version == self.version and (version > 0 or registered == self.registered)

    def gives_way_to(self, version: int, registered: datetime) -> bool:
        """Whether a beat of this version, which started at `registered`, may activate its schedule."""
        if version == self.version:
            return registered > self.registered
        return version > max(self.version, self.over)

    def admits(self, code: Deploy) -> bool:
        """Whether a beat with this `code` may install its schedule while this deploy is active."""
        return self.is_of(code.version, code.registered) or self.gives_way_to(code.version, code.registered)


class Identity(Record, frozen=True, kw_only=True):
    """The id of a namespace, and the app whose schedule is active there, stored under the key identity.

    - `id` is random and never changes. So it tells apart two stores that both have a namespace "default".
    - `app` is the Celery app's name, if it has one.
    - `broker` is this app's address for its broker. Other apps may reach it under another address.
    - `cluster` is where a beat led last. In any other cluster, this record comes from a backup.
    - `handed_over`: an operator has given the namespace to this app, so its schedule becomes active whatever
      its version.
    - `former` is the cluster that the store's backup came from. It was in use until `since`.
    """

    # `id` must stay the first field, because a claim compares only the first bytes of this record.
    id: str
    since: datetime
    app: str = ""
    broker: str = ""
    cluster: str = ""
    handed_over: bool = False
    former: str = ""


class Control(Record, frozen=True, kw_only=True):
    """An operator's pause of a job, stored under controls/<job>. No deploy changes it.

    `until` is when the pause ends, or when it ended if the job was resumed. `previous_until` is when the
    pause before this one ended. It and `since` are None if they are not known. `earlier_gaps` has these two
    for the last few earlier pauses, oldest first.
    """

    paused: bool = False
    by: str = ""
    why: str = ""
    until: datetime | None = None
    since: datetime | None = None
    previous_until: datetime | None = None
    earlier_gaps: tuple[tuple[datetime | None, datetime], ...] = ()

    @property
    def skip_reason(self) -> str:
        """The reason in the verdict of a run that this pause skips."""
        return f"the job was paused by {self.by}: {self.why}"

    def pauses(self, now: datetime) -> bool:
        return self.paused and self.skips(now)

    def began_after(self, due: datetime) -> bool:
        """Whether a run was due before this pause, and no earlier pause can have covered it."""
        return any((begin or due) <= due < end for begin, end in self.gaps)

    @property
    def gaps(self) -> tuple[tuple[datetime | None, datetime], ...]:
        """The times before this pause in which the job is known not to have been paused."""
        return (*self.earlier_gaps, (self.previous_until, self.since)) if self.since else ()

    def paused_again(self, now: datetime) -> Control:
        """Return the pause that follows this one, which has ended."""
        return Control(paused=True, since=now, previous_until=self.until, earlier_gaps=self.gaps[-_GAPS_MAX:])

    def skips(self, due: datetime) -> bool:
        """Whether the pause covers a run that was to start at `due`, even if it is planned only later."""
        return self.paused if self.until is None else due < self.until


class Cursor(Record, frozen=True, kw_only=True):
    """The time up to which all runs of a job are planned, stored under cursors/<job>.

    It outlives its job, so that no run is planned again after its own records were deleted. Only the cursor
    of a one-off job that has run is deleted in the end.

    - `nonce` lets a beat recognise its own write after a lost answer.
    - `cluster` is where the cursor was written. In any other cluster, it comes from a backup.
    - `not_due_at` is for a polled schedule. No run was due between `nominal` and that time.
    """

    nominal: datetime
    nonce: str
    cluster: str = ""
    not_due_at: datetime | None = None
    # See `Polled.denied`.
    denied: tuple[datetime, datetime] | None = None
    # A beat without jobguard sent the runs up to this time, so they have no verdicts.
    sent_by_other: datetime | None = None
    # The crontab's zone was changed, and its local times up to this moment have had their runs in the former
    # zone.
    had_until: datetime | None = None
    # The job was renamed, and runs of this former name may still be open.
    former: str = ""


build_decoders(*structs_in(globals()))
