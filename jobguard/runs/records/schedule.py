"""Define the records of the active schedule: its jobs, their pauses, and how far they are planned."""

import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any

import msgspec

from jobguard.jobs.policy import ABOUT, NOTHING, About
from jobguard.jobs.times import At, Times, delay_of, times_of
from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

CODE, RUN_TIME, HOSTS = "code", "run time", "hosts"
"""Where a schedule comes from. No deploy changes or removes one that was made at run time.

Hosts have their own, such as lines in their crontabs, and start the job themselves. Any other source is the
name of a project's own scheduler, which `jobguard_enabled` has kept.
"""
DJANGO_CELERY_BEAT = "django-celery-beat"

CLEAN_UP = "celery.backend_cleanup"
"""Celery's own entry, which every schedule has."""

JOBS_MAX = 100_000
"""How many jobs a namespace should have at most. A new leader must read them all within one tick."""
TOO_MANY_JOBS = (
    f"A namespace is tested with up to {JOBS_MAX:,} jobs. With far more, a beat may be unable to take over"
)
SPLIT_THE_JOBS = "split the jobs over several namespaces (docs/performance.md shows how)"

NAME_BYTES_MAX = 1000
"""A name is a part of addresses, where a byte may take three. gunicorn reads addresses of up to 4094.

A longer name is refused in a run-time schedule. Elsewhere it may work, so it is only reported."""

GONE_FOR = timedelta(days=1)
"""For how long a job that has left the schedule is mentioned."""

_UNSENT_NAMED_MAX, _DISABLED_NAMED_MAX, _REASON_MAX = 20, 100, 500
_HELD_UP_NAMED_MAX, _OUTAGES_MAX = 10, 3

MESSAGE_FIELDS = ("args", "kwargs", "options")
"""What a schedule hands to Celery. There may be secrets in it."""

MESSAGE_BYTES_MAX = 250_000
"""How large these fields may be as JSON. A change writes them four times, with its audit entry, in which each
quote is escaped. The store accepts 1.5 MiB in one request."""


def digest_of(args: Any, kwargs: Any) -> str:
    """Return a checksum of a call's arguments; empty if there can be none.

    It is too short to give a secret away. An object that JSON cannot spell counts only by its class.
    """
    for order in ("deterministic", None):  # only keys that are strings can be sorted
        with suppress(TypeError, ValueError, RecursionError, msgspec.MsgspecError):
            call = [list(args or ()), dict(kwargs or {})]
            spelled = msgspec.json.encode(call, enc_hook=lambda each: type(each).__name__, order=order)
            return hashlib.sha256(spelled).hexdigest()[:6]
    return ""


