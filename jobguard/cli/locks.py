"""`jobguard locks` and `jobguard leaders`: list who holds each lock or leads, and release a lock by hand."""

import click

from jobguard import observe
from jobguard.cli.command import (
    ASKED_REASON,
    YES,
    Invocation,
    ask_reason,
    by_cli,
    command,
    lease_left,
    page_options,
    print_table,
    require_terminal,
    utc,
)
from jobguard.operate import release_holders

_MOST_HOLDERS = 500


@click.group()
def locks() -> None:
    """List who holds each lock, and release a stuck one."""


@command(locks, name="list", epilog="Example: jobguard locks list --name nightly -o json")
@click.option("--name", help="Only the lock with this name, or the runs of this job.")
@page_options(100)
def list_locks(call: Invocation, name: str | None, limit: int, cursor: str | None) -> None:
    """List held locks and running jobs.

    Each has its holder, fencing token, lease and waiters. Calls that wait for a limit follow.
    """
    page = observe.locks(call.client, name=name, limit=limit, cursor=cursor, stale=call.stale)
    backlogs = observe.waiting_calls(call.client, containing=name, stale=call.stale)
    backlogs = [backlog for backlog in backlogs if name in (None, backlog.name) and not cursor]

    def print_both() -> None:
        _print_locks(page)
        if backlogs:
            rows = [(backlog.name, backlog.calls, utc(backlog.since)) for backlog in backlogs]
            click.echo()
            print_table(("LIMIT", "WAITING CALLS", "SINCE"), rows, "")

    call.answer(page, print_both)


def _print_locks(page: observe.Page[observe.Lock]) -> None:
    rows = [
        (
            lock.name,
            f"run {utc(lock.nominal_time)}" if lock.kind == "run" else "lock",
            lock.where,
            utc(lock.since),
            lease_left(lock.seconds_left) if lock.lease_id else "none",
            lock.fencing_token,
            lock.waiters,
            lock.id,
        )
        for lock in page.items
    ]
    heads = ("NAME", "KIND", "HOLDER", "SINCE", "LEASE LEFT", "TOKEN", "WAITERS", "LOCK ID")
    print_table(heads, rows, "No lock is held.", page.next_cursor)


@command(locks, reads=False, epilog="Example: jobguard locks release reports --reason 'its host is gone'")
@click.argument("name", required=False)
@click.option(
    "--token",
    "--revision",
    "token",
    type=click.IntRange(1),
    help="Release only the holder with this TOKEN in `jobguard locks list`.",
)
@click.option("--lock-id", help="The LOCK ID in that list, instead of NAME. It needs --token.")
@ASKED_REASON
@click.option(
    "--then",
    type=click.Choice([choice.value for choice in release_holders.Then]),
    default="end",
    show_default=True,
    help="For a run: end it with the verdict released, or run it again.",
)
@YES
def release(
    call: Invocation,
    name: str | None,
    token: int | None,
    lock_id: str | None,
    reason: str | None,
    then: str,
    yes: bool,
) -> None:
    """Force the release of the lock NAME.

    Only `jobguard run` and prefork workers also stop the code that held it.

    With --token, the command changes nothing if the lock has another holder by now.
    """
    if name is not None and lock_id is None:
        lock = _lock_named(call, name, token)
    elif name is None and lock_id is not None and token is not None:
        lock = observe.lock(call.client, lock_id)
    else:
        raise click.UsageError("give the lock's NAME, or else --lock-id and --token")
    if token not in (None, lock.fencing_token):
        raise release_holders.HolderChanged(lock)
    actor = by_cli(reason or ask_reason())
    if not yes:
        _confirm_release(lock, then)
    released = release_holders.release(
        call.client,
        lock.id,
        revision=lock.revision,
        actor=actor,
        then=release_holders.Then(then),
        lapsed=lock.lapsed,
    )
    call.answer(
        {"released": released.lock, "audit": released.audit},
        f"{released.lock.name} was taken from {released.lock.where}.",
    )


def _lock_named(call: Invocation, name: str, token: int | None) -> observe.Lock:
    """Return the holder with that token, or else the only one. A semaphore or a job may have several."""
    held = observe.locks(call.client, name=name, limit=_MOST_HOLDERS).items
    if not held:
        raise observe.NotFound(f"no lock named {name!r} is held; `jobguard locks list` shows the names")
    chosen = [lock for lock in held if lock.fencing_token == token] or held
    if len(chosen) > 1:
        chosen.sort(key=lambda lock: lock.fencing_token)
        holders = ", ".join(f"{lock.fencing_token} ({lock.where})" for lock in chosen)
        raise click.UsageError(f"{name} has {len(chosen)} holders, so choose one with --token: {holders}")
    return chosen[0]


def _confirm_release(lock: observe.Lock, then: str) -> None:
    require_terminal()
    follows = f" and {'run it again' if then == 'rerun' else 'end the run'}" if lock.kind == "run" else ""
    if lock.liveness == "waiting":
        click.echo(f"{lock.name} waits for its next attempt or its subtasks; {lock.where} ran it.", err=True)
    elif lock.lapsed:
        effect = release_holders.effect_on_process(lock)
        click.echo(f"{lock.name} ran on {lock.where}, whose lease has expired. {effect}", err=True)
    else:
        click.echo(
            f"{lock.name} is held by {lock.where} since {utc(lock.since)}. "
            f"Time left on its lease: {lease_left(lock.seconds_left)} ({lock.liveness}).\n"
            f"{release_holders.effect_on_process(lock)}",
            err=True,
        )
    if successor := release_holders.effect_on_successor(lock):
        click.echo(successor, err=True)
    click.confirm(f"Take it from this holder{follows}?", abort=True, err=True)


@command(epilog="Example: jobguard leaders -o json")
def leaders(call: Invocation) -> None:
    """Show the leader and the standbys of each election. The beats' election is called `beat`."""
    page = observe.leaders(call.client, stale=call.stale)
    rows = [
        (
            leader.election,
            leader.where,
            utc(leader.since),
            lease_left(leader.seconds_left),
            leader.fencing_token,
            ", ".join(other.where for other in leader.standing_by) or "none",
        )
        for leader in page.items
    ]
    heads = ("ELECTION", "LEADER", "SINCE", "LEASE LEFT", "TOKEN", "STANDING BY")
    call.answer(page, lambda: print_table(heads, rows, "No leaders."))
