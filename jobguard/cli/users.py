"""`jobguard cluster user` and `auth`: manage who may use the store."""

import secrets
from pathlib import Path

import click

from jobguard.cli.command import Invocation, command, print_table
from jobguard.errors import ConfigurationError
from jobguard.operate import users
from jobguard.provision.files import create_file, explained

NEW_PASSWORD = click.option(
    "--new-password-file",
    "file",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="The file with the user's new password. If it does not exist, a random password is written to it.",
)


@click.group()
def user() -> None:
    """Manage the users that programs log in to the store with. For the web UI, see `jobguard people`."""


@command(user, name="list", reads=False, epilog="Example: jobguard cluster user list")
def list_users(call: Invocation) -> None:
    """List the store's users, and the keys that each may use."""
    found = users.list_users(call.client)
    rows = [(each.name, ", ".join(each.may_use) or "nothing") for each in found]
    call.answer({"users": found}, lambda: print_table(("NAME", "MAY USE"), rows, "The store has no users."))


@command(user, reads=False, epilog="Example: jobguard cluster user add app --new-password-file app.password")
@click.argument("name")
@NEW_PASSWORD
@click.option("--only", metavar="NAMESPACE", help="Limit the user to this namespace.")
def add(call: Invocation, name: str, file: Path, only: str | None) -> None:
    """Add a user who may use jobguard's keys. The user root may do everything."""
    users.add(call.client, name, _password_in(file), only)
    call.answer({"name": name}, lambda: click.echo(f"{name} was added, with the password in {file}."))


@command(user, reads=False, epilog="Example: jobguard cluster user password app --new-password-file new")
@click.argument("name")
@NEW_PASSWORD
def password(call: Invocation, name: str, file: Path) -> None:
    """Change a user's password. Programs are rejected until their password file has the new one."""
    users.change_password(call.client, name, _password_in(file))
    call.answer({"name": name}, lambda: click.echo(f"{name} now has the password in {file}."))


@command(user, reads=False, epilog="Example: jobguard cluster user remove shop")
@click.argument("name")
def remove(call: Invocation, name: str) -> None:
    """Remove a user. Programs that log in with it are rejected at once."""
    users.remove(call.client, name)
    call.answer({"name": name}, lambda: click.echo(f"{name} was removed."))


@click.group()
def auth() -> None:
    """Turn the store's authentication on or off."""


@command(auth, reads=False, epilog="Example: jobguard cluster auth enable")
def enable(call: Invocation) -> None:
    """Reject every call without a user. First give all beats and workers their user."""
    users.set_authentication(call.client, on=True)
    call.answer({"enabled": True}, lambda: click.echo("Authentication is on."))


@command(auth, reads=False, epilog="Example: jobguard cluster auth disable --username root")
def disable(call: Invocation) -> None:
    """Let every client do everything. A node with a config folder undoes this when it next starts."""
    users.set_authentication(call.client, on=False)
    said = "Authentication is off: anyone who reaches the store can run any task on your workers."
    call.answer({"enabled": False}, lambda: click.echo(said))


def _password_in(file: Path) -> str:
    # The file is written first, so the store never has a password that was not saved.
    with explained():
        if not file.exists():
            create_file(file, f"{secrets.token_urlsafe(32)}\n".encode())
        content = file.read_bytes()
    try:
        found = content.decode().rstrip("\r\n")
    except UnicodeDecodeError:
        found = ""
    if not found.strip():
        raise ConfigurationError(f"{file} holds no password: write one into it as UTF-8, or name a new file")
    return found
