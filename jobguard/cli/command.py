"""What all commands share: the connection to the store, tables and JSON, and errors with their exit codes.

Settings come from the command line, else from the app in `celery -A app jobguard`, else from the environment.
Data goes to stdout, and everything else to stderr.
"""

from __future__ import annotations

import functools
import getpass
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import datetime, tzinfo
from typing import TYPE_CHECKING, Any, NoReturn

import click
import msgspec

from jobguard.cli.options import NAME_THE_STORE, SETTING, SETTINGS, no_store_is_set, read_settings
from jobguard.client import Client
from jobguard.errors import NO_NODES, ConfigurationError, JobguardError, Unavailable
from jobguard.etcd.store_kinds import kind_of
from jobguard.inputs.harmful_text import escaped
from jobguard.operate.audited import Actor, begin_request
from jobguard.postgres.installing import only_reading
from jobguard.settings import Settings
from jobguard.system.clock import utc_seconds

if TYPE_CHECKING:
    from jobguard.operate.import_schedules import OldSchedule
    from jobguard.operate.warnings import ActionWarning

# A longer cell does not widen its column, and shifts only its own line.
_COLUMN_MAX = 80


OUTPUT = click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True
)
_STALE_NEEDS_LOGIN = (
    "--stale cannot help, because a login needs most of the nodes. `jobguard cluster status` needs no login"
)
STALE = click.option(
    "--stale",
    is_flag=True,
    help="Allow stale data from one node. This works without a leader, but a new login does not.",
)
REASON = click.option("--reason", default="", help="The reason, for the audit log.")
ASKED_REASON = click.option(
    "--reason", help="The reason, for the audit log. On a terminal, you are prompted for it."
)
YES = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")

PROJECT = "jobguard.project"
"""The key of the CeleryProject in a click context."""


@dataclass(frozen=True, slots=True)
class Invocation:
    """One invocation of a command: its connection to the store, its settings and its output format."""

    client: Client
    settings: Settings
    output: str
    stale: bool = False

    def answer(self, value: object, text: str | Callable[[], None]) -> None:
        """Print `value` with `-o json`, and otherwise `text`. Either may be a function, which is called."""
        if self.output == "json":
            print_json(value() if callable(value) else value)
        elif callable(text):
            text()
        else:
            click.echo(text)


@dataclass(frozen=True, slots=True)
class CeleryProject:
    """The app that `celery -A proj jobguard` names: its time zone, its tasks, and its old schedules.

    `another_environment` returns a sentence if the store's jobs are known to be another environment's.

    `old_schedules` reads the jobs of a scheduler that was used before jobguard, and `old_beat` says which
    beat of that scheduler may still run.
    """

    zone: Callable[[], tzinfo]
    knows: Callable[[str], bool]
    old_schedules: Callable[[str], list[OldSchedule]]
    old_beat: Callable[[Client, str, list[OldSchedule]], str]
    another_environment: Callable[[Client], str]


def current_project() -> CeleryProject | None:
    """Return the app that `celery -A proj jobguard` names, or None if the user typed only `jobguard`."""
    return click.get_current_context().meta.get(PROJECT)


def command(
    group: click.Group | None = None, *, reads: bool = True, needs_nodes: bool = False, **how: Any
) -> Callable[..., click.Command]:
    """Make a command of a function that takes an Invocation.

    An error of jobguard is printed as a sentence, and sets the exit code. With `reads`, the command has the
    option `--stale`, which lets it read while the store has no leader. With `needs_nodes`, it refuses a
    store that is a database.
    """

    def make(function: Callable[..., None]) -> click.Command:
        @functools.wraps(function)
        def run(output: str, stale: bool = False, **given: Any) -> None:
            begin_request()
            options = {name: given.pop(name) for name in list(given) if name.startswith(SETTING)}
            not_set = ""
            login = None
            changes = "reason" in given and not given.get("dry_run")
            try:
                settings = read_settings(options)
                not_set = no_store_is_set(options, settings)
                if needs_nodes and not kind_of(settings.endpoints[0]).has_nodes:
                    raise ConfigurationError(NO_NODES)
                writes = changes or "yes" in given
                with Client.from_settings(settings) as client, nullcontext() if writes else only_reading():
                    login = client.endpoints.login if stale and client.endpoints.kind.has_nodes else None
                    function(Invocation(client, settings, output, stale), **given)
            except JobguardError as error:
                # A node that is cut off cannot know whether the password has been changed.
                if login and not login.token and type(error) is Unavailable:
                    error = Unavailable(f"{error}. {_STALE_NEEDS_LOGIN}")
                print_error_and_exit(error, output, changes=changes, not_set=not_set)

        # click keeps parameters in reverse. The command's own come last here, so help shows them first.
        own = vars(run).pop("__click_params__", [])
        for option in reversed([*([STALE] if reads else []), OUTPUT, *SETTINGS]):
            run = option(run)
        vars(run)["__click_params__"] += own
        return (group.command if group else click.command)(**how)(run)

    return make


