"""The options that describe a schedule, such as `--cron` and `--every`, and how their values are read."""

import functools
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import click
import msgspec

from jobguard.cli.command import REASON, Invocation, command
from jobguard.cli.options import ABOUT_OPTIONS
from jobguard.inputs.harmful_text import TooDeep, read_json
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.time_zones import zone_called
from jobguard.operate.definition import Definition

Changing = Callable[[Definition], Definition]

JSON = "JSON"
_NEVER = "never"
TIMES = ("cron", "every_seconds", "at")
"""The parts of a Definition that say when a job is due. It has exactly one of them."""


def definition_command(group: click.Group, epilog: str) -> Callable[[Callable[..., None]], click.Command]:
    """Make a command with an option for each field of a Definition, such as `--cron`.

    The decorated function does not get the options themselves. It gets a function that takes a Definition,
    and returns a copy in which the user's options replace the old values.
    """

    def make(function: Callable[..., None]) -> click.Command:
        @functools.wraps(function)
        def run(call: Invocation, job: str, reason: str, dry_run: bool, **given: Any) -> None:
            chosen = {name: value for name, value in given.items() if value is not None}
            if chosen.get("until") == _NEVER:
                chosen["until"] = None
            if sum(name in chosen for name in TIMES) > 1:
                raise click.UsageError("choose one of --cron, --every and --at")
            if "at" in chosen and chosen["at"].tzinfo is None:
                chosen["at"] = _in_zone(chosen["at"], chosen.pop("zone", None))

            def define(before: Definition) -> Definition:
                cleared: dict[str, Any] = {}
                if chosen.keys() & {*TIMES}:
                    cleared = {"cron": "", "every_seconds": None, "offset_seconds": 0.0, "at": None}
                if chosen.keys() & {"every_seconds", "at"}:
                    # Only a cron has these.
                    cleared |= {"zone": "UTC", "dst": "", "business_days": {}}
                return msgspec.structs.replace(before, **{**cleared, **chosen})

            function(call, job, define, reason, dry_run)

        for option in reversed(DEFINITION):
            run = option(run)
        return command(group, reads=False, epilog=epilog)(run)

    return make


def _read_json(kind: type) -> Callable[[click.Context, click.Parameter, str | None], Any]:
    def read(ctx: click.Context, parameter: click.Parameter, text: str | None) -> Any:
        try:
            return None if text is None else read_json(text, kind)
        except TooDeep as error:
            raise click.BadParameter(str(error)) from None
        except msgspec.DecodeError as error:
            hint = "; put texts in double quotes, and the whole in single ones" if "'" in (text or "") else ""
            raise click.BadParameter(f"JSON is needed: {error}{hint}") from None

    return read


