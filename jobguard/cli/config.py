"""`jobguard config`: read, set and watch the live configuration, and undo changes."""

import sys
from itertools import groupby
from time import sleep

import click

from jobguard import observe
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, page_options, print_table, utc
from jobguard.cli.config_arguments import TakesValues, are_pairs, values_of
from jobguard.cli.config_files import apply, as_json, export, print_changes, print_warnings
from jobguard.cli.config_status import ReaderWait, dismiss, status, wait_options
from jobguard.errors import JobguardError
from jobguard.etcd.wire import Event
from jobguard.inputs.masking import masked_setting
from jobguard.live_config.storage import config_key
from jobguard.live_config.values import operators_value, write_value
from jobguard.observe import ConfigEntry, to_json
from jobguard.observe.facts.config import ConfigChange, ShownDifference, config_entry, records_of_change
from jobguard.observe.facts.config_readers import ReaderState, keys_status
from jobguard.operate.config import delete_config, roll_back_change, roll_back_config
from jobguard.operate.config_changes import Edit, WantedChange, change_config
from jobguard.postgres.channel import POLL_MAX_S
from jobguard.runs.keys import Keys

_REFUSAL_S = 1.0
"""How long a program may take to report that it refuses a value, once it has seen the value."""


@click.group()
def config() -> None:
    """Read, set and watch the live configuration. Every host sees a change within seconds."""


config.add_command(status)
config.add_command(dismiss)
config.add_command(export)
config.add_command(apply)


@command(config, epilog="Example: jobguard config get digest/sender")
@click.argument("key", required=False)
def get(call: Invocation, key: str | None) -> None:
    """Print the value of KEY. For a group of keys such as db, or without KEY, list keys with their values.

    A warning names each program that keeps older values, because the new ones do not fit its type.
    """
    stored = _value_or_group(call, key)
    if isinstance(stored, ConfigEntry):
        entries = [stored]
        # A script gets the value as bytes, because those are not escaped.
        text = stored.text
        call.answer(stored, lambda: click.echo(text if sys.stdout.isatty() else text.encode()))
    else:
        entries = stored.items
        call.answer(stored, lambda: _print_entries(entries))
    _warn_of_refusals(entries)


def _value_or_group(call: Invocation, key: str | None) -> ConfigEntry | observe.Page[ConfigEntry]:
    if key is None:
        return observe.config(call.client, stale=call.stale)
    try:
        return observe.config_value(call.client, key, stale=call.stale)
    except observe.NotFound:
        # An empty variable in a script must not print all values.
        prefix = key.removesuffix("/")
        if prefix and (group := observe.config(call.client, below=prefix, stale=call.stale)).items:
            return group
        raise


def _warn_of_refusals(entries: list[ConfigEntry]) -> None:
    for refusal in {
        (refused.host, refused.pid, refused.prefix): refused
        for entry in entries
        for refused in entry.refused_by
    }.values():
        click.echo(
            f"Warning: {refusal.host} pid {refusal.pid} does not use the current values of {refusal.prefix} "
            f"since {utc(refusal.since)}. They do not fit its type {refusal.type}: {refusal.why}",
            err=True,
        )


def _print_entries(entries: list[ConfigEntry]) -> None:
    rows = [(entry.key, entry.revision, entry.text) for entry in entries]
    print_table(("KEY", "REVISION", "VALUE"), rows, "No values are set.")


@command(
    config,
    reads=False,
    cls=TakesValues,
    epilog="Example: jobguard config set db/host=db2 db/port=6432 --wait",
)
@click.argument("key")
@click.argument("value", required=False)
@click.argument("more", nargs=-1)
@REASON
@wait_options
def put(
    call: Invocation, key: str, value: str | None, more: tuple[str, ...], reason: str, wait: ReaderWait | None
) -> None:
    """Set KEY to VALUE, or several KEY=VALUE in one transaction. If VALUE is not JSON, it is plain text.

    Broken JSON and Python's True, False and None are refused. To store such text, write it as a JSON string,
    as in '"False"'.

    At a terminal, the command waits a moment, and warns if a running program refuses the value.
    """
    words = [key] if value is None else [key, value, *more]
    done = change_config(call.client, WantedChange(values_of(words)), actor=by_cli(reason))
    lines = "\n".join(map(_line, done.edits))
    if are_pairs(words):
        call.answer(as_json(done), lines)
    else:
        call.answer(lambda: observe.config_value(call.client, key).without_secrets(), lines)
    print_warnings(done)
    if wait:
        wait.for_change(call, done.texts)
    # A script that sets many values would wait for each of them.
    elif _stderr_is_terminal():
        try:
            _wait_for_refusals(call, *done.texts)
        except JobguardError as error:
            keys = ", ".join(done.texts)
            click.echo(
                f"Warning: {keys} was set, but it is unknown whether programs accept it: {error}", err=True
            )


def _line(edit: Edit) -> str:
    return (
        f"{edit.key} = {write_value(masked_setting(edit.key, operators_value(edit.after.encode()))).decode()}"
    )


def _stderr_is_terminal() -> bool:
    return sys.stderr.isatty()