class StoredSchedule(Record, frozen=True, kw_only=True):
    """The active schedule of a job, stored under schedules/<job>."""

    job: str
    task: str
    text: str  # for people: "30 2 * * * Europe/Berlin", "every 5 s"
    fingerprint: str  # equal fingerprints give equal nominal times
    version: int = 0  # of the code that installed it
    zone: str = "UTC"
    since: datetime  # no run is owed for the time before
    policy: dict[str, Any] = {}  # see Policy.stored
    fail_chosen: bool = False  # the user has set `on_lost` to "fail"; in `policy` the default looks the same
    spread: float = 0.0  # that policy; released builds would refuse it in `policy`
    source: str = CODE
    by: str = ""  # who made or changed it last: an operator, or the host of the beat that installed it
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    options: dict[str, Any] = {}
    portable: bool = False  # whether any beat can send its message, as these three fields are all of it
    digest: str = ""  # of its arguments, if it is not portable; empty before 0.3.0
    row: str = ""  # as `id` in jobs.rows.Row
    finished: bool = False  # its scheduler has dropped it after its last run, and it stays for a while
    disabled: bool = False  # in its scheduler; its times have an end, so older builds expect no run either
    about: About = NOTHING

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
        """Whether `zone` means anything. An interval's is always UTC."""
        return self.zone != "UTC" or self.fingerprint.startswith("cron ")

    @property
    def times(self) -> Times | None:
        """When the job is due. None if only its beat knows that, or if this host lacks its zone or form."""
        try:
            return times_of(self.fingerprint)
        except ValueError:
            return None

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
        held = next(self.times.after(since), None) if self.times else None
        return since if held and held <= now else now

    def says_the_same(self, other: "StoredSchedule") -> bool:
        """Whether two schedules differ at most in who installed them and with which version."""
        return msgspec.structs.replace(self, version=other.version, by=other.by) == other

    @property
    def message_bytes(self) -> int:
        return len(msgspec.json.encode([self.args, self.kwargs, self.options]))

    @property
    def call_digest(self) -> str:
        return digest_of(self.args, self.kwargs) if self.portable else self.digest

    def calls_the_same(self, other: "StoredSchedule") -> bool:
        """Whether two schedules have the same task and, as far as is known, the same arguments."""
        if self.portable and other.portable:
            return (self.task, self.args, self.kwargs) == (other.task, other.args, other.kwargs)
        digests = {self.call_digest, other.call_digest} - {""}
        return self.task == other.task and len(digests) < 2

    def changes_from(self, before: "StoredSchedule") -> str:
        """Describe what has changed since `before`. Arguments may be secret, so their values are left out."""
        old, new = (
            {"times": each.text, "task": each.task, "version": each.version, "spread": each.spread}
            | {"disabled": each.disabled}
            | each.policy
            for each in (before, self)
        )
        facts = [
            f"{fact} from {old.get(fact)} to {value}" for fact, value in new.items() if old.get(fact) != value
        ]
        said = [name for name in MESSAGE_FIELDS if getattr(before, name) != getattr(self, name)]
        if self.digest and before.digest not in ("", self.digest):
            said.append("arguments")
        if self.fail_chosen != before.fail_chosen and old.get("on_lost") == new.get("on_lost"):
            facts.append("on_lost set to fail" if self.fail_chosen else "on_lost back to its default")
        said += [name for name in ABOUT if getattr(before.about, name) != getattr(self.about, name)]
        return ", ".join([*facts, *(f"other {name}" for name in said)])


class Gone(Record, frozen=True, kw_only=True):
    """A deploy or an edit has taken a job out of the beats' schedule, stored under gone/<job>.

    It means nothing while a job of that name is planned again. If it `was_row` in a table, the
    application's own code may have removed it.
    """

    at: datetime
    by: str  # the host of the beat
    recurring: bool = True
    was_row: bool = False

    @classmethod
    def of(cls, schedule: StoredSchedule, at: datetime, by: str) -> "Gone | None":
        """Return the record for a withdrawn job; None for a one-off, a finished job, or Celery's own."""
        if not schedule.fills_the_schedule or isinstance(schedule.times, At):
            return None
        return cls(at=at, by=by, was_row=bool(schedule.row))


class Imported(Record, frozen=True, kw_only=True):
    """How another scheduler had a job when it was imported, stored under imported/<scheduler>/<job>.

    If the job's schedule has the same revision, nobody has changed it here since.
    """

    digest: str


class Unsent(Record, frozen=True, kw_only=True):
    """The entries that the leading beat does not send as they are written, stored under the key unsent."""

    leader: int = 0  # the fencing token of the beat that wrote it; under another leader it means nothing
    count: int = 0
    reasons: dict[str, str] = {}  # for the first few, by name
    stale_policies: list[str] = []  # the first few names in jobguard_jobs that no entry has
    unreadable: str = ""  # why the entries cannot be read at present; since 0.4.0, `Unfit` says that
    # The scheduler's rows that have been disabled ever since a beat first read them. They get no stored
    # definition, so every release plans such a row as a new one when it is enabled.
    disabled: list[str] = []  # the first ones by name
    disabled_count: int = 0

    @classmethod
    def of(
        cls, reasons: Mapping[str, str], stale_policies: Collection[str] = (), disabled: Collection[str] = ()
    ) -> "Unsent":
        first, stale = (sorted(each)[:_UNSENT_NAMED_MAX] for each in (reasons, stale_policies))
        cut = {name[:NAME_BYTES_MAX]: reasons[name][:_REASON_MAX] for name in first}
        return cls(
            count=len(reasons),
            reasons=cut,
            stale_policies=[name[:NAME_BYTES_MAX] for name in stale],
            disabled=[name[:NAME_BYTES_MAX] for name in sorted(disabled)[:_DISABLED_NAMED_MAX]],
            disabled_count=len(disabled),
        )


