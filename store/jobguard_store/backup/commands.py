"""The commands `jobguard store backup`, `restore` and `recover`.

Each prints a line or two when it succeeds, or one sentence with exit code 1 when it fails.
"""

import os
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import click
import msgspec
from click.core import ParameterSource

from jobguard.etcd import wire
from jobguard.etcd.tls import Certificates, explained
from jobguard.inputs.secret_files import read_secret
from jobguard.inputs.urls import UrlLogin, split_login
from jobguard.inputs.variables import variable
from jobguard_store import config as defaults
from jobguard_store.addresses import address, parse_urls
from jobguard_store.backup import restore as restoring
from jobguard_store.backup.restore import (
    REVISIONS_SKIPPED,
    REVISIONS_SKIPPED_MAX,
    NewCluster,
    Survivor,
    examine,
)
from jobguard_store.config import FromVariable, NodeConfig, admin_folder, node_folder
from jobguard_store.errors import AuthNotEnabled, PermissionDenied, StartupError, UserEmpty
from jobguard_store.storage.open_sqlite import SQLITE, owner_only, sync_folder
from jobguard_store.tls import NO_TLS, TlsFiles

CONNECT_S = 5.0
# The node may be silent for long, because it writes and checks a snapshot before it sends anything.
SILENT_S = 300.0

Progress = Callable[[int, int], None]
"""Called with the number of bytes that have just arrived, and of those that are still to come."""
Function = Callable[..., None]


@contextmanager
def _explained_errors() -> Iterator[None]:
    """Make a command report a StartupError as one sentence, with exit code 1."""
    try:
        yield
    except StartupError as error:
        raise click.ClickException(str(error)) from None


def _skip_revisions_option(help: str) -> Callable[[Function], Function]:
    return click.option(
        "--skip-revisions",
        type=click.IntRange(1, REVISIONS_SKIPPED_MAX),
        default=REVISIONS_SKIPPED,
        show_default=True,
        help=help,
    )


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@admin_folder()
@click.option(
    "--endpoints",
    cls=FromVariable,
    envvar="JOBGUARD_ENDPOINTS",
    default=defaults.DEFAULT_CLIENT_URL,
    show_default=True,
    help="Where the store is, comma-separated; the first endpoint that answers is used.",
)
@click.option(
    "--cacert",
    cls=FromVariable,
    envvar="JOBGUARD_CACERT",
    help="The CA certificate to verify an https store with.",
)
@click.option("--cert", cls=FromVariable, envvar="JOBGUARD_CERT", help="The client certificate.")
@click.option("--key", cls=FromVariable, envvar="JOBGUARD_KEY", help="Its key.")
@click.option(
    "--username", cls=FromVariable, envvar="JOBGUARD_USERNAME", help="root, if authentication is enabled."
)
@click.option(
    "--password-file",
    type=click.Path(path_type=Path, dir_okay=False),
    cls=FromVariable,
    envvar="JOBGUARD_PASSWORD_FILE",
    help="A file with the user's password, in place of JOBGUARD_PASSWORD.",
)
@click.option("--from-memory", is_flag=True, help="Save the node's memory, if its file is damaged.")
@_explained_errors()
def backup(
    file: Path,
    endpoints: str,
    username: str | None,
    password_file: Path | None,
    from_memory: bool,
    **files: str | None,
) -> None:
    """Save all keys and leases of a running store to FILE.

    The store keeps serving meanwhile. FILE appears only once it is complete, and ends with its SHA-256.
    """
    # As in all of jobguard, an endpoint without a scheme means http, or https if a certificate is given.
    given = {name: path for name, path in files.items() if path}
    scheme = "https" if given else "http"
    try:
        named = split_login(endpoint.strip() for endpoint in endpoints.split(",") if endpoint.strip())
    except ValueError as error:
        raise StartupError(f"--endpoints: {error}.") from None
    spelled = [url if "://" in url else f"{scheme}://{url}" for url in named.urls]
    urls = list(parse_urls("--endpoints", ",".join(spelled)))
    with click.progressbar(length=1, label=f"Downloading to {file}", file=sys.stderr) as bar:

        def progress(received: int, remaining: int) -> None:
            bar.length = bar.pos + received + remaining
            bar.update(received)

        account = _account(named, username, password_file)
        size = download(urls, file, progress, TlsFiles(**given), account, from_memory=from_memory)
    click.echo(f"{file}: {size} bytes, complete and synced to disk.")


