"""`jobguard notify` and `jobguard acknowledge`: check that alarms arrive, and say who is on a problem."""

import sys

import click

from jobguard.alarms.trial import send_test
from jobguard.cli.command import REASON, Invocation, by_cli, command, one_line, print_table, utc
from jobguard.errors import JobguardError
from jobguard.observe.facts.alarms import alarms
from jobguard.operate import acknowledge as operations

_NO_SENDER = "No beat and no web UI sends alarms: start them with JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK."


@click.group()
def notify() -> None:
    """Check that alarms reach a person."""


@command(notify, reads=False, epilog="Example: JOBGUARD_NOTIFY=mailtos://… jobguard notify test")
def test(call: Invocation) -> None:
    """Send a test message to each receiver in JOBGUARD_NOTIFY and JOBGUARD_WEBHOOK, from this host.

    The exit code is 1 if a receiver does not accept it.
    """
    trials = send_test(call.settings, call.client, by_cli("").by)
    rows = [(each.receiver, f"failed: {each.error}" if each.error else "accepted") for each in trials]
    call.answer({"items": trials}, lambda: print_table(("RECEIVER", "TEST MESSAGE"), rows, ""))
    try:
        served = {each.name for each in alarms(call.client).receivers}
    except JobguardError as error:
        click.echo(f"It is not known whether a process sends real alarms: {error}", err=True)
    else:
        if missing := ", ".join(each.receiver for each in trials if each.receiver not in served):
            click.echo(
                f"No real alarms go to {missing} yet: give the beats or the web UI this setting.", err=True
            )
    sys.exit(any(each.error for each in trials))


@command(notify, epilog="Example: jobguard notify status")
def status(call: Invocation) -> None:
    """Show which process sends alarms to which receiver, and when one last got through."""
    found = alarms(call.client, stale=call.stale)
    rows = [
        (each.name, each.sender, utc(each.delivered_at), utc(each.failing_since), each.error)
        for each in found.receivers
    ]
    heads = ("RECEIVER", "SENDER", "LAST ACCEPTED", "FAILING SINCE", "ERROR")
    call.answer(found, lambda: print_table(heads, rows, "" if found.older_beat else _NO_SENDER))
    if found.older_beat:
        click.echo("The leading beat has an older release. If it has a webhook, it sends to that.", err=True)


@command(reads=False, epilog="Example: jobguard acknowledge digest --reason 'restoring the database'")
@click.argument("problem")
@click.option("--undo", is_flag=True, help="Take the acknowledgement back.")
@REASON
def acknowledge(call: Invocation, problem: str, undo: bool, reason: str) -> None:
    """Acknowledge a problem that you are working on. Its alarm is then not repeated.

    PROBLEM is the name of one of its jobs, or its `cause` in `jobguard status -o json`. `emptied`
    dismisses the warning that the store has lost its data.
    """
    change = operations.unacknowledge if undo else operations.acknowledge
    concern = change(call.client, problem, actor=by_cli(reason))
    said = "Not acknowledged any more" if undo else "Acknowledged"
    call.answer(concern, lambda: click.echo(f"{said}: {one_line(concern.headline)}."))
