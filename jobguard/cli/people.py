"""`jobguard people`: say who may use the web UI and the REST API."""

from typing import get_args

import click

from jobguard.cli.command import REASON, Invocation, by_cli, command, print_table, utc
from jobguard.operate import people as directory
from jobguard.runs.records.operator import Role


@click.group()
def people() -> None:
    """Manage the users of the web UI and the REST API. Each has a role and a personal token.

    A viewer can only read. An operator can also make changes, and an admin can also roll back the schedule.
    """


@command(people, name="list", epilog="Example: jobguard people list")
def list_people(call: Invocation) -> None:
    """List people and programs with their roles."""
    page = directory.list_people(call.client, stale=call.stale)
    rows = [
        (person.name, person.role, "token" if person.has_token else "proxy", utc(person.since), person.by)
        for person in page.items
    ]
    heads = ("NAME", "ROLE", "SIGNS IN BY", "SINCE", "ADDED BY")
    call.answer(page, lambda: print_table(heads, rows, "There are no personal tokens."))


@command(people, reads=False, epilog="Example: jobguard people add prometheus --role viewer")
@click.argument("name")
@click.option("--role", type=click.Choice(get_args(Role)), required=True)
@click.option("--no-token", is_flag=True, help="The person signs in through a proxy, not with a token.")
@REASON
def add(call: Invocation, name: str, role: Role, no_token: bool, reason: str) -> None:
    """Add a person or a program, and print its token. The token is shown only once."""
    token = directory.add(call.client, name, role, actor=by_cli(reason), with_token=not no_token)
    call.answer({"name": name, "role": role, "token": token}, token or f"{name} is {role}.")


@command(people, reads=False, epilog="Example: jobguard people remove ann --reason 'has left'")
@click.argument("name")
@REASON
def remove(call: Invocation, name: str, reason: str) -> None:
    """Remove a person or a program. Its token and its sessions end within a minute."""
    directory.remove(call.client, name, actor=by_cli(reason))
    call.answer({"name": name}, f"{name} was removed.")