def _account(in_urls: UrlLogin, username: str | None, file: Path | None) -> Account | None:
    """Choose the login from the URLs, the flags, the variables and the config folder.

    A login in the URLs overrides the config folder. If the URLs were typed with a password, and no user was
    typed, it also overrides the variables.
    """
    source = click.get_current_context().get_parameter_source
    password = variable("JOBGUARD_PASSWORD")
    weaker = [ParameterSource.DEFAULT_MAP]
    is_typed = source("endpoints") is ParameterSource.COMMANDLINE and in_urls.password is not None
    if is_typed and source("username") is not ParameterSource.COMMANDLINE:
        password = None
        weaker = [*weaker, ParameterSource.ENVIRONMENT]
    if in_urls.username is not None and source("username") in weaker:
        username = None
    if in_urls.password is not None and source("password_file") in weaker:
        file = None
    username, password = in_urls.completing(username, password, file)
    return None if username is None else Account(username, _password(file, password))


def _password(file: Path | None, given: str | None) -> str:
    if file is None:
        return given or ""
    try:
        return read_secret(file)
    except (OSError, ValueError) as error:
        raise StartupError(f"the password file {file} cannot be read: {error}.") from None


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@node_folder(all_flags=False)
@click.option(
    "--data-dir", required=True, help="The new member's folder. Without --replace, it must hold no data."
)
@click.option(
    "--replace", is_flag=True, help="Move the data of the stopped node into a subfolder. Its backups stay."
)
@click.option("--name", default=defaults.DEFAULT_NAME, show_default=True, help="The new member's name.")
@click.option("--initial-cluster", help="All new members, as name=url,name=url.  [default: this one alone]")
@click.option(
    "--initial-advertise-peer-urls",
    help="Where the other members reach this one.  [default: as in --initial-cluster]",
)
@click.option(
    "--initial-cluster-token",
    default=defaults.DEFAULT_TOKEN,
    show_default=True,
    help="The same token as when the members are started.",
)
@_skip_revisions_option("Must exceed the number of revisions since the backup.")
@_explained_errors()
def restore(file: Path, skip_revisions: int, replace: bool, **flags: Any) -> None:
    """Create one member of a new cluster from the backup FILE.

    Run this once for every member, each with its own --name and --data-dir, and all with the same
    --initial-cluster. Then start them. Stop what is left of the old cluster first, because the new one is
    independent of it.
    """
    made = restoring.restore(file, NodeConfig.from_flags(**flags), skip_revisions, set_aside=replace)
    click.echo(f"{flags['data_dir']} holds a member of {_described(made)}")
    if made.set_aside:
        click.echo(f"The old data is in {made.set_aside}. Delete it once the store is healthy.")
    if not made.keys:
        click.echo(
            f"Warning: {file} has no keys. It may be a new cluster's first backup: look for another one.",
            err=True,
        )
    if skip_revisions == REVISIONS_SKIPPED:
        click.echo(
            "If the store was restored or recovered since this backup was made, restore again with "
            f"--skip-revisions {2 * REVISIONS_SKIPPED} or more. Otherwise fencing tokens go backwards.",
            err=True,
        )


