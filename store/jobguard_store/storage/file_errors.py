"""Errors about a node's file, and the messages that tell its operator what is wrong and what to do.

A damaged file is never repaired. The node may have lost votes or acknowledged entries, so it must not
continue as if it still had them.
"""

import errno
import re
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy.exc import DBAPIError

from jobguard_store.errors import DatabaseDamaged, DatabaseNewer, DatabaseUnusable

_MOUNTS = Path("/proc/self/mounts")
_ON_A_NETWORK = re.compile(
    r"nfs4?|cifs|smb3|ceph|lustre|(fuse\.)?(glusterfs|sshfs|s3fs|gcsfuse|juicefs|rclone)"
)


def network_file_system(folder: Path) -> str:
    """Return the type of a folder's file system if that is on a network. Only Linux tells."""
    folder = folder.resolve()
    kinds = {}
    with suppress(OSError):
        for line in _MOUNTS.read_text(errors="surrogateescape").split("\n")[:-1]:
            _, place, kind, *_ = line.split(" ")
            kinds[Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), place))] = kind
    kind = next((kinds[ancestor] for ancestor in (folder, *folder.parents) if ancestor in kinds), "")
    return kind if _ON_A_NETWORK.fullmatch(kind) else ""


class Damage(Exception):
    """The file holds something that jobguard never writes, for example a row with a wrong checksum.

    `explained` turns it into a DatabaseDamaged, which tells the operator what to do.
    """


class Newer(Exception):
    """The file holds something that only a newer build can have written."""


class Unusable(Exception):
    """The file cannot be used for a reason that the operator can change, for example its file system."""


class DiskFull(Exception):
    """The disk is full. Nothing was written, so the caller may repeat the call when there is space."""


class Locked(Exception):
    """Another program is writing to the file. Nothing was written, so the caller may repeat the call."""


@contextmanager
def explained(path: Path) -> Iterator[None]:
    """Turn an error about the file at `path` into one that tells the operator what to do."""
    try:
        yield
    except Damage as damage:
        raise damaged(path, str(damage)) from damage
    except Newer as newer:
        detail = _one_line(newer)
        raise DatabaseNewer(
            f"{path} was written by a newer jobguard ({detail}): start this node with that version again"
        ) from newer
    except Locked as locked:
        raise _unusable(path, str(locked)) from locked
    except PermissionError as denied:
        raise DatabaseUnusable(
            f"{denied.filename or path} is not writable by this user: run the node as the user who owns it, "
            "or change its owner"
        ) from denied
    except (Unusable, OSError) as unusable:
        raise _unusable(path, f"cannot be used ({unusable})") from unusable
    except UnicodeDecodeError as error:
        # The driver raises this for a bad text in the file, or in SQLite's message.
        raise damaged(path, f"a text in it is not valid UTF-8: {error.reason}") from error
    except (sqlite3.Error, DBAPIError) as error:
        raise _explained(path, error) from error


def damaged(path: Path, reason: str) -> DatabaseDamaged:
    return DatabaseDamaged(
        f"{path} is damaged ({_one_line(reason)}): move it elsewhere. If other nodes have the data, run "
        "`jobguard cluster member replace`. If this is the only node, run `jobguard store restore` with its "
        "newest backup. Only then start this node again"
    )


def _one_line(reason: object) -> str:
    # SQLite's messages may quote a whole CREATE TABLE.
    return " ".join(str(reason).split())


def sqlite_code(error: Exception) -> int:
    """Return SQLite's primary result code, or 0 if the error does not come from SQLite."""
    return _extended_code(error) & 0xFF


def is_disk_failure(error: BaseException) -> bool:
    """Whether the operating system has refused to read or write, as with EIO."""
    if isinstance(error, OSError):
        return error.errno == errno.EIO
    return isinstance(error, Exception) and sqlite_code(error) == sqlite3.SQLITE_IOERR


def is_circumstance(error: Exception) -> bool:
    """Whether SQLite could not use a file for a reason other than its content, such as a lock."""
    return sqlite_code(error) in _UNUSABLE and _extended_code(error) not in _UNREADABLE


def _extended_code(error: Exception) -> int:
    origin = error.orig if isinstance(error, DBAPIError) else error
    return getattr(origin, "sqlite_errorcode", 0)


_UNREADABLE = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ)
LOCKED = "is locked by another program"
_UNUSABLE = {
    sqlite3.SQLITE_CANTOPEN: "cannot be opened",
    sqlite3.SQLITE_PERM: "may not be opened",
    sqlite3.SQLITE_READONLY: "may not be written to",
    sqlite3.SQLITE_FULL: "has no space left on its disk",
    sqlite3.SQLITE_IOERR: "is on a failing disk",
    sqlite3.SQLITE_BUSY: LOCKED,
    sqlite3.SQLITE_LOCKED: LOCKED,
}


def _explained(path: Path, error: sqlite3.Error | DBAPIError) -> DatabaseDamaged | DatabaseUnusable:
    reason = str(error.orig if isinstance(error, DBAPIError) else error)
    unusable = _UNUSABLE.get(sqlite_code(error))
    if _extended_code(error) == sqlite3.SQLITE_IOERR_SHMSIZE:
        # The -shm file cannot grow, and SQLite does not say why.
        unusable = "has no space left on its disk, or that disk is failing"
    if unusable:
        return _unusable(path, f"{unusable} ({reason})")
    return damaged(path, reason)


def _unusable(path: Path, what: str) -> DatabaseUnusable:
    return DatabaseUnusable(f"{path} {_one_line(what)}: fix that, then start the node again")
