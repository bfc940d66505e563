"""`jobguard cluster`: show whether the store is healthy, and manage its leader, its members and its users."""

import secrets
import shlex
import sys
from functools import partial
from pathlib import Path

import click

from jobguard import observe
from jobguard.cli import provision
from jobguard.cli.command import YES, Invocation, command, confirm, print_fix, print_table
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.etcd import wire
from jobguard.inputs.secret_files import read_secret
from jobguard.operate import members, users
from jobguard.operate.make_room import make_room
from jobguard.postgres.schema import schema_sql
from jobguard.provision.files import create_file, explained

node_command = partial(command, reads=False, needs_nodes=True)

WHICH = click.argument("which", metavar="MEMBER")
PEER_URLS = click.option(
    "--peer-urls", required=True, metavar="URLS", help="Where its peers reach it, such as http://host:2380."
)
NEW_PASSWORD = click.option(
    "--new-password-file",
    "file",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="The file with the user's new password. If it does not exist, a random password is written to it.",
)


@click.group()
def cluster() -> None:
    """Set up the store, check it, and change members and users."""


for subcommand in (provision.init, provision.add_host, provision.renew):
    cluster.add_command(subcommand)


@command(cluster, reads=False, epilog="Example: jobguard cluster status || alert")
def status(call: Invocation) -> None:
    """Show the store's health and its members.

    The exit code is 6 if the store accepts no writes. This command needs no login, but it fails if yours is
    refused. To check that this host can use the store, run `jobguard status`.
    """
    seen = observe.cluster(call.client)
    if seen.health != "down" and not seen.strays:
        users.check_login(call.client)
    call.answer(seen, lambda: _print_cluster(seen))
    if seen.health == "down":
        sys.exit(6)


def _print_cluster(seen: observe.Cluster) -> None:
    click.echo(f"{seen.health}: {seen.summary}")
    if not seen.postgresql:
        _print_nodes(seen)
    for notice in seen.notices:
        click.echo(f"warning: {notice.text}")
        print_fix(notice.fix, indent=0)


def _print_nodes(seen: observe.Cluster) -> None:
    rows = [
        (
            node.name or "(not started)",
            node.state,
            ",".join(node.client_urls),
            node.build,
            node.term,
            node.applied_index,
            node.lag,
            "" if node.db_size_bytes is None else f"{node.db_size_bytes / (1 << 20):.1f} MiB",
            node.trouble,
        )
        for node in seen.members
    ]
    heads = ("MEMBER", "STATE", "ADDRESS", "VERSION", "TERM", "APPLIED", "LAG", "FILE", "PROBLEM")
    print_table(heads, rows, "No members.")
    if seen.health != "well":
        for step in seen.advice:
            print_fix(step, indent=0)


@cluster.command(epilog='Example: jobguard cluster sql | psql -v ON_ERROR_STOP=1 "$DATABASE_URL"')
def sql() -> None:
    """Print the SQL that creates or upgrades a store in PostgreSQL.

    jobguard runs it automatically if its database role has the privileges. You can run it at any time, even
    while jobs are running.
    """
    click.echo(schema_sql(), nl=False)


@node_command(
    cluster,
    name="transfer-leadership",
    epilog="Example: jobguard cluster transfer-leadership s2",
)
@WHICH
def transfer_leadership(call: Invocation, which: str) -> None:
    """Make MEMBER the store's leader.

    MEMBER is a name or an id. The command waits until that member leads.
    """
    heir = members.find(call.client, which)
    members.transfer_leadership(call.client, heir)
    call.answer({"leader": f"{int(heir.ID):x}"}, f"{heir.name} leads.")


@node_command(cluster, name="make-room", epilog="Example: jobguard cluster make-room --namespace shop")
@click.option(
    "--include-uncounted",
    is_flag=True,
    help="As a last resort, also delete successes that the statistics have not counted yet.",
)
def make_room_command(call: Invocation, include_uncounted: bool) -> None:
    """Make a full store accept writes again.

    It deletes the namespace's history beyond its budget, old successes first. It also compacts and
    defragments a full etcd and clears its alarm, which needs root.
    """
    room = make_room(call.client, include_uncounted=include_uncounted)
    uncounted = (
        f" {room.unsummarised} were successes that no summary counted yet." if room.unsummarised else ""
    )
    used = f"{room.used_bytes / (1 << 20):.1f} MiB are in use"
    text = f"Deleted {room.deleted} old verdicts.{uncounted} The store accepts writes; {used}."
    call.answer(room, text)


