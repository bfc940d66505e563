"""Describe a schedule as users write it at run time: in Python, on the command line or in a REST request."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import TOO_DEEP, is_too_deep
from jobguard.inputs.masking import UNCLEAR_MASK, is_masked, value_text
from jobguard.jobs.message_times import timing_of
from jobguard.jobs.policy import ABOUT, STORED_POLICIES, About, Policy, chosen
from jobguard.jobs.preview import cron_surprises
from jobguard.jobs.time_zones import zone_name
from jobguard.jobs.times import At, Cron, Every, Times, cron, within
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.schedule import RUN_TIME, StoredSchedule

_TEXT = (str, "a text")
_SECONDS = (float, "a number of seconds")
# These are Celery's usual options, each with the type that it needs, and that type in words.
_OPTIONS: dict[str, tuple[Any, str]] = {
    "queue": _TEXT,
    "exchange": _TEXT,
    "routing_key": _TEXT,
    "serializer": _TEXT,
    "compression": _TEXT,
    "priority": (int | str, "a whole number"),
    "countdown": _SECONDS,
    "time_limit": _SECONDS,
    "soft_time_limit": _SECONDS,
    "expires": (float | str, "a number of seconds, or a time"),
    "headers": (dict, "an object"),
    "ignore_result": (bool | int, "true or false"),
}


class Definition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """What to run, and when: exactly one of `cron`, `every_seconds`, `at`. No run is due from `until` on.

    Arguments are stored as JSON, so a UUID or a datetime reaches the task as text.
    """

    task: str
    cron: str = ""
    every_seconds: float | None = None
    # `every_seconds` is counted from 1970 on, or from this many seconds later.
    offset_seconds: float = 0.0
    at: datetime | None = None
    until: datetime | None = None
    # These three are for `cron`. `dst` is skip, once or both. Empty means once, and the doctor asks whether
    # that is meant.
    zone: str = "UTC"
    dst: str = ""
    business_days: dict[str, Any] = {}
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    # These are options of `apply_async`, such as queue and priority.
    options: dict[str, Any] = {}
    policy: dict[str, Any] = {}
    description: str = ""
    owner: str = ""
    runbook: str = ""
    # An alarm is sent after this many bad runs in a row, or if a run waits or runs for this many seconds.
    alert_after: int = 1
    alert_if_waiting: float | None = None
    alert_if_running: float | None = None

    def times(self) -> Times:
        """Return the planned times of this definition. Raises ConfigurationError if they are invalid."""
        times = self._without_end()
        try:
            return within(times, None, self.until)
        except ValueError as error:
            raise ConfigurationError(f"until {error}") from None

    def _without_end(self) -> Times:
        named = [bool(self.cron), self.every_seconds is not None, self.at is not None]
        if sum(named) != 1:
            raise ConfigurationError("a schedule is required: give exactly one of cron, every_seconds and at")
        if not self.cron and (self.dst or self.zone != "UTC"):
            raise ConfigurationError("zone and dst apply only to cron: other times are the same everywhere")
        if not self.cron and self.business_days:
            raise ConfigurationError("business_days apply only to cron")
        if self.offset_seconds and self.every_seconds is None:
            raise ConfigurationError("offset_seconds applies only to every_seconds")
        try:
            if self.cron:
                dst: dict[str, Any] = {"dst": self.dst} if self.dst else {}
                days = {"business_days": self.business_days} if self.business_days else {}
                policy = chosen(dst | days, Policy(), "a schedule")
                times = cron(self.cron, self.zone, policy.dst)
                return times.on_business_days(policy.business_days) if policy.business_days else times
            if self.every_seconds is not None:
                return Every(
                    _period("every_seconds", self.every_seconds),
                    _period("offset_seconds", self.offset_seconds),
                )
            if self.at is not None and self.at.tzinfo is not None:
                return _at(self.at)
        except (ValueError, TypeError) as error:
            raise ConfigurationError(f"the times cannot be used: {error}") from None
        assert self.at is not None
        raise ConfigurationError(f"at {self.at.isoformat()} needs an offset: Z for UTC")

    def record(self, job: str, *, by: str, since: datetime) -> StoredSchedule:
        """Return the record that the store keeps for this schedule. Raises ConfigurationError."""
        if not job.strip() or not self.task.strip():
            raise ConfigurationError("a schedule needs a name, and the name of a task")
        if misplaced := self.policy.keys() & {*ABOUT, "business_days"}:
            raise ConfigurationError(f"{min(misplaced)} is a field of the schedule: move it out of policy")
        if foreign := self.policy.keys() - set(STORED_POLICIES) & Policy.__dataclass_fields__.keys():
            raise ConfigurationError(
                f"{', '.join(sorted(foreign))}: cannot be chosen at run time; "
                f"{', '.join(STORED_POLICIES)} can"
            )
        if any(map(is_too_deep, (self.args, self.kwargs, self.options, self.policy))):
            raise ConfigurationError(f"the arguments are {TOO_DEEP}")
        if is_masked([self.args, self.kwargs, self.options]):
            raise ConfigurationError(UNCLEAR_MASK)
        times = self.times()
        policy = chosen(self.policy, Policy(), "policy")
        dst = {"dst": self.dst} if self.dst and isinstance(times, Cron) else {}
        record = StoredSchedule(
            job=job,
            task=self.task,
            text=times.text,
            fingerprint=times.fingerprint,
            zone=zone_name(times.zone) if isinstance(times, Cron) else "UTC",
            since=since,
            policy=policy.stored(policy.on_lost or 0) | dst,
            fail_chosen=policy.on_lost == 0,
            spread=policy.spread,
            source=RUN_TIME,
            by=by,
            # None means no arguments, as in Celery.
            args=[] if self.args is None else self.args,
            kwargs={} if self.kwargs is None else self.kwargs,
            options={} if self.options is None else self.options,
            portable=True,
            about=About.of(self).checked(),
        )
        try:
            # Python has not checked the types, and every reader of the store will. So check them now.
            decode(encode(record), StoredSchedule)
        except msgspec.ValidationError as error:
            raise ConfigurationError(f"the schedule has a value of the wrong type: {error}") from None
        except (TypeError, ValueError) as error:
            raise ConfigurationError(f"args, kwargs and options must be plain JSON: {error}") from None
        return record


def check_options(options: Mapping[str, Any], before: Mapping[str, Any]) -> None:
    """Raise ConfigurationError if no run could be sent with an option that is new since `before`."""
    for name, value in msgspec.to_builtins(options).items():
        if name not in _OPTIONS or value in (None, before.get(name)):
            continue
        kind, needed = _OPTIONS[name]
        is_no_time = name == "expires" and isinstance(value, str) and not timing_of({name: value}).expires
        is_no_number = name == "priority" and isinstance(value, str) and not value.isdecimal()
        if is_no_time or is_no_number or not _has_type(value, kind):
            raise ConfigurationError(f"the option {name} needs {needed}, and not {value_text(value, 50)}")


def _has_type(value: object, kind: Any) -> bool:
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return False
    return True


def likely_slips(definition: Definition) -> Iterator[str]:
    """Yield a warning for each part of a valid definition that probably does not do what its author means."""
    if isinstance(times := definition.times(), Cron):
        yield from cron_surprises(times)
    # Celery accepts any name for an option, and passes it to the broker, so a typo goes unnoticed.
    for name in definition.options.keys() - _OPTIONS:
        for close in get_close_matches(name, _OPTIONS, n=1, cutoff=0.8):
            yield f"Celery has no option {name!r}. Did you mean {close!r}?"


def _period(name: str, seconds: float) -> timedelta:
    try:
        return timedelta(seconds=seconds)
    except ValueError, OverflowError:
        raise ConfigurationError(f"{name} = {seconds:g} is not a number of seconds up to 100 years") from None


def _at(moment: datetime) -> At:
    try:
        return At(moment.astimezone(UTC))
    except OverflowError:
        raise ConfigurationError(
            f"at {moment.isoformat()} is not between the years 1 and 9999 in UTC"
        ) from None
