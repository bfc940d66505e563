"""`jobguard config`: read, set and watch the live configuration, and undo changes."""

import re
import sys
from time import sleep

import click

from jobguard import observe
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, page_options, print_table, utc
from jobguard.cli.config_status import ReaderWait, dismiss, status, wait_options
from jobguard.errors import JobguardError
from jobguard.etcd.wire import Event
from jobguard.live_config.storage import config_key
from jobguard.live_config.values import typed_value
from jobguard.observe import ConfigEntry, to_json
from jobguard.observe.facts.config import ShownDifference, config_entry
from jobguard.observe.facts.config_readers import ReaderState, keys_status
from jobguard.operate.config import delete_config, put_config, roll_back_config
from jobguard.postgres.channel import POLL_MAX_S
from jobguard.runs.keys import Keys

_NEGATIVE_NUMBER = re.compile(r"-\d[\d.eE+-]*")
_REFUSAL_S = 1.0
"""How long a program may take to report that it refuses a value, once it has seen the value."""


@click.group()
def config() -> None:
    """Read, set and watch the live configuration. Every host sees a change within seconds."""


config.add_command(status)
config.add_command(dismiss)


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


class _TakesNegativeNumbers(click.Command):
    """A command for which -1 is an argument. A misspelt option is still an error, and is never stored."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args.copy())
        except click.NoSuchOption as error:
            if not any(_NEGATIVE_NUMBER.fullmatch(arg) and arg.startswith(error.option_name) for arg in args):
                raise
        ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


@command(
    config,
    reads=False,
    cls=_TakesNegativeNumbers,
    epilog="Example: jobguard config put digest/sender news@example.org",
)
@click.argument("key")
@click.argument("value")
@REASON
@wait_options
def put(call: Invocation, key: str, value: str, reason: str, wait: ReaderWait | None) -> None:
    """Set KEY to VALUE. If VALUE is not JSON, it is plain text.

    Broken JSON and Python's True, False and None are refused. To store such text, write it as a JSON string,
    as in '"False"'.

    At a terminal, the command waits a moment, and warns if a running program refuses the value.
    """
    stored = typed_value(value)
    audit = put_config(call.client, key, stored, actor=by_cli(reason))
    call.answer(lambda: observe.config_value(call.client, key), f"{key} = {audit.after}")
    try:
        for unknown in keys_status(call.client, key).unknown_keys:
            click.echo(one_line(f"Warning: {unknown.text}"), err=True)
        # A script that sets many values would wait for each of them.
        if _stderr_is_terminal() and not wait:
            _wait_for_refusals(call, key)
    except JobguardError as error:
        click.echo(f"Warning: {key} was set, but it is unknown whether programs accept it: {error}", err=True)
    if wait:
        wait.for_change(call, {key: audit.after})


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
    rows = [
        (
            *(change.revision, utc(change.at), change.key),
            *(change.before or "not set", change.after or "deleted", change.by, change.reason),
        )
        for change in page.items
    ]
    heads = ("REVISION", "AT", "KEY", "BEFORE", "AFTER", "BY", "WHY")
    call.answer(page, lambda: print_table(heads, rows, "No changes are recorded.", page.next_cursor))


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
@click.argument("key")
@_REVISION
@REASON
@wait_options
def rollback(call: Invocation, key: str, revision: int | None, reason: str, wait: ReaderWait | None) -> None:
    """Give KEY, and all keys below it, the values that they had at REVISION.

    Without REVISION, undo the latest change, unless that was a rollback. `jobguard config diff` previews what
    this undoes.
    """
    done = roll_back_config(call.client, key, actor=by_cli(reason), revision=revision)
    _answer_with(call, done.changes, done.note)
    if wait and done.undone:
        wait.for_change(call, {change.key: change.then for change in done.undone})
    elif wait:
        wait.for_group(call, key)


def _answer_with(call: Invocation, changes: list[ShownDifference], note: str = "") -> None:
    """Print what differs, as a diff of the lines that `config get` could print."""

    def print_text() -> None:
        for change in changes:
            for sign, value in (("-", change.before), ("+", change.after)):
                if value:
                    click.echo(f"{sign} {change.key} = {value}")
        if not changes:
            click.echo(note or "Nothing differs.", err=True)

    call.answer({"changes": changes, "note": note} if note else {"changes": changes}, print_text)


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
