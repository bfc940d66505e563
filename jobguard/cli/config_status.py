"""Show which processes have the live configuration, and let a command wait for them."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import click
from msgspec.structs import replace

from jobguard import observe
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, print_table, utc
from jobguard.cli.schedule_options import read_duration
from jobguard.observe.facts.config_readers import ConfigStatus, ReaderState, ReaderStatus, Scope
from jobguard.observe.wording import named, plural
from jobguard.operate.config_readers import (
    NotApplied,
    await_change,
    await_readers,
    dismiss_host,
    dismiss_silent,
    is_enough,
    processes,
)

_TIMEOUT_S = 60.0
_UNREAD_NAMED = 64


@dataclass(frozen=True, slots=True)
class ReaderWait:
    """What the options of a command ask it to wait for."""

    timeout_s: float
    min_hosts: int

    def for_change(self, call: Invocation, written: Mapping[str, str]) -> None:
        """Wait for the readers of these values, and print them to stderr. Raises NotApplied."""
        status = await_change(call.client, written, timeout_s=self.timeout_s, min_hosts=self.min_hosts)
        self._conclude_change(status)

    def for_group(self, call: Invocation, prefix: str) -> None:
        """Do the same for all values below `prefix`."""
        self._conclude_change(self.status(call, prefix))

    def status(self, call: Invocation, prefix: str) -> ConfigStatus:
        scope = Scope.group(prefix)
        return await_readers(call.client, scope, timeout_s=self.timeout_s, min_hosts=self.min_hosts)

    def _conclude_change(self, status: ConfigStatus) -> None:
        for host, reader in status.lacking:
            line = f"{host} pid {reader.pid}: {_state(reader)}, last report {utc(reader.reported_at)}"
            click.echo(one_line(f"{line}: {reader.why}" if reader.why else line), err=True)
        self.conclude(status, ". The change stays written")

    def conclude(self, status: ConfigStatus, after_failure: str = "") -> None:
        _print_summary(status)
        if is_enough(status, self.min_hosts):
            return
        if any(reader.state is ReaderState.USES_DEFAULTS for _, reader in status.lacking):
            why = "no stored key has a reader"
        elif status.lacking:
            lacking = named({f"{host} pid {reader.pid}" for host, reader in status.lacking})
            why = f"the values are not applied by {lacking}"
        elif status.hosts:
            why = f"only {len(status.hosts)} of the {self.min_hosts} expected hosts have a reader"
        else:
            why = "no reader is known"
        raise NotApplied(f"after {self.timeout_s:g} s, {why}{after_failure}")


def wait_options(function: Callable[..., None]) -> Callable[..., None]:
    """Give a command `--wait` and its options. The function gets `wait`, which is None without them."""

    @functools.wraps(function)
    def run(*args: Any, wait: bool, timeout: timedelta | None, min_hosts: int | None, **given: Any) -> None:
        if not wait and (timeout, min_hosts) != (None, None):
            raise click.UsageError("--timeout and --min-hosts need --wait")
        asked = ReaderWait(timeout.total_seconds() if timeout else _TIMEOUT_S, min_hosts or 1)
        function(*args, wait=asked if wait else None, **given)

    options = (
        click.option(
            "--min-hosts",
            type=click.IntRange(1),
            metavar="COUNT",
            help="With --wait, also wait until this many hosts have a reader.",
        ),
        click.option(
            "--timeout",
            callback=read_duration,
            metavar="DURATION",
            help=f"With --wait, give up after this time.  [default: {_TIMEOUT_S:g}s]",
        ),
        click.option(
            "--wait",
            is_flag=True,
            help="Wait until all known readers have applied the values. Exit with 9 if they have not, or if "
            "there is none.",
        ),
    )
    return functools.reduce(lambda decorated, option: option(decorated), options, run)


@command(epilog="Example: jobguard config status db --wait --min-hosts 10")
@click.argument("prefix", required=False, default="")
@wait_options
def status(call: Invocation, prefix: str, wait: ReaderWait | None) -> None:
    """List the processes that follow PREFIX, and whether they have applied its current values.

    Programs with read-only credentials are not listed.
    """
    if wait and call.stale:
        raise click.UsageError("--wait cannot rely on --stale data")
    readers = observe.config_status(call.client, prefix, stale=call.stale)
    for unknown in readers.unknown_keys:
        click.echo(one_line(f"Warning: {unknown.text}"), err=True)
    if wait:
        readers = replace(wait.status(call, prefix), unknown_keys=readers.unknown_keys)
    call.answer(readers, lambda: _print_readers(readers))
    if wait:
        wait.conclude(readers)
    elif readers.hosts:
        _print_summary(readers)


def _print_readers(status: ConfigStatus) -> None:
    rows = [
        (
            *(host, reader.pid, _followed(reader), _state(reader), utc(reader.reported_at)),
            reader.why or ("" if reader.has_callbacks else "no on_change callback"),
        )
        for host, reader in status.readers
    ]
    heads = ("HOST", "PID", "FOLLOWS", "STATE", "LAST REPORT", "NOTE")
    print_table(heads, rows, "No process is known to follow these values.")


def _followed(reader: ReaderStatus) -> str:
    prefix = reader.prefix or "all"
    return f"{prefix} as {reader.type}" if reader.type else prefix


def _state(reader: ReaderStatus) -> str:
    return reader.state.replace("-", " ")


def _counted(count: int, noun: str) -> str:
    return f"{count} {plural(noun, count)}"


def _print_summary(status: ConfigStatus) -> None:
    if status.unread_keys:
        click.echo(one_line(f"No known reader reads {named(status.unread_keys, _UNREAD_NAMED)}."), err=True)
    if any(reader.state is not ReaderState.USES_DEFAULTS for _, reader in status.readers):
        click.echo(_summary(status), err=True)


def _summary(status: ConfigStatus) -> str:
    total = len(status.readers)
    applied = "The other keys are applied" if status.unread_keys else "Applied"
    hosts = one_line(", ".join(host.host for host in status.hosts))
    text = (
        f"{applied} by {total - len(status.lacking)} of {_counted(total, 'reader')} on "
        f"{_counted(len(status.hosts), 'host')}{hosts and ': '}{hosts}."
    )
    if without := sum(not reader.has_callbacks for _, reader in status.readers):
        text += (
            f"\n{_counted(without, 'reader')} without an on_change callback may still use old connections."
        )
    return text


@command(reads=False, epilog="Example: jobguard config dismiss web3 2210 --reason killed")
@click.argument("host", required=False)
@click.argument("pid", required=False, type=int)
@click.option(
    "--silent", is_flag=True, help="Dismiss all readers that have not confirmed the current values."
)
@REASON
def dismiss(call: Invocation, host: str | None, pid: int | None, silent: bool, reason: str) -> None:
    """Stop waiting for the process PID on HOST, for all readers on HOST, or for all silent ones.

    Make sure that they have ended. A process that is still running lists itself again within seconds.
    """
    if silent == (host is not None):
        raise click.UsageError("name a HOST, or add --silent")
    if host is None:
        dismissed = dismiss_silent(call.client, actor=by_cli(reason))
    else:
        dismissed = dismiss_host(call.client, host, pid, actor=by_cli(reason))
    text = f"Dismissed {_counted(len(dismissed), 'reader')}: {processes(dismissed)}."
    readers = [{"host": report.host, "pid": report.pid, "prefix": report.prefix} for report in dismissed]
    call.answer({"dismissed": readers}, one_line(text) if dismissed else "No reader is silent.")
