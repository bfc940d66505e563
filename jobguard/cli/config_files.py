"""`jobguard config export` and `apply`: keep the live configuration in a file."""

from typing import BinaryIO

import click

from jobguard import observe
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, print_json
from jobguard.cli.config_status import ReaderWait, wait_options
from jobguard.live_config.files import read_values
from jobguard.live_config.storage import VALUES_MAX
from jobguard.observe.facts.config import ShownDifference
from jobguard.operate.config_changes import ConfigChanged, WantedChange, change_config

_NO_BACKUP = (
    "Secrets are masked by their names, so any under other names are in clear. This export is no backup, "
    "because the masked secrets cannot be restored from it."
)


@command(epilog="Example: jobguard config export > production.json")
@click.argument("prefix", required=False, default="")
def export(call: Invocation, prefix: str) -> None:
    """Print all values, or those of PREFIX, as a JSON file for `jobguard config apply`.

    It masks what the web UI masks. Secrets under other names stay in clear, and an export is no backup.
    """
    group = prefix.rstrip("/")
    entries = observe.config(call.client, containing=group or None, stale=call.stale).items
    chosen = [entry for entry in entries if not group or f"{entry.key}/".startswith(f"{group}/")]
    if group and not chosen:
        raise observe.NotFound(f"no value of {group} is set")
    print_json({entry.key: entry.without_secrets().value for entry in chosen})
    click.echo(_NO_BACKUP, err=True)


@command(reads=False, epilog="Example: jobguard config apply production.json --dry-run")
@click.argument("file", type=click.File("rb"))
@click.option(
    "--prune",
    multiple=True,
    metavar="PREFIX",
    help="Delete the keys of PREFIX that the file does not have. May be repeated.",
)
@click.option("--dry-run", is_flag=True, help="Show the differences, and change nothing.")
@REASON
@wait_options
def apply(
    call: Invocation,
    file: BinaryIO,
    prune: tuple[str, ...],
    dry_run: bool,
    reason: str,
    wait: ReaderWait | None,
) -> None:
    """Set the values of FILE that differ, in one transaction. With -, read standard input.

    FILE is JSON or TOML, and maps whole keys to values, such as {"db/host": "db2"}. The dots of an export
    leave a secret as it is.
    """
    groups = [prefix.rstrip("/") for prefix in prune]
    # An empty variable in a script must not delete all values.
    if not all(groups):
        raise click.UsageError("--prune needs a group of keys, such as db")
    if dry_run and wait:
        raise click.UsageError("--dry-run changes nothing, so leave out --wait")
    name = getattr(file, "name", "<stdin>")
    values = read_values(file.read(), "standard input" if name == "<stdin>" else name)
    wanted = WantedChange(values, pruned=groups, is_declared=True)
    done = change_config(call.client, wanted, actor=by_cli(reason), dry_run=dry_run)
    call.answer(as_json(done), lambda: print_changes(done.changes))
    print_warnings(done)
    if done.revision:
        click.echo(f"To undo this: jobguard config rollback --change {done.revision}", err=True)
    elif done.edits:
        if len(done.edits) > VALUES_MAX:
            click.echo(
                f"Warning: one change can have only {VALUES_MAX} values. Apply a part first.", err=True
            )
        click.echo("This was a dry run, so nothing was changed.", err=True)
    if wait:
        wait.for_change(call, done.texts)


def as_json(done: ConfigChanged) -> dict[str, object]:
    return {"changes": done.changes, "revision": done.revision or None, "warnings": done.warnings}


def print_warnings(done: ConfigChanged) -> None:
    for warning in done.warnings:
        click.echo(one_line(f"Warning: {warning}"), err=True)


def print_changes(changes: list[ShownDifference], note: str = "") -> None:
    """Print what differs, as a diff of the lines that `config get` could print."""
    for change in changes:
        for sign, value in (("-", change.before), ("+", change.after)):
            if value:
                click.echo(f"{sign} {change.key} = {value}")
    if not changes:
        click.echo(note or "Nothing differs.", err=True)
