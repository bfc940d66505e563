"""Turn the fields of a form into a schedule's definition or the end of a pause, and back."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

import msgspec
from werkzeug.datastructures import MultiDict

from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import TooDeep, read_json
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.host_times import period_text, seconds_in
from jobguard.jobs.policy import ABOUT, Unchosen
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard.jobs.times import At, Cron, Every, cron
from jobguard.operate.definition import Definition
from jobguard_webui.formats import here, in_zone, viewer_zone, wall

WEEKDAYS = {"1": "Mon", "2": "Tue", "3": "Wed", "4": "Thu", "5": "Fri", "6": "Sat", "0": "Sun"}
_MISSED_MAX = 50

Fields = dict[str, str | list[str]]


class WrongField(ConfigurationError):
    """The text in one field cannot be used. `field` is the name of that field."""

    def __init__(self, field: str, why: str) -> None:
        super().__init__(why)
        self.field = field


# --- a schedule's definition ----------------------------------------------------------------------


def empty_fields() -> MultiDict[str, str]:
    """Return the fields of a new schedule, which is due every day in the viewer's time zone."""
    return MultiDict(_empty())


def fields_of(definition: Definition) -> MultiDict[str, str]:
    """Return the fields that make this definition."""
    policy = definition.policy
    on_lost = policy.get("on_lost")
    catch_up = policy.get("catch_up", "last")
    given = {
        "task": definition.task,
        "args": _json(definition.args),
        "kwargs": _json(definition.kwargs),
        "options": _json(definition.options),
        "overlap": policy.get("overlap", "skip"),
        "reruns": _reruns(on_lost),
        "catch_up": str(catch_up["all"] if isinstance(catch_up, dict) else int(catch_up == "last")),
        "start_deadline": period_text(policy["start_deadline"]) if "start_deadline" in policy else "",
        "spread": period_text(policy["spread"]) if policy.get("spread") else "",
        **{name: _about_text(getattr(definition, name)) for name in ABOUT},
    }
    fields = MultiDict(_empty() | given | _when(definition))
    if definition.until:
        fields["until"] = _shown(definition.until, read_zone(fields))
        fields["until_before"] = definition.until.isoformat()
    return fields


def _about_text(value: str | float | None) -> str:
    return f"{value:.0f}" if isinstance(value, int | float) else value or ""


def _reruns(on_lost: object) -> str:
    if isinstance(on_lost, dict):
        return str(on_lost["rerun"])
    return "" if on_lost is None or on_lost is Unchosen.FAIL else "0"


def read_definition(form: MultiDict[str, str]) -> Definition:
    """Return the definition that the fields make. Raises WrongField."""
    if not (task := form.get("task", "").strip()):
        raise WrongField("task", "a schedule needs the name of a task")
    reruns = _number(form, "reruns", 1000, 0)
    missed = _number(form, "catch_up", _MISSED_MAX, 1)
    policy: dict[str, Any] = {
        "overlap": form.get("overlap") or "skip",
        "catch_up": {0: "none", 1: "last"}.get(missed, {"all": missed}),
    }
    if form.get("reruns", "").strip():
        policy["on_lost"] = {"rerun": reruns} if reruns else "fail"
    policy |= {
        name: _period(form, name) for name in ("start_deadline", "spread") if form.get(name, "").strip()
    }
    return Definition(
        task=task,
        args=_read_json(form, "args", list, 'a list such as ["all", 7]'),
        kwargs=_read_json(form, "kwargs", dict, 'an object such as {"to": "all"}'),
        options=_read_json(form, "options", dict, 'an object such as {"queue": "mail"}'),
        policy=policy,
        **_times(form),
        until=_until(form),
        **_about(form),
    )


def read_zone(form: Mapping[str, str]) -> tzinfo:
    """Return the time zone in the field `zone`, or UTC if it is empty. Raises WrongField."""
    with _reading("zone"):
        return zone_called(form.get("zone", "").strip() or "UTC")


