"""`jobguard cluster member`: add, replace, promote, move and remove members of the store while it serves."""

import shlex

import click

from jobguard import observe
from jobguard.cli.command import Invocation, command, is_interactive, print_table
from jobguard.errors import JobguardError
from jobguard.etcd import wire
from jobguard.operate import members


@click.group()
def member() -> None:
    """List and change the nodes of the store."""


@command(member, name="list", reads=False, epilog="Example: jobguard cluster member list -o json")
def list_members(call: Invocation) -> None:
    """List the members that a majority of the store knows. A member that has never started has no name."""
    found = call.client.members()
    call.answer({"members": list(map(_as_json, found))}, lambda: _print_members(found))


def _as_json(each: wire.Member) -> dict[str, object]:
    return {
        "id": f"{int(each.ID):x}",
        "name": each.name,
        "learner": each.isLearner,
        "peer_urls": each.peerURLs,
        "client_urls": each.clientURLs,
    }


def _print_members(found: tuple[wire.Member, ...]) -> None:
    rows = [
        (
            f"{int(each.ID):x}",
            each.name or "(not started)",
            "learner" if each.isLearner else "voter",
            ",".join(each.peerURLs),
            ",".join(each.clientURLs),
        )
        for each in found
    ]
    print_table(("ID", "NAME", "VOTE", "PEER URLS", "CLIENT URLS"), rows, "No members.")


PEER_URLS = click.option(
    "--peer-urls", required=True, metavar="URLS", help="Where its peers reach it, such as http://host:2380."
)
WHICH = click.argument("which", metavar="MEMBER")


@command(
    member, reads=False, epilog="Example: jobguard cluster member add s4 --peer-urls http://10.0.0.4:2380"
)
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
    program, flags = words[:2], words[2:]
    pairs = [f"{flag} {shlex.quote(value)}" for flag, value in zip(flags[::2], flags[1::2], strict=True)]
    click.echo(" \\\n  ".join((" ".join(program), *pairs)))
    if any(flag.endswith("cert-file") for flag in flags):
        click.echo(
            "Use its own certificate files, and add the other TLS flags of the members. "
            "If it has a config folder, ignore these flags and start it as usual with --config-dir.",
            err=True,
        )


@command(member, reads=False, epilog="Example: jobguard cluster member promote s4")
@WHICH
def promote(call: Invocation, which: str) -> None:
    """Let a learner vote, if it has caught up. MEMBER is a name or an id."""
    found = members.find(call.client, which)
    members.promote(call.client, found)
    _answer_with_members(call, f"{_called(found)} votes from now on.")


@command(member, reads=False, epilog="Example: jobguard cluster member remove s3")
@WHICH
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def remove(call: Invocation, which: str, yes: bool) -> None:
    """Remove a member permanently. Its node stops, and can come back only as a new member."""
    found = members.find(call.client, which)
    if warning := _cost_of_removing(call, found):
        click.echo(f"Warning: {warning}.", err=True)
    if not yes:
        _confirm(f"Remove {_called(found)} for good?")
    members.remove(call.client, found)
    _answer_with_members(call, f"{_called(found)} was removed.")


@command(member, reads=False, epilog="Example: jobguard cluster member replace s1")
@WHICH
@click.option("--yes", is_flag=True, help="Do not ask for confirmation if the member is still running.")
def replace(call: Invocation, which: str, yes: bool) -> None:
    """Let a node whose data is lost come back as a new member, at the same address.

    Then start the node with its usual flags. It copies the data from the others.
    """
    found, seen = members.find(call.client, which), observe.cluster(call.client)
    if not yes and any(
        each.id == f"{int(found.ID):x}" and each.state in ("leader", "follower", "learner", "unknown")
        for each in seen.members
    ):
        click.echo(f"Warning: {found.name} is running, and has its data. Replacing it stops it.", err=True)
        _confirm(f"Replace {_called(found)}?")
    added = members.replace(call.client, found).member or wire.Member(peerURLs=found.peerURLs)
    how = (
        "an empty data directory and --initial-cluster-state existing"
        if seen.etcd
        else "its usual flags; its --initial-cluster must name another member, too"
    )
    sentence = f"{_called(found)} was replaced by member {int(added.ID):x}. Start it with {how}."
    call.answer({"member": _as_json(added)}, lambda: click.echo(sentence))


def _confirm(question: str) -> None:
    if not is_interactive():
        raise click.UsageError("there is no terminal to prompt on: confirm with --yes")
    click.confirm(question, abort=True, err=True)


def _cost_of_removing(call: Invocation, found: wire.Member) -> str:
    try:
        return members.cost_of_removing(observe.cluster(call.client), int(found.ID))
    except JobguardError as error:
        return f"it is not known which other members answer: {error}"


@command(
    member, reads=False, epilog="Example: jobguard cluster member update s3 --peer-urls http://10.0.0.9:2380"
)
@WHICH
@PEER_URLS
def update(call: Invocation, which: str, peer_urls: str) -> None:
    """Change the peer address of MEMBER. A member that moves keeps its data and its id."""
    found = members.find(call.client, which)
    members.update(call.client, found, _split(peer_urls))
    _answer_with_members(call, f"{_called(found)} is reached at {peer_urls} from now on.")


def _answer_with_members(call: Invocation, sentence: str) -> None:
    call.answer(lambda: {"members": list(map(_as_json, call.client.members()))}, lambda: click.echo(sentence))


def _called(found: wire.Member) -> str:
    return f"{found.name or 'the member that has not started'} ({int(found.ID):x})"


def _split(urls: str) -> tuple[str, ...]:
    return tuple(url.strip() for url in urls.split(",") if url.strip())