# --- jobguard cluster member ----------------------------------------------------------------------


@cluster.group()
def member() -> None:
    """List and change the nodes of the store."""


@node_command(member, name="list", epilog="Example: jobguard cluster member list -o json")
def list_members(call: Invocation) -> None:
    """List the members that a majority of the store knows. A member that has never started has no name."""
    listed = call.client.members()
    call.answer({"members": list(map(_as_json, listed))}, lambda: _print_members(listed))


def _as_json(node: wire.Member) -> dict[str, object]:
    return {
        "id": f"{int(node.ID):x}",
        "name": node.name,
        "learner": node.isLearner,
        "peer_urls": node.peerURLs,
        "client_urls": node.clientURLs,
    }


def _print_members(nodes: tuple[wire.Member, ...]) -> None:
    rows = [
        (
            f"{int(node.ID):x}",
            node.name or "(not started)",
            "learner" if node.isLearner else "voter",
            ",".join(node.peerURLs),
            ",".join(node.clientURLs),
        )
        for node in nodes
    ]
    print_table(("ID", "NAME", "VOTE", "PEER URLS", "CLIENT URLS"), rows, "No members.")


@node_command(member, epilog="Example: jobguard cluster member add s4 --peer-urls http://10.0.0.4:2380")
@click.argument("name")
@PEER_URLS
@click.option(
    "--client-urls", metavar="URLS", help="Where its clients reach it.  [default: that host, port 2379]"
)
@click.option("--learner", is_flag=True, help="Let it vote only after `jobguard cluster member promote`.")
def add(call: Invocation, name: str, peer_urls: str, client_urls: str | None, learner: bool) -> None:
    """Add a node called NAME, and print how to start it.

    The node first copies the data, while the others serve. Then it votes.
    """
    answer = members.add(call.client, _split(peer_urls), learner=learner)
    added = answer.member or wire.Member(peerURLs=_split(peer_urls))
    words = members.start_command(answer.members, added, name, _split(client_urls or ""))
    call.answer({"member": _as_json(added), "command": words}, lambda: print_start_command(added, words))


def print_start_command(added: wire.Member, words: list[str]) -> None:
    how = "Start it with an empty --data-dir of its own"
    click.echo(f"Member {int(added.ID):x} was added. {how}:", err=True)
    program = words[:2]
    flags = words[2:]
    pairs = [f"{flag} {shlex.quote(value)}" for flag, value in zip(flags[::2], flags[1::2], strict=True)]
    click.echo(" \\\n  ".join((" ".join(program), *pairs)))
    if any(flag.endswith("cert-file") for flag in flags):
        click.echo(
            "Use its own certificate files, and add the other TLS flags of the members. "
            "If it has a config folder, ignore these flags and start it as usual with --config-dir.",
            err=True,
        )


@node_command(member, epilog="Example: jobguard cluster member promote s4")
@WHICH
def promote(call: Invocation, which: str) -> None:
    """Promote a learner that has caught up to a voter. MEMBER is a name or an id."""
    node = members.find(call.client, which)
    members.promote(call.client, node)
    _answer_with_members(call, f"{_called(node)} votes from now on.")


@node_command(member, epilog="Example: jobguard cluster member remove s3")
@WHICH
@YES
def remove(call: Invocation, which: str, yes: bool) -> None:
    """Remove a member permanently. Its node stops, and can come back only as a new member."""
    node = members.find(call.client, which)
    if warning := _cost_of_removing(call, node):
        click.echo(f"Warning: {warning}.", err=True)
    if not yes:
        confirm(f"Remove {_called(node)} for good?")
    members.remove(call.client, node)
    _answer_with_members(call, f"{_called(node)} was removed.")


@node_command(member, epilog="Example: jobguard cluster member replace s1")
@WHICH
@click.option("--yes", is_flag=True, help="Do not ask for confirmation if the member is still running.")
def replace(call: Invocation, which: str, yes: bool) -> None:
    """Let a node that has lost its data rejoin as a new member, at the same address.

    Then start the node with its usual flags. It copies the data from the others.
    """
    node = members.find(call.client, which)
    seen = observe.cluster(call.client)
    if not yes and any(
        other.id == f"{int(node.ID):x}" and other.state in ("leader", "follower", "learner", "unknown")
        for other in seen.members
    ):
        click.echo(f"Warning: {node.name} is running, and has its data. Replacing it stops it.", err=True)
        confirm(f"Replace {_called(node)}?")
    added = members.replace(call.client, node).member or wire.Member(peerURLs=node.peerURLs)
    how = (
        "an empty data directory and --initial-cluster-state existing"
        if seen.etcd
        else "its usual flags; its --initial-cluster must name another member, too"
    )
    sentence = f"{_called(node)} was replaced by member {int(added.ID):x}. Start it with {how}."
    call.answer({"member": _as_json(added)}, sentence)


