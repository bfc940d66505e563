"""Read the folders that `jobguard cluster init` writes: the settings of a client, or the flags of a node.

A folder has one TOML file, and the certificates and secrets that this file names. It has no subfolders, so
it can be a Kubernetes Secret. Modes and owners are not checked, because a mounted Secret belongs to root.

The store shares this module with the library, so it imports nothing of jobguard.

Invariant: links are never resolved. Kubernetes renews a Secret by pointing a link at another folder.
"""

import os
import tomllib
from collections.abc import Collection
from functools import cache
from pathlib import Path
from typing import Any

from jobguard.inputs.variables import misspelt

VARIABLE = "JOBGUARD_CONFIG_DIR"

CLIENT_FILE = "settings.toml"
NODE_FILE = "store.toml"
WEB_TOKEN_FILE = "web-token"

_PATHS = ("cacert", "cert", "key", "_file", "_dir")
"""How the names of settings and flags end whose values are paths."""

_WHICH_FOLDER = {CLIENT_FILE: "the folder app or admin", NODE_FILE: "the folder of this host"}


class UnusableConfigDir(ValueError):
    """The folder cannot be used. The text says why, and what to do."""


def read(folder: str, file: str, known: Collection[str] | None = None) -> dict[str, Any]:
    """Return the values in a folder's `file`, with `_` for `-` in their names and with absolute paths.

    Raises UnusableConfigDir, also for a name that is not among `known`, if that is given.
    """
    path = absolute(folder) / file
    try:
        written = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except FileNotFoundError, NotADirectoryError:
        raise UnusableConfigDir(
            f"{path.parent} has no {file}: name {_WHICH_FOLDER[file]} that `jobguard cluster init` wrote"
        ) from None
    except PermissionError:
        raise UnusableConfigDir(f"{path} cannot be read: {_how_to_get_access(path)}") from None
    except (OSError, ValueError) as error:
        raise UnusableConfigDir(f"{path} cannot be read: {error}") from None
    values = {}
    for key, value in written.items():
        name = key.replace("-", "_")
        if known is not None and (wrong := misspelt(key, name, "", known)):
            raise UnusableConfigDir(f"{path}: {wrong}")
        is_path = name.endswith(_PATHS) and isinstance(value, str) and value
        values[name] = str(path.parent / value) if is_path else value
    return values


def overridden(folder: str) -> str:
    """Return a warning if JOBGUARD_ENDPOINTS names another store than this client's folder, or else ""."""
    variable = os.environ.get("JOBGUARD_ENDPOINTS")
    own = read(folder, CLIENT_FILE).get("endpoints") if variable else None
    urls = own.split(",") if isinstance(own, str) else own if isinstance(own, list) else []
    if not variable or not urls or _spelt_alike(urls) & _spelt_alike(variable.split(",")):
        return ""
    return f"Warning: JOBGUARD_ENDPOINTS overrides the endpoints in {folder}: unset it to use those."


def _spelt_alike(urls: Collection[object]) -> set[str]:
    return {str(url).strip().rstrip("/") for url in urls}


def _how_to_get_access(path: Path) -> str:
    """Advise chown only for a folder of root, because any other owner is a service that still needs it."""
    # Windows lacks this module, and the settings are read there even while jobguard is off.
    import pwd

    owner = next(ancestor.stat().st_uid for ancestor in (path, *path.parents) if os.path.exists(ancestor))
    if owner in (0, os.geteuid()):
        return "run this as root. If a service needs the folder, give it to that service's user with chown -R"
    try:
        name = pwd.getpwuid(owner).pw_name
    except KeyError:
        name = f"'#{owner}'"
    return f"it belongs to the user {name}, so run this with sudo -u {name}"


@cache
def absolute(folder: str) -> Path:
    """Return the folder's absolute path, which stays the same if a task changes the working directory."""
    return Path(os.path.expanduser(folder)).absolute()