def _wait_for_refusals(call: Invocation, *keys: str) -> None:
    """Give programs a moment to refuse the value. Unlike `--wait`, this does not wait for a frozen one."""
    seen_after_s = 0.0 if call.client.endpoints.kind.has_nodes else POLL_MAX_S
    sleep(seen_after_s + _REFUSAL_S)
    for host, reader in keys_status(call.client, *keys).readers:
        if reader.state is ReaderState.REJECTED:
            click.echo(
                one_line(f"Warning: {host} pid {reader.pid} rejects the change: {reader.why}"), err=True
            )


config.add_command(put, "set")


@command(config, reads=False, epilog="Example: jobguard config delete digest/sender --reason 'not used'")
@click.argument("key")
@REASON
@wait_options
def delete(call: Invocation, key: str, reason: str, wait: ReaderWait | None) -> None:
    """Delete the value of KEY. Programs that read it get their default."""
    delete_config(call.client, key, actor=by_cli(reason))
    call.answer({"key": key, "deleted": True}, f"{key} is no longer set.")
    if wait:
        wait.for_change(call, {key: ""})


@command(config, epilog="Example: jobguard config history db")
@click.argument("key", required=False, default="")
@page_options(50)
def history(call: Invocation, key: str, limit: int, cursor: str | None) -> None:
    """List who changed KEY, and all keys below it, and when. The latest changes come first.

    Changes by etcdctl and by jobguard.Config in Python are not recorded.
    """
    page = observe.config_history(call.client, key, limit=limit, cursor=cursor, stale=call.stale)
    rows: list[tuple[object, ...]] = []
    for revision, together in groupby(page.items, key=lambda change: change.revision):
        first, *others = sorted(together, key=lambda change: change.key)
        rows.append((revision, utc(first.at), *_from_and_to(first), first.by, first.reason))
        rows += [("", "", *_from_and_to(change), "", "") for change in others]
    heads = ("REVISION", "AT", "KEY", "BEFORE", "AFTER", "BY", "WHY")
    call.answer(page, lambda: print_table(heads, rows, "No changes are recorded.", page.next_cursor))


def _from_and_to(change: ConfigChange) -> tuple[str, str, str]:
    return change.key, change.before or "not set", change.after or "deleted"


_REVISION = click.argument("revision", required=False, type=click.IntRange(1))


@command(config, epilog="Example: jobguard config diff db 4711")
@click.argument("key")
@_REVISION
def diff(call: Invocation, key: str, revision: int | None) -> None:
    """Show how KEY, and all keys below it, have changed after REVISION.

    Without REVISION, show what the latest change did.
    """
    differences = observe.config_since(call.client, key, revision)
    _answer_with(call, [ShownDifference.of(change.key, change.then, change.now) for change in differences])


@command(config, reads=False, epilog="Example: jobguard config rollback db 4711 --reason 'wrong host'")
@click.argument("key", required=False)
@_REVISION
@click.option(
    "--change",
    type=click.IntRange(1, 10**18),
    metavar="REVISION",
    help="Instead of KEY, undo the change of this revision in all its keys.",
)
@REASON
@wait_options
def rollback(
    call: Invocation,
    key: str | None,
    revision: int | None,
    change: int | None,
    reason: str,
    wait: ReaderWait | None,
) -> None:
    """Give KEY, and all keys below it, the values that they had at REVISION.

    Without REVISION, undo the latest change, unless that was a rollback. `jobguard config diff` previews what
    this undoes.
    """
    if change is not None and key is None:
        done = roll_back_change(call.client, change, actor=by_cli(reason))
    elif key is not None and change is None:
        done = roll_back_config(call.client, key, actor=by_cli(reason), revision=revision)
    else:
        raise click.UsageError("name either a KEY, or a revision with --change")
    _answer_with(call, done.changes, done.note)
    if wait and change is not None:
        wait.for_change(
            call, {record.target: record.before for record in records_of_change(call.client, change)}
        )
    elif wait and done.undone:
        wait.for_change(call, {undone.key: undone.then for undone in done.undone})
    elif wait:
        wait.for_group(call, key or "")


def _answer_with(call: Invocation, changes: list[ShownDifference], note: str = "") -> None:
    answer = {"changes": changes, "note": note} if note else {"changes": changes}
    call.answer(answer, lambda: print_changes(changes, note))


@command(config, reads=False, epilog="Example: jobguard config watch digest")
@click.argument("prefix", required=False, default="")
def watch(call: Invocation, prefix: str) -> None:
    """Print each change of a key that begins with PREFIX, until you press Ctrl-C."""
    keys = Keys(call.client.namespace)
    root = config_key(keys, prefix) if prefix else keys.prefix("config")
    with call.client.watch(root) as changes:
        click.echo("Watching. Press Ctrl-C to stop.", err=True)
        try:
            for event in changes:
                _print_change(call, keys, event)
        except KeyboardInterrupt:
            return


def _print_change(call: Invocation, keys: Keys, event: Event) -> None:
    assert event.kv is not None, "an event is about a key"
    entry = config_entry(keys, event.kv)
    deleted = event.type == "DELETE"
    if call.output == "json":
        value = None if deleted else entry.value
        change = {"key": entry.key, "value": value, "deleted": deleted, "revision": entry.revision}
        # Each change is on one line, so that a program can read them one by one.
        click.echo(to_json(change))
    else:
        click.echo(f"{entry.key} is no longer set" if deleted else f"{entry.key} = {entry.text}")