def _cost_of_removing(call: Invocation, node: wire.Member) -> str:
    try:
        return members.cost_of_removing(observe.cluster(call.client), int(node.ID))
    except JobguardError as error:
        return f"it is not known which other members answer: {error}"


@node_command(member, epilog="Example: jobguard cluster member update s3 --peer-urls http://10.0.0.9:2380")
@WHICH
@PEER_URLS
def update(call: Invocation, which: str, peer_urls: str) -> None:
    """Change the peer address of MEMBER. A member that moves keeps its data and its id."""
    node = members.find(call.client, which)
    members.update(call.client, node, _split(peer_urls))
    _answer_with_members(call, f"{_called(node)} is reached at {peer_urls} from now on.")


def _answer_with_members(call: Invocation, sentence: str) -> None:
    call.answer(lambda: {"members": list(map(_as_json, call.client.members()))}, sentence)


def _called(node: wire.Member) -> str:
    return f"{node.name or 'the member that has not started'} ({int(node.ID):x})"


def _split(urls: str) -> tuple[str, ...]:
    return tuple(url.strip() for url in urls.split(",") if url.strip())


# --- jobguard cluster user, and auth --------------------------------------------------------------


@cluster.group()
def user() -> None:
    """Manage the users that programs log in to the store with. For the web UI, see `jobguard people`."""


@node_command(user, name="list", epilog="Example: jobguard cluster user list")
def list_users(call: Invocation) -> None:
    """List the store's users, and the keys that each may use."""
    listed = users.list_users(call.client)
    rows = [(store_user.name, ", ".join(store_user.may_use) or "nothing") for store_user in listed]
    call.answer({"users": listed}, lambda: print_table(("NAME", "MAY USE"), rows, "The store has no users."))


@node_command(
    user,
    name="add",
    epilog="Example: jobguard cluster user add app --new-password-file app.password",
)
@click.argument("name")
@NEW_PASSWORD
@click.option("--only", metavar="NAMESPACE", help="Limit the user to this namespace.")
def add_user(call: Invocation, name: str, file: Path, only: str | None) -> None:
    """Add a user who may use jobguard's keys. The user root may do everything."""
    users.add(call.client, name, _password_in(file), only)
    call.answer({"name": name}, f"{name} was added, with the password in {file}.")


@node_command(user, epilog="Example: jobguard cluster user password app --new-password-file new")
@click.argument("name")
@NEW_PASSWORD
def password(call: Invocation, name: str, file: Path) -> None:
    """Change a user's password. Programs are rejected until their password file is updated."""
    users.change_password(call.client, name, _password_in(file))
    call.answer({"name": name}, f"{name} now has the password in {file}.")


@node_command(user, name="remove", epilog="Example: jobguard cluster user remove shop")
@click.argument("name")
def remove_user(call: Invocation, name: str) -> None:
    """Remove a user. Programs that log in with it are rejected at once."""
    users.remove(call.client, name)
    call.answer({"name": name}, f"{name} was removed.")


@cluster.group()
def auth() -> None:
    """Turn the store's authentication on or off."""


@node_command(auth, epilog="Example: jobguard cluster auth enable")
def enable(call: Invocation) -> None:
    """Turn authentication on. First give all beats and workers a username and password."""
    users.set_authentication(call.client, on=True)
    call.answer({"enabled": True}, "Authentication is on.")


@node_command(auth, epilog="Example: jobguard cluster auth disable --username root")
def disable(call: Invocation) -> None:
    """Turn authentication off. A node with a config folder turns it on again when it next starts."""
    users.set_authentication(call.client, on=False)
    text = "Authentication is off: anyone who reaches the store can run any task on your workers."
    call.answer({"enabled": False}, text)


def _password_in(file: Path) -> str:
    # The file is written first, so the store never has a password that was not saved.
    with explained():
        if not file.exists():
            create_file(file, f"{secrets.token_urlsafe(32)}\n".encode())
        try:
            password = read_secret(file)
        except UnicodeDecodeError:
            password = ""
        except ValueError as error:
            raise ConfigurationError(f"the password file {file} cannot be read: {error}") from None
    if not password.strip():
        raise ConfigurationError(f"{file} holds no password: write one into it as UTF-8, or name a new file")
    return password
