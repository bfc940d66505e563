"""Download a backup from a running node, for `jobguard store backup`.

The file gets its name only once it is complete, matches its checksum and is synced to the disk.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from jobguard.etcd import wire
from jobguard.etcd.tls import Certificates, explained
from jobguard_store.addresses import address
from jobguard_store.errors import AuthNotEnabled, PermissionDenied, StartupError, UserEmpty
from jobguard_store.storage.open_sqlite import SQLITE, sync_folder
from jobguard_store.tls.flags import NO_TLS, TlsFiles

CONNECT_S = 5.0
SILENT_S = 60.0  # the node writes a snapshot before it sends anything

Progress = Callable[[int, int], None]
"""Called with the number of bytes that have just arrived, and of those that are still to come."""


class _Line(msgspec.Struct):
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
) -> int:
    """Save a backup from the first endpoint that sends a whole one. Returns its size. Raises StartupError."""
    certificates = files.connecting()
    part = target.with_name(f"{target.name}.{os.getpid()}.part")
    with _writing(target):
        if target.exists():
            raise StartupError(f"{target} exists already: choose another name, or move it elsewhere.")
        file = open(part, "wb", opener=_private)  # noqa: SIM115 - closed below, where `part` is removed too
    try:
        with _writing(target), file:
            _fetch(endpoints, certificates, account, file, target, progress)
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


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, mode=0o600)  # the file contains all keys


def _fetch(
    endpoints: list[str],
    certificates: Certificates,
    account: Account | None,
    file: BinaryIO,
    target: Path,
    progress: Progress,
) -> None:
    troubles = []
    for endpoint in endpoints:
        try:
            with closing(_request_backup(endpoint, certificates.context(), account)) as answer:
                for blob in _checked_parts(answer, progress):
                    with _writing(target):
                        file.write(blob)
                return
        except ssl.SSLError as error:
            troubles.append(explained(error, endpoint, "--cacert"))
        except (OSError, HTTPException, _Failed) as error:
            troubles.append(f"{endpoint}: {error or type(error).__name__}")
        file.seek(0)
        file.truncate()
    raise StartupError(f"no endpoint sent a backup ({'; '.join(troubles)}).")


class _Failed(Exception):
    """An endpoint did not send a complete backup."""


def _request_backup(endpoint: str, context: ssl.SSLContext, account: Account | None) -> HTTPResponse:
    headers = {}
    if account is not None and (token := _token(endpoint, context, account)):
        headers["authorization"] = token
    answer = _post(endpoint, context, "/v3/maintenance/snapshot", b"{}", headers)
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
            connection.sock.recv(1)  # raises the alert that says why the node rejected our certificate
        raise
    return connection.getresponse()


def _reason(body: bytes) -> str:
    try:
        return wire.decode(body, wire.ErrorBody).message
    except msgspec.DecodeError:
        return "it does not answer like a store"


def _checked_parts(answer: HTTPResponse, progress: Progress) -> Iterator[bytes]:
    """Yield a backup's parts. Raises _Failed if the last part is not the SHA-256 of all others."""
    digest, before = sha256(), b""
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
            message = wire.decode(line, _Line)
        except msgspec.DecodeError:
            raise _Failed("it sent something that is not part of a backup") from None
        if message.error is not None:
            raise _Failed(message.error.message)
        if message.result is not None:
            yield message.result.blob, int(message.result.remaining_bytes)
