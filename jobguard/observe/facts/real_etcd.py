"""Recognise a real etcd, and read its release.

This reads etcd's HTTP page /version, which needs no login. Its status request returns the release, too,
but some releases answer it only for the user root.
"""

import math
import re

import msgspec

from jobguard.client import Client
from jobguard.errors import Unavailable
from jobguard.etcd import wire

_OURS = "3.5.1"
"""The release that our own store claims to be. Only our store has /livez there; the real 3.5.1 has not."""

_MENDED = {(3, 4): 42, (3, 5): 32, (3, 6): 12}
"""The first patch of each series without known faults in leases and revisions, by etcd's changelog."""

_PATIENCE_S = 1.0


class _Version(msgspec.Struct):
    etcdserver: str = ""


def release(client: Client) -> str:
    """Return the release of a real etcd. It is empty for our own store, or if there is no answer."""
    try:
        version = wire.decode(client.endpoints.page("/version", _PATIENCE_S).body, _Version).etcdserver
        ours = version == _OURS and client.endpoints.page("/livez", _PATIENCE_S).status != 404
    except (Unavailable, msgspec.DecodeError):
        return ""
    return "" if ours else version


def mended_in(version: str) -> str:
    """Return the release to upgrade an etcd to, or "" if its `version` has no known faults."""
    numbers = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if numbers is None:
        return ""
    major, minor, patch = map(int, numbers.groups())
    series, newest = (major, minor), max(_MENDED)
    if series > newest or patch >= _MENDED.get(series, math.inf):
        return ""
    major, minor = series if series in _MENDED else newest
    return f"{major}.{minor}.{_MENDED[major, minor]}"