@click.command()
@click.option(
    "--data-dir",
    required=True,
    type=click.Path(path_type=Path),
    help="The data directory of the surviving member.",
)
@click.option("--force-new-cluster", is_flag=True, help="Make this member the only one of a new cluster.")
@click.option(
    "--keep-cluster",
    is_flag=True,
    help="Let the only node start without its -wal file, which a program such as sqlite3 has merged.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only show what the member has and what may be lost. This is the default."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@_skip_revisions_option("Must exceed the number of revisions that other members were ahead.")
@_explained_errors()
def recover(
    data_dir: Path, force_new_cluster: bool, keep_cluster: bool, dry_run: bool, yes: bool, skip_revisions: int
) -> None:
    """Make a new cluster from one member's data, when the quorum is permanently lost or writes are missing.

    The node must be stopped. Then add the other members on empty data directories, with `jobguard cluster
    add-host` or `jobguard cluster member add`.
    """
    if force_new_cluster and keep_cluster:
        raise click.UsageError("--force-new-cluster and --keep-cluster cannot be combined")
    _show(examine(data_dir))
    if dry_run or not (force_new_cluster or keep_cluster):
        click.echo("Nothing was changed: --force-new-cluster does it.")
        return
    if keep_cluster:
        if not yes:
            click.confirm(
                "Did a program merge the -wal file? If it was deleted, runs may repeat.", abort=True
            )
        restoring.keep_cluster(data_dir)
        click.echo(f"{data_dir} keeps its cluster: start the node.")
        return
    if not yes:
        click.confirm(
            "Are the other members permanently stopped, and is this the most up-to-date one?", abort=True
        )
    made = restoring.recover(data_dir, skip_revisions)
    click.echo(f"{data_dir} holds the only member of {_described(made)}")


def _described(made: NewCluster) -> str:
    return (
        f"the new cluster {made.cluster_id:x}, at revision {made.revision}: "
        f"{made.keys} keys, {made.leases} leases."
    )


def _show(survivor: Survivor) -> None:
    others = ", ".join(survivor.others) or "none"
    click.echo(f"member       {survivor.name} ({survivor.member_id:x}) of cluster {survivor.cluster_id:x}")
    click.echo(f"others       {others}")
    click.echo(
        f"last entry   term {survivor.last.term}, index {survivor.last.index}; term voted in: {survivor.term}"
    )
    click.echo(f"applied      up to {survivor.applied}; the rest of the log counts as committed")
    click.echo(f"state        revision {survivor.revision}, {survivor.keys} keys, {survivor.leases} leases")
    if survivor.expelled:
        click.echo(f"expelled     {survivor.expelled}")
    if missing := survivor.missing_wal:
        click.echo(f"missing      {missing.database}-wal, with the last writes: put it back if you can")
    if survivor.others:
        click.echo(
            f"Writes that a majority among {others} acknowledged after that entry are lost. If the data of "
            "several members is left, run this for each, and take the one with the highest last entry: "
            "compare the term first, then the index."
        )


# --- downloading a backup -----------------------------------------------------------------------------------


class _BackupLine(msgspec.Struct):
    """A line of the node's answer: a part of the backup, or an error that ended it."""

    result: wire.SnapshotResponse | None = None
    error: wire.StreamError | None = None


class Account(NamedTuple):
    name: str
    password: str


def download(
    endpoints: list[str],
    target: Path,
    progress: Progress,
    files: TlsFiles = NO_TLS,
    account: Account | None = None,
    *,
    from_memory: bool = False,
) -> int:
    """Save a backup from the first endpoint that sends a whole one. Returns its size. Raises StartupError.

    The file gets its name only once it is complete, matches its checksum and is synced to the disk.
    """
    certificates = files.connecting()
    part = target.with_name(f"{target.name}.{os.getpid()}.part")
    with _writing(target):
        if target.exists():
            raise StartupError(f"{target} exists already: choose another name, or move it elsewhere.")
        file = open(part, "wb", opener=owner_only)  # noqa: SIM115 - closed below, and `part` is removed
    try:
        with _writing(target), file:
            _fetch(
                endpoints,
                certificates,
                account,
                wire.SnapshotRequest(from_memory=from_memory),
                file,
                target,
                progress,
            )
            size = file.tell()
            file.flush()
            os.fsync(file.fileno())
            os.rename(part, target)
            sync_folder(target)
    finally:
        part.unlink(missing_ok=True)
    return size


@contextmanager
def _writing(target: Path) -> Iterator[None]:
    """Replace an OSError in this block by a StartupError that names `target`.

    Otherwise a full disk would be reported as a failure of the endpoint.
    """
    try:
        yield
    except OSError as error:
        raise StartupError(f"{target} cannot be written: {error.strerror}.") from error


def _fetch(
    endpoints: list[str],
    certificates: Certificates,
    account: Account | None,
    request: wire.SnapshotRequest,
    file: BinaryIO,
    target: Path,
    progress: Progress,
) -> None:
    failures = []
    for endpoint in endpoints:
        try:
            with closing(_request_backup(endpoint, certificates.context(), account, request)) as answer:
                for blob in _checked_parts(answer, progress):
                    with _writing(target):
                        file.write(blob)
                return
        except ssl.SSLError as error:
            failures.append(explained(error, endpoint, "--cacert"))
        except (OSError, HTTPException, _Failed) as error:
            failures.append(f"{endpoint}: {error or type(error).__name__}")
        file.seek(0)
        file.truncate()
    raise StartupError(f"no endpoint sent a backup ({'; '.join(failures)}).")


class _Failed(Exception):
    """An endpoint did not send a complete backup."""


def _request_backup(
    endpoint: str, context: ssl.SSLContext, account: Account | None, request: wire.SnapshotRequest
) -> HTTPResponse:
    headers = {}
    if account is not None and (token := _token(endpoint, context, account)):
        headers["authorization"] = token
    answer = _post(endpoint, context, "/v3/maintenance/snapshot", wire.encode(request), headers)
    if answer.status != 200:
        reason = _reason(answer.read())
        if reason in (PermissionDenied.text, UserEmpty.text):
            reason += ": a backup needs a user with the role root, because it holds all keys and users"
        raise _Failed(reason)
    return answer


def _token(endpoint: str, context: ssl.SSLContext, account: Account) -> str:
    """Log in and return the token, or an empty string if the node has authentication disabled."""
    request = wire.encode(wire.AuthenticateRequest(name=account.name, password=account.password))
    with closing(_post(endpoint, context, "/v3/auth/authenticate", request, {})) as answer:
        body = answer.read()
        if answer.status == 200:
            return wire.decode(body, wire.AuthenticateResponse).token
        if (reason := _reason(body)) != AuthNotEnabled.text:
            raise _Failed(reason)
        return ""


def _post(
    endpoint: str, context: ssl.SSLContext, path: str, body: bytes, headers: dict[str, str]
) -> HTTPResponse:
    where = address(endpoint)
    connection = (
        HTTPSConnection(where.host, where.port, timeout=CONNECT_S, context=context)
        if where.tls
        else HTTPConnection(where.host, where.port, timeout=CONNECT_S)
    )
    connection.connect()
    connection.sock.settimeout(SILENT_S)
    try:
        connection.request("POST", path, body, {"connection": "close", **headers})
    except OSError:
        if where.tls:
            # Reading raises the TLS alert that says why the node rejected our certificate.
            connection.sock.recv(1)
        raise
    return connection.getresponse()


def _reason(body: bytes) -> str:
    try:
        return wire.decode(body, wire.ErrorBody).message
    except msgspec.DecodeError:
        return "it does not answer like a store"


def _checked_parts(answer: HTTPResponse, progress: Progress) -> Iterator[bytes]:
    """Yield a backup's parts. Raises _Failed if the last part is not the SHA-256 of all others."""
    digest = sha256()
    before = b""
    for blob, remaining in _parts(answer):
        if not before and not blob.startswith(SQLITE):
            raise _Failed("it sends a backup that `jobguard store restore` cannot read")
        digest.update(before)
        yield blob
        before = blob
        progress(len(blob), remaining)
    if before != digest.digest():
        raise _Failed("the backup ended too early")


def _parts(answer: HTTPResponse) -> Iterator[tuple[bytes, int]]:
    for line in answer:
        try:
            message = wire.decode(line, _BackupLine)
        except msgspec.DecodeError:
            raise _Failed("it sent something that is not part of a backup") from None
        if message.error is not None:
            raise _Failed(message.error.message)
        if message.result is not None:
            yield message.result.blob, int(message.result.remaining_bytes)
