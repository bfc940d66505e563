"""Run one node of the store: `jobguard store`, or `python -m jobguard_store`.

It serves until SIGTERM or SIGINT. If it cannot serve, it prints one sentence and exits with code 1. After an
unexpected error it ends at once, because its state in memory may be wrong. A restart rebuilds the state from
the log.
"""

import asyncio
import gc
import logging
import os
import resource
import signal
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click
import uvloop

from jobguard.inputs.variables import misspelt_variable
from jobguard_store import config as defaults
from jobguard_store.api.server import MetricsPorts, bind, serve
from jobguard_store.backup.commands import backup, recover, restore
from jobguard_store.config import FromVariable, NodeConfig, node_folder, open_port_warnings
from jobguard_store.errors import Removed, StartupError
from jobguard_store.node.access_control import turn_authentication_on
from jobguard_store.node.node import Node
from jobguard_store.storage.file_errors import is_disk_failure

log = logging.getLogger("jobguard_store")

INTRODUCTION_S = 5.0

VARIABLES = "JOBGUARD_STORE_"
# Only the owner may read the node's files, because they hold keys, values and password hashes.
UMASK = 0o077


# The writer thread needs the interpreter back after each SQL statement. With the default of 5 ms, each commit
# would wait several times that long while the event loop is busy.
SWITCH_INTERVAL_S = 0.0005
# With the default thresholds, a busy event loop spends a twentieth of its time on garbage collection.
COLLECTOR_THRESHOLDS = 10_000, 20, 20


def flag[F: Callable[..., Any]](name: str, help: str, default: str | int | None = None) -> Callable[[F], F]:
    return click.option(
        f"--{name}",
        cls=FromVariable,
        envvar=_variable(name),
        default=default,
        show_default=default is not None,
        help=help,
    )


def switch[F: Callable[..., Any]](name: str, help: str) -> Callable[[F], F]:
    return click.option(
        f"--{name}",
        cls=FromVariable,
        envvar=_variable(name),
        type=bool,
        default=False,
        # As in etcd, the switch may have a value: `--client-cert-auth=true`.
        is_flag=False,
        flag_value="true",
        metavar="",
        help=help,
    )


def _variable(name: str) -> str:
    return f"{VARIABLES}{name.upper().replace('-', '_')}"


@click.group(invoke_without_command=True)
@node_folder(all_flags=True)
@flag("name", "This member's name.", defaults.DEFAULT_NAME)
@flag("data-dir", "This member's data directory.  [default: <name>.jobguard]")
@flag(
    "listen-client-urls", "The URLs to listen on for clients, comma-separated.", defaults.DEFAULT_CLIENT_URL
)
@flag("advertise-client-urls", "The client URLs to advertise.  [default: --listen-client-urls]")
@flag("listen-peer-urls", "The URLs to listen on for peers.", defaults.DEFAULT_PEER_URL)
@flag("initial-advertise-peer-urls", "The peer URLs to advertise.  [default: as in --initial-cluster]")
@flag("initial-cluster", "All members, as name=url,name=url.  [default: only this one]")
@flag("initial-cluster-state", "new; or existing, if this member joins a running cluster.", defaults.NEW)
@flag("initial-cluster-token", "Distinguishes clusters on the same network.", defaults.DEFAULT_TOKEN)
@flag("heartbeat-interval", "In milliseconds.", defaults.HEARTBEAT_INTERVAL_MS)
@flag("election-timeout", "In milliseconds.", defaults.ELECTION_TIMEOUT_MS)
@flag("snapshot-count", "Applied log entries held before the older half is trimmed.", defaults.SNAPSHOT_COUNT)
@flag(
    "auto-compaction-retention",
    "How long history is kept, such as 90s, 10m or 1h30m. 0: forever.",
    defaults.AUTO_COMPACTION_RETENTION,
)
@flag(
    "auto-compaction-revisions",
    "How many revisions of history are kept. 0: no limit.",
    defaults.AUTO_COMPACTION_REVISIONS,
)
@flag(
    "quota-backend-bytes",
    "How many bytes this member may use before writes are rejected. 0: no limit.",
    defaults.QUOTA_BACKEND_BYTES,
)
@flag("listen-metrics-urls", "More addresses that serve /metrics and /health, comma-separated.")
@flag("cors", "The origins of web pages that may call this store, comma-separated, or *.  [default: none]")
@flag("cert-file", "The certificate that this member presents to clients, in PEM.")
@flag("key-file", "The key of --cert-file.")
@flag("trusted-ca-file", "The CA that must have signed the certificates of clients.")
@switch("client-cert-auth", "Clients must present a certificate.")
@flag("peer-cert-file", "The certificate that this member presents to other members.")
@flag("peer-key-file", "The key of --peer-cert-file.")
@flag("peer-trusted-ca-file", "The CA that must have signed the certificates of other members.")
@switch("peer-client-cert-auth", "Other members must present a certificate.")
@flag("peer-cert-allowed-cn", "The common name that the certificates of other members must have.")
@flag("initial-users-file", "Create these users and turn authentication on before serving, unless it is on.")
@flag("backup-dir", "The directory for automatic backups.  [default: backups in --data-dir]")
@flag(
    "backup-interval",
    "The interval between backups. 0: never.  [default: 12h with --config-dir or --backup-dir, else 0]",
)
@flag("backup-count", "How many backups are kept.", defaults.BACKUP_COUNT)
@click.pass_context
def store(context: click.Context, /, **flags: Any) -> None:
    """Run one node of the store until SIGTERM. The commands back up and restore its data."""
    os.umask(UMASK)
    if context.invoked_subcommand is not None:
        return
    if not __debug__:
        raise click.UsageError("the store relies on assertions: start it without -O and PYTHONOPTIMIZE.")
    if wrong := misspelt_variable(VARIABLES, [*flags, "config_dir"]):
        raise click.UsageError(wrong)
    try:
        config = NodeConfig.from_flags(**{name: value for name, value in flags.items() if value is not None})
        config.check_schemes()
    except StartupError as error:
        raise click.UsageError(str(error)) from None
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    log.setLevel(logging.INFO)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # Each client's connection takes an open file, so allow as many as possible.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(run(config))
    except StartupError as error:
        raise click.ClickException(str(error)) from None


