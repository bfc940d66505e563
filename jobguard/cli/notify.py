"""`jobguard notify` and `jobguard acknowledge`: check that alarms arrive, and acknowledge problems."""

import secrets
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import click
import msgspec

from jobguard.alarms.call_url import NotTaken
from jobguard.alarms.message_text import Writer
from jobguard.alarms.outbox import JobEvent, delivered
from jobguard.alarms.services import services
from jobguard.alarms.webhook import Webhook
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, print_table, utc
from jobguard.cli.schedule_options import read_end
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.observe.facts.alarms import alarms
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.observe.wording import named
from jobguard.operate import acknowledge as operations
from jobguard.runs.keys import Keys
from jobguard.settings import Settings

_NO_SENDER = "No beat and no web UI sends alarms: start them with JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK."
_STARTING_OR_NOT_SET = (
    "If the beats are still starting, check again in a minute with: jobguard notify status. "
    "Otherwise give them this setting, and restart them."
)


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """What became of a test message. `error` is empty if the receiver has accepted it."""

    receiver: str
    error: str = ""


@click.group()
def notify() -> None:
    """Check that alarms reach a person."""


@command(notify, reads=False, epilog="Example: JOBGUARD_NOTIFY=mailtos://… jobguard notify test")
def test(call: Invocation) -> None:
    """Send a test message to each receiver in JOBGUARD_NOTIFY and JOBGUARD_WEBHOOK, from this host.

    The exit code is 1 if a receiver does not accept it.
    """
    trials = send_test(call.settings, call.client, by_cli("").by)
    rows = [(trial.receiver, f"failed: {trial.error}" if trial.error else "accepted") for trial in trials]
    call.answer({"items": trials}, lambda: print_table(("RECEIVER", "TEST MESSAGE"), rows, ""))
    try:
        served = {receiver.name for receiver in alarms(call.client).receivers}
    except JobguardError as error:
        click.echo(f"It is not known whether a process sends real alarms: {error}", err=True)
    else:
        if missing := ", ".join(trial.receiver for trial in trials if trial.receiver not in served):
            click.echo(f"No real alarms go to {missing} yet. {_STARTING_OR_NOT_SET}", err=True)
    sys.exit(any(trial.error for trial in trials))


def send_test(settings: Settings, client: Client, by: str) -> list[Trial]:
    """Send a test message to each receiver in `settings`. Raises ConfigurationError if there is none.

    This needs no outbox and no election, so it also works while the store is down.
    """
    now = datetime.now(UTC)
    message = Writer(settings.namespace, settings.ui_url).test(by, now)
    sends: dict[str, Callable[[], None]] = {
        service.name: partial(service.deliver, message) for service in services(settings.notify)
    }
    if settings.webhook:
        event = JobEvent(id=secrets.token_hex(16), at=now, event="test", job="", why=f"A test by {by}.")
        sends["webhook"] = partial(Webhook(settings, client).post, event)
    if not sends:
        raise ConfigurationError("set JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK here, as for the beats")
    with ThreadPoolExecutor(len(sends)) as threads:
        trials = list(threads.map(_try, sends, sends.values()))
    keys = Keys(client.namespace)
    # The time of the delivery is only shown in the web UI, so the store may be down.
    with suppress(JobguardError):
        client.txn(
            success=[op for trial in trials if not trial.error for op in delivered(keys, trial.receiver)]
        )
    return trials


def _try(receiver: str, send: Callable[[], None]) -> Trial:
    try:
        send()
    except NotTaken as error:
        return Trial(receiver=receiver, error=str(error))
    return Trial(receiver=receiver)


@command(notify, epilog="Example: jobguard notify status")
def status(call: Invocation) -> None:
    """Show which process sends alarms to which receiver, and when one last got through."""
    delivery = alarms(call.client, stale=call.stale)
    rows = [
        (
            receiver.name,
            receiver.sender,
            utc(receiver.delivered_at),
            utc(receiver.failing_since),
            receiver.error,
        )
        for receiver in delivery.receivers
    ]
    heads = ("RECEIVER", "SENDER", "LAST ACCEPTED", "FAILING SINCE", "ERROR")
    call.answer(delivery, lambda: print_table(heads, rows, _NO_SENDER))


@command(reads=False, epilog="Example: jobguard acknowledge digest --reason 'restoring the database'")
@click.argument("problem")
@click.option(
    "--until",
    callback=read_end,
    help="Silence the job until then, even if it is healthy: 2h, 3d, or a time such as 2026-12-01T06:00Z.",
)
@click.option("--undo", is_flag=True, help="End the silence, or else withdraw the acknowledgement.")
@click.option("--close", is_flag=True, help="End a problem of failed, lost or unreported subtasks.")
@REASON
def acknowledge(
    call: Invocation, problem: str, until: datetime | None, undo: bool, close: bool, reason: str
) -> None:
    """Acknowledge a problem that you are working on. Its alarm is then not repeated.

    PROBLEM is the name of one of its jobs, or its `cause` in `jobguard status -o json`. `emptied` and
    "lost writes" dismiss the warning that the store has lost data. `gone` and "all gone" confirm that jobs
    were removed on purpose. "backup role" and `publication` dismiss the warnings about a database's tools.
    """
    if undo and close:
        raise click.UsageError("--undo and --close cannot be combined")
    if until:
        if undo or close:
            raise click.UsageError("--until cannot be combined with --undo or --close")
        concern = operations.acknowledge(call.client, problem, actor=by_cli(reason), until=until)
        call.answer(concern, f"{one_line(concern.headline)} until {utc(until)}.")
        return
    change = operations.undo if undo else operations.close if close else operations.acknowledge
    concern = change(call.client, problem, actor=by_cli(reason))
    if undo and concern.kind is Kind.SILENCED:
        call.answer(concern, f"Not silenced any more: {one_line(named(concern.jobs))}.")
        return
    is_closed = (
        close or concern.kind is Kind.SUBTASKS_NOT_REPORTED or has_trait(concern.kind, Trait.WITHDRAWN)
    )
    text = "Not acknowledged any more" if undo else "Closed" if is_closed else "Acknowledged"
    call.answer(concern, f"{text}: {one_line(concern.headline)}.")