def read_moment(form: Mapping[str, str], name: str, zone: tzinfo) -> datetime:
    """Return the time in a field of the type datetime-local. Raises WrongField."""
    with _reading(name, "a date and a time are needed"):
        return datetime.fromisoformat(form.get(name, "")).replace(tzinfo=zone).astimezone(UTC)


def _empty() -> Fields:
    return {
        "kind": "day",
        "weekday": [*WEEKDAYS],
        "zone": zone_name(viewer_zone()),
        "catch_up": "1",
    }


def _when(definition: Definition) -> Fields:
    match definition.times():
        case Every():
            offset = definition.offset_seconds
            return {
                "kind": "every",
                "every": period_text(definition.every_seconds or 0.0),
                "offset": period_text(offset) if offset else "",
            }
        case At(moment=moment):
            return {"kind": "at", "at": _shown(moment, viewer_zone()), "at_before": moment.isoformat()}
        case Cron() as times:
            shared: Fields = {
                "kind": "cron",
                "cron": definition.cron,
                "zone": definition.zone,
                "dst": definition.dst,
                "business_days": _json(definition.business_days),
            }
            minute, hour, day, month, _ = times.fields
            if (
                minute.isdecimal()
                and hour.isdecimal()
                and day == month == "*"
                and not times.has_days_by_position
            ):
                weekdays = [day for day in WEEKDAYS if int(day) in times.weekdays]
                return shared | {"kind": "day", "time": f"{hour:0>2}:{minute:0>2}", "weekday": weekdays}
            return shared
    raise AssertionError(definition)


def _times(form: MultiDict[str, str]) -> dict[str, Any]:
    """Return the parts of a Definition that say when the job is due."""
    kind = form.get("kind", "day")
    if kind == "every":
        offset = _period(form, "offset") if form.get("offset", "").strip() else 0.0
        return {"every_seconds": _period(form, "every"), "offset_seconds": offset}
    zone = read_zone(form)
    if kind == "at":
        return {"at": _coming(form, "at", zone)}
    fields = form.get("cron", "").strip()
    if kind == "day":
        with _reading("time", "a time such as 04:30 is needed"):
            time = datetime.strptime(form.get("time", ""), "%H:%M")
        if not (weekdays := sorted(WEEKDAYS.keys() & form.getlist("weekday"))):
            raise WrongField("weekday", "select at least one day")
        fields = f"{time.minute} {time.hour} * * {_weekday_field(weekdays)}"
    with _reading("weekday" if kind == "day" else "cron"):
        cron(fields)
    days = _read_json(form, "business_days", dict, 'an object such as {"otherwise": "previous"}')
    if days:
        with _reading("business_days"):
            cron(fields).on_business_days(BusinessDays.read(days))
    return {"cron": fields, "zone": zone_name(zone), "dst": form.get("dst", ""), "business_days": days}


def _about(form: Mapping[str, str]) -> dict[str, Any]:
    values = {}
    for name, row in ABOUT.items():
        if text := form.get(name, "").strip():
            with _reading(name):
                values[name] = row.read(int(text) if row.kind == "N" and text.isdecimal() else text)
    return values


def _until(form: Mapping[str, str]) -> datetime | None:
    return _coming(form, "until", read_zone(form)) if form.get("until", "").strip() else None


def _coming(form: Mapping[str, str], name: str, zone: tzinfo) -> datetime:
    # A time that the user left alone stays exactly as it is. It may be over, and the field shows neither
    # fractions of a second nor which of two equal local times is meant.
    with _reading(name):
        before = datetime.fromisoformat(text) if (text := form.get(f"{name}_before")) else None
    if before and _shown(before, zone) == form.get(name):
        return before
    moment = read_moment(form, name, zone)
    if moment <= datetime.now(UTC):
        raise WrongField(name, "this time is in the past")
    return moment