def _in_zone(moment: datetime, zone: str | None) -> datetime:
    if zone is None:
        raise click.UsageError(f"--at needs an offset, such as {moment:%Y-%m-%dT%H:%M}Z for UTC, or --zone")
    try:
        return moment.replace(tzinfo=zone_called(zone))
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _read_time(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    """Parse a time, with or without its UTC offset."""
    if not text:
        return None
    option = parameter.opts[0]
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise click.UsageError(f"{option} {text} is not a time such as 2026-12-01T06:00Z") from None
    if len(text) == len("2026-12-01"):
        raise click.UsageError(f"{option} {text} needs a time and an offset: {text}T00:00Z in UTC")
    return moment


def read_moment(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    """Parse a time with its UTC offset. Raises UsageError without one, because hosts differ in time zone."""
    moment = _read_time(ctx, parameter, text)
    if moment and moment.tzinfo is None:
        raise click.UsageError(f"{parameter.opts[0]} {text} needs an offset: {text}Z for UTC")
    return moment and moment.astimezone(UTC)


def read_end(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    """Parse when something ends: a time with its UTC offset, or a duration from now, such as 2h."""
    return _read_from_now(ctx, parameter, text, 1)


def read_duration(ctx: click.Context, parameter: click.Parameter, text: str | None) -> timedelta | None:
    if text is None:
        return None
    if not 0 < (seconds := seconds_in(text) or 0) < timedelta.max.total_seconds():
        raise click.UsageError(f"{parameter.opts[0]} {text} is not a duration such as 90s, 10m or 2h")
    return timedelta(seconds=seconds)


def read_start(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    """Parse when something began: a time with its UTC offset, or a duration before now, such as 2h.

    A bare date means its start in UTC.
    """
    if text and re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        text += "T00:00Z"
    return _read_from_now(ctx, parameter, text, -1)


def _read_from_now(
    ctx: click.Context, parameter: click.Parameter, text: str | None, direction: int
) -> datetime | None:
    seconds = seconds_in(text or "")
    if text and seconds is None and not text[:4].isdigit():
        what = f"{parameter.opts[0]} {text}"
        raise click.UsageError(
            f"{what} is neither a duration such as 2h nor a time such as 2026-12-01T06:00Z"
        )
    if seconds is None:
        return read_moment(ctx, parameter, text)
    if re.fullmatch(r"\d+ ?M", text or ""):
        click.echo(f"Warning: {text} counts minutes. For a month, write 30d.", err=True)
    try:
        return datetime.now(UTC) + direction * timedelta(seconds=seconds)
    except OverflowError:
        raise click.UsageError(f"{parameter.opts[0]} {text} is too long") from None


def _read_end_date(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | str | None:
    if text == _NEVER:
        return text
    end = read_end(ctx, parameter, text)
    return end.replace(microsecond=0) if end and seconds_in(text or "") else end


def _read_period(ctx: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    try:
        return seconds_in(text) or float(text)
    except ValueError:
        raise click.UsageError(f"{parameter.opts[0]} {text} is not a period such as 30 or 5m") from None


DEFINITION = (
    click.argument("job"),
    click.option("--task", help="The name of the task."),
    click.option(
        "--cron", help="Minute, hour, day of month, month and day of week, which must all match. Or @daily."
    ),
    click.option(
        "--every",
        "every_seconds",
        callback=_read_period,
        metavar="SECONDS",
        help="A period, such as 300 or 5m. Periods count from the Unix epoch.",
    ),
    click.option(
        "--offset",
        "offset_seconds",
        callback=_read_period,
        metavar="SECONDS",
        help="How much later each period of --every begins: --every 1h --offset 5m is due at 5 past.",
    ),
    click.option(
        "--at", callback=_read_time, help="A single time: 2026-12-01T06:00Z, or a local one with --zone."
    ),
    click.option(
        "--until",
        callback=_read_end_date,
        help="When the job ends: 30d, a time with its offset, or never. No run is due from then on.",
    ),
    click.option("--zone", help="The time zone of --cron or --at, such as Europe/Berlin. [default: UTC]"),
    click.option(
        "--dst",
        type=click.Choice(["skip", "once", "both"]),
        help="What --cron does at a daylight saving change. [default: once]",
    ),
    click.option(
        "--business-days",
        callback=_read_json(dict),
        metavar=JSON,
        help='For --cron: {"holidays": ["2027-12-24"], "otherwise": "previous"}. {} removes them.',
    ),
    click.option("--args", callback=_read_json(list), metavar=JSON, help='The task\'s arguments: ["a", 1]'),
    click.option(
        "--kwargs", callback=_read_json(dict), metavar=JSON, help='Its keyword arguments: {"name": "value"}'
    ),
    click.option(
        "--options", callback=_read_json(dict), metavar=JSON, help='Celery\'s options: {"queue": "mail"}'
    ),
    click.option(
        "--policy",
        callback=_read_json(dict),
        metavar=JSON,
        help='Such as {"overlap": "allow"}. Policies that you leave out are reset to their defaults.',
    ),
    *ABOUT_OPTIONS,
    click.option("--dry-run", is_flag=True, help="Only show what would change, and when the job would run."),
    REASON,
)