def warn(warnings: Iterable[ActionWarning]) -> None:
    for warning in warnings:
        click.echo(one_line(f"Warning: {warning.text} {warning.remedy}".rstrip()), err=True)


def page_options(limit: int) -> Callable[[Any], Any]:
    def add(function: Any) -> Any:
        cursor = click.option("--cursor", help="Continue where the last list ended.")
        most = click.option("--limit", type=click.IntRange(1, 500), default=limit, show_default=True)
        return most(cursor(function))

    return add


def print_error_and_exit(error: JobguardError, output: str, *, changes: bool, not_set: str = "") -> NoReturn:
    """Print the error and its next step. `not_set` replaces the details of a store that does not answer."""
    # These modules are slow to import, and most commands end without an error.
    from jobguard.observe.wording import sentence
    from jobguard.operate.config_changes import ValueChanged
    from jobguard.operate.error_codes import body, current, error_to_report, kind_of

    error = error_to_report(error)
    kind = kind_of(error)
    if not_set and type(error) is Unavailable:
        error = Unavailable(not_set)
        kind = replace(kind, next_step=sentence(NAME_THE_STORE))
    if output == "json":
        now = error.now.without_secrets() if isinstance(error, ValueChanged) else current(error)
        click.echo(msgspec.json.encode(body(kind, str(error), current=now)), err=True)
    else:
        text = str(error).rstrip(".")
        # The text of a network error needs a heading.
        if kind.status >= 500 and kind.next_step:
            text = f"{kind.title}: {text}"
        ended = text if text.endswith("?") else f"{text}."
        if changes and isinstance(error, Unavailable):
            ended += " Nothing was changed."
        click.echo(f"Error: {ended} {kind.next_step}".rstrip(), err=True)
    sys.exit(kind.exit_code)


# --- the operator ---------------------------------------------------------------------------------


def by_cli(reason: str) -> Actor:
    try:
        name = getpass.getuser()
    # A container's uid need not be in its /etc/passwd.
    except KeyError, OSError:
        name = f"uid {os.getuid()}"
    return Actor(by=name, via="cli", reason=reason)


def is_interactive() -> bool:
    return sys.stdin.isatty()


def ask_reason() -> str:
    if not is_interactive():
        raise click.UsageError("--reason is needed")
    return str(click.prompt("Reason", err=True))


def require_terminal() -> None:
    if not is_interactive():
        raise click.UsageError("there is no terminal to prompt on: confirm with --yes")


def confirm(question: str) -> None:
    """Ask the operator, and abort the command unless the answer is yes."""
    require_terminal()
    click.confirm(question, abort=True, err=True)


# --- output ---------------------------------------------------------------------------------------


def print_json(value: object) -> None:
    click.echo(escaped(msgspec.json.format(msgspec.json.encode(value)).decode()).encode())


def print_table(
    heads: Sequence[str], rows: Sequence[Sequence[object]], if_empty: str, cursor: str | None = None
) -> None:
    """Print rows in aligned columns. Without rows, print `if_empty` to stderr."""
    if not rows:
        click.echo(if_empty, err=True)
    cells = [["" if cell is None else one_line(str(cell)) for cell in row] for row in (heads, *rows)]
    lengths = [[len(row[column]) for row in cells] for column in range(len(heads) - 1)]
    widths = [max(length for length in column if length <= _COLUMN_MAX) for column in lengths]
    for row in cells if rows else ():
        padded = [cell.ljust(width) for cell, width in zip(row[:-1], widths, strict=True)]
        click.echo("  ".join((*padded, row[-1])).rstrip())
    if cursor:
        click.echo(f"There are more: --cursor {cursor}", err=True)


def one_line(text: str) -> str:
    """Replace line ends and control characters, which may come with a job's name or an error."""
    return "".join(character if character.isprintable() else " " for character in text)


def print_fix(fix: str, *, indent: int) -> None:
    """Print what to do. Each command keeps its own line, so that it can be pasted."""
    for number, line in enumerate(fix.split("\n")):
        click.echo(f"{'':{indent}}{'' if number else 'fix:':5}{one_line(line)}")


def utc(moment: datetime | None) -> str:
    return utc_seconds(moment) if moment else ""


def lease_left(seconds: int | None) -> str:
    if seconds is None:
        return "unknown"
    return f"{seconds}s" if seconds >= 0 else "expired"