def _shown(moment: datetime, zone: tzinfo) -> str:
    """Format a time for a field of the type datetime-local."""
    return in_zone(moment, zone).replace(tzinfo=None).isoformat(timespec="seconds").removesuffix(":00")


def _weekday_field(days: Sequence[str]) -> str:
    """Return the last field of a cron, as short as people write it: * or 1-5 or 1,3,5."""
    if len(days) == len(WEEKDAYS):
        return "*"
    together = len(days) > 2 and int(days[-1]) - int(days[0]) == len(days) - 1
    return f"{days[0]}-{days[-1]}" if together else ",".join(days)


def _period(form: Mapping[str, str], name: str) -> float:
    with _reading(name, "a period such as 30s, 5m or 2h is needed"):
        text = form.get(name, "").strip()
        seconds = seconds_in(text) or float(text)
        period = timedelta(seconds=seconds)
    with _reading(name):
        Every(period)
    return seconds


def _number(form: Mapping[str, str], name: str, most: int, default: int) -> int:
    text = form.get(name, "").strip() or str(default)
    if not text.isdecimal() or len(text) > 4 or int(text) > most:
        raise WrongField(name, f"a whole number from 0 to {most} is needed")
    return int(text)


def _read_json(form: Mapping[str, str], name: str, kind: type, example: str) -> Any:
    text = form.get(name, "").strip()
    if not text:
        return kind()
    try:
        return read_json(text, kind)
    except TooDeep as error:
        raise WrongField(name, str(error)) from None
    except msgspec.DecodeError:
        raise WrongField(name, f"{example} is needed, in JSON") from None


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode() if value else ""


@contextmanager
def _reading(field: str, needed: str = "") -> Iterator[None]:
    try:
        yield
    except (ValueError, OverflowError) as error:
        raise WrongField(field, needed or str(error)) from None


# --- until when jobs are paused, for one job and for many -----------------------------------------


def pause_ends() -> dict[str, Any]:
    """Return what the template needs to offer its choices, in the viewer's time zone."""
    zone = viewer_zone()
    today = datetime.now(zone)
    morning = next_morning(today)
    return {"zone": zone_name(zone), "morning": morning, "tomorrow": morning.date() > today.date()}


def next_morning(now: datetime) -> datetime:
    morning = now.replace(hour=8, minute=0, second=0, microsecond=0)
    return morning if morning > now else morning + timedelta(days=1)


def end_of_silence(form: Mapping[str, str]) -> datetime:
    """Return when a silence ends: at the time in `until` if there is one, or else after so many `hours`."""
    if form.get("until", "").strip() and (until := end_of_pause(form)):
        return until
    hours = form.get("hours", "")
    if not (hours.isdecimal() and len(hours) < 5):
        raise ConfigurationError("choose when the silence ends")
    return datetime.now(UTC) + timedelta(hours=int(hours))


def end_of_pause(form: Mapping[str, str]) -> datetime | None:
    """Return when a pause ends, or None if it lasts until the job is resumed.

    Each button of the form sends another `end`: "2h", a time, "resumed", or "until" for the time in the
    field of that name. The Enter key sends "enter", which means that time if there is one, and else "2h".
    Times are in the `zone` that the page had shown.
    """
    end = form.get("end", "")
    typed = form.get("until", "").strip()
    if end == "2h" or (end == "enter" and not typed):
        return datetime.now(UTC) + timedelta(hours=2)
    if end == "until" and not typed:
        raise ConfigurationError("enter the time at which the pause ends")
    text = typed if end in ("", "until", "enter") else end
    if text in ("", "resumed"):
        return None
    try:
        zone = zone_called(form.get("zone", "") or "UTC")
        moment = datetime.fromisoformat(text)
        return (moment if moment.tzinfo else moment.replace(tzinfo=zone)).astimezone(UTC)
    except ValueError, OverflowError:
        raise ConfigurationError(f"{text} is not a time such as 2026-12-01T06:00") from None


def in_words(until: datetime | None) -> str:
    return f"until {wall(here(until))}" if until else "until resumed"