class Obstacle(StrEnum):
    """What keeps a beat from doing its work."""

    BROKER = "broker"
    SCHEDULER = "scheduler"
    SENDING = "sending"
    PLANNING = "planning"


class Unfit(Record, frozen=True, kw_only=True):
    """Why a beat cannot do its work: under the key no-broker for the leader, else under unfit-standbys/."""

    leader: int  # as in `Unsent`; 0 for a standby
    error: str
    obstacle: Obstacle = Obstacle.BROKER  # builds before 0.4.0 know no other
    reached_by: str = ""  # a standby that offers to take over


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which a beat could not use the store, and the jobs that were held up by that."""

    since: datetime
    until: datetime
    delays: dict[str, float]  # in seconds, by job; only the longest few
    delayed_count: int
    dropped: list[str]  # the first few jobs of which a run never started
    dropped_count: int

    @classmethod
    def of(
        cls, since: datetime, until: datetime, delays: Mapping[str, float], dropped: Collection[str]
    ) -> "Outage":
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

    def including(self, outage: Outage) -> "Outages":
        others = (each for each in self.latest if each.since != outage.since)
        return Outages(latest=[outage, *others][:_OUTAGES_MAX])


class Deploy(Record, frozen=True, kw_only=True):
    """The version of the project's code whose schedule is active, stored under the key deploy."""

    version: int = 0
    registered: datetime  # when its beat started, by the store's clock; decides if there are no versions
    by: str = ""
    over: int = 0  # versions up to this one stay out, because an operator rolled back from it

    def is_of(self, version: int, registered: datetime) -> bool:
        """Whether a beat runs this deploy's code. Without a version, the beat's start time decides."""
        return version == self.version and (version > 0 or registered == self.registered)

    def gives_way_to(self, version: int, registered: datetime) -> bool:
        """Whether a beat of this version, which started at `registered`, may activate its schedule."""
        if version == self.version:
            return registered > self.registered
        return version > max(self.version, self.over)


class Identity(Record, frozen=True, kw_only=True):
    """The id of a namespace, and the app whose schedule is active there, stored under the key identity."""

    # Stays the first field, because a claim compares only the first bytes of this record.
    id: str  # drawn once; it tells apart two stores that both have a namespace "default"
    since: datetime
    app: str = ""  # the name of the Celery app, if it has one
    broker: str = ""  # this app's address for its broker; other apps may have another for the same one
    cluster: str = ""  # where a beat led last; in another cluster this record comes from a backup
    handed_over: bool = False  # by an operator: the app's schedule becomes active whatever its version
    former: str = ""  # the cluster that the store's backup came from, which was in use until `since`


class Control(Record, frozen=True, kw_only=True):
    """An operator's pause of a job, stored under controls/<job>. No deploy changes it."""

    paused: bool = False
    by: str = ""
    why: str = ""
    until: datetime | None = None  # when the pause ends; once the job is resumed, when it ended
    since: datetime | None = None  # builds before 0.5.0 do not store it

    @property
    def skip_reason(self) -> str:
        """The reason in the verdict of a run that this pause skips."""
        # Builds before 0.5.0 look for its first words.
        return f"the job was paused by {self.by}: {self.why}"

    def pauses(self, now: datetime) -> bool:
        return self.paused and self.skips(now)

    def skips(self, due: datetime) -> bool:
        """Whether the pause covers a run that was to start at `due`, even if it is planned only later."""
        return self.paused if self.until is None else due < self.until


class Cursor(Record, frozen=True, kw_only=True):
    """The time up to which all runs of a job are planned, stored under cursors/<job>.

    It is never deleted, so that no run is planned again after its own records were deleted.
    """

    nominal: datetime
    nonce: str  # of the transaction that wrote it, so that its sender recognises it after a lost answer
    cluster: str = ""  # where it was written; in another cluster it comes from a backup
    not_due_at: datetime | None = None  # a polled schedule was not due from `nominal` until then
    # A beat without jobguard has sent the runs up to then, so they have no verdicts. Older builds drop this.
    sent_by_other: datetime | None = None


build_decoders(*structs_in(globals()))