for command in (backup, recover, restore):
    store.add_command(command)


async def run(config: NodeConfig) -> None:
    """Run the node until SIGTERM or SIGINT. Raises StartupError. Any other error ends the process at once."""
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    # Bind before the node starts, so that a port that is in use does not cost the other members an election.
    ports = bind(config)
    try:
        node = await Node.start(config)
    except BaseException:
        ports.close()
        raise
    loop.set_exception_handler(lambda _, context: unexpected(node, context))
    waits = {asyncio.ensure_future(stopped.wait()), asyncio.ensure_future(node.failed())}
    scraped = MetricsPorts(node)
    try:
        await scraped.listen(config.listen_metrics_urls)
        server = None
        if await until_authentication_is_on(node, waits):
            await until_introduced(node, waits)
            server = await serve(node, config, ports)
            urls = ", ".join(config.advertise_client_urls)
            log.info("ready: member %s serves clients at %s", config.name, urls)
            for text in open_port_warnings(config, authentication_is_on=node.authentication_is_on):
                log.warning("%s", text)
    except BaseException:
        scraped.stop()
        await node.stop()
        raise
    # What was loaded stays in memory. Without this, each full garbage collection would go through it, which
    # takes 0.1 s per million keys.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    backups = asyncio.ensure_future(node.backup_schedule.run(node.backup))
    done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    removed = None
    for failure in (task.result() for task in done):
        if isinstance(failure, Removed):
            removed = failure
        elif isinstance(failure, BaseException):
            end(failure)
    log.info("stopping")
    backups.cancel()
    await node.hand_over()
    await asyncio.wait({backups})
    if server is None:
        ports.close()
    else:
        await server.stop()
    scraped.stop()
    await node.stop()
    if removed is not None:
        raise removed


async def until_authentication_is_on(node: Node, waits: Iterable[asyncio.Future[Any]]) -> bool:
    """Create the initial users, if the flags name any. Return False if the node must stop first."""
    if not node.config.initial_users:
        return True
    turning_on = asyncio.ensure_future(turn_authentication_on(node, node.config.initial_users))
    await asyncio.wait({turning_on, *waits}, return_when=asyncio.FIRST_COMPLETED)
    if turning_on.cancel():
        return False
    turning_on.result()
    return True


async def until_introduced(node: Node, waits: Iterable[asyncio.Future[Any]]) -> None:
    """Wait until the member list has this node's client URLs, but at most 5 s.

    `waits` are done when the node must stop. Then this returns at once.
    """
    known = asyncio.ensure_future(node.introduced())
    await asyncio.wait({known, *waits}, timeout=INTRODUCTION_S, return_when=asyncio.FIRST_COMPLETED)
    if not known.done():
        known.cancel()
        log.warning("serving clients at addresses that could not be announced to the cluster yet")


def unexpected(node: Node, context: dict[str, Any]) -> None:
    """End the node after an error in a callback of the event loop, unless only a connection broke."""
    error = context.get("exception")
    if isinstance(error, OSError) or _came_too_late(error):
        log.debug("%s", context["message"], exc_info=error)
    else:
        node.fail(error or RuntimeError(context["message"]))


def _came_too_late(error: BaseException | None) -> bool:
    """Whether uvloop's TLS tried to write to a connection that had just been closed."""
    return isinstance(error, RuntimeError) and "the handler is closed" in str(error)


def end(error: BaseException) -> None:
    """Log the error and end the process at once, so that it writes nothing more to its database."""
    if isinstance(error, StartupError):
        log.critical("%s", error)
    elif is_disk_failure(error):
        log.critical(
            "the disk is failing (%s): see the kernel's log, and repair it before you start this node again",
            str(error).partition("\n")[0],
        )
    else:
        log.critical("internal error; the process is exiting", exc_info=error)
    logging.shutdown()
    os._exit(1)


if __name__ == "__main__":
    store()
