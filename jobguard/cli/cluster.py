"""`jobguard cluster`: show whether the store is healthy, and choose its leader."""

import sys

import click

from jobguard import observe
from jobguard.cli import provision, users
from jobguard.cli.command import Invocation, command, print_table
from jobguard.cli.members import member
from jobguard.operate import members
from jobguard.operate.make_room import make_room


@click.group()
def cluster() -> None:
    """Set up the store, check it, and change members and users."""


cluster.add_command(member)
for each in (provision.init, provision.add_host, provision.renew, users.user, users.auth):
    cluster.add_command(each)


@command(cluster, reads=False, epilog="Example: jobguard cluster status || alert")
def status(call: Invocation) -> None:
    """Show the store's health and its members.

    The exit code is 6 if the store accepts no writes.
    """
    seen = observe.cluster(call.client)
    call.answer(seen, lambda: _print_cluster(seen))
    if seen.health == "down":
        sys.exit(6)


def _print_cluster(seen: observe.Cluster) -> None:
    click.echo(f"{seen.health}: {seen.summary}")
    rows = [
        (
            each.name or "(not started)",
            each.state,
            ",".join(each.client_urls),
            each.build,
            each.term,
            each.applied_index,
            each.lag,
            "" if each.db_size_bytes is None else f"{each.db_size_bytes / (1 << 20):.1f} MiB",
            each.trouble,
        )
        for each in seen.members
    ]
    heads = ("MEMBER", "STATE", "ADDRESS", "VERSION", "TERM", "APPLIED", "LAG", "FILE", "PROBLEM")
    print_table(heads, rows, "No members.")
    if seen.health != "well":
        for step in seen.advice:
            click.echo(f"fix: {step}")
    for each in seen.notices:
        click.echo(f"warning: {each.text}\nfix: {each.fix}")


@command(
    cluster,
    name="transfer-leadership",
    reads=False,
    epilog="Example: jobguard cluster transfer-leadership s2",
)
@click.argument("which", metavar="MEMBER")
def transfer_leadership(call: Invocation, which: str) -> None:
    """Make MEMBER the store's leader.

    MEMBER is a name or an id. The command waits until that member leads.
    """
    heir = members.find(call.client, which)
    members.transfer_leadership(call.client, heir)
    call.answer({"leader": f"{int(heir.ID):x}"}, lambda: click.echo(f"{heir.name} leads."))


@command(
    cluster, name="make-room", reads=False, epilog="Example: jobguard cluster make-room --namespace shop"
)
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
    call.answer(room, lambda: click.echo(text))
