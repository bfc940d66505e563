"""Find the PostgreSQL driver that the project has: psycopg 3, or else psycopg2.

jobguard brings no driver of its own, because Django switches to psycopg 3 as soon as that is installed. Both
drivers wrap libpq, and jobguard uses only libpq's calls that do not block.
"""

from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

from jobguard.errors import ConfigurationError
from jobguard.postgres import libpq
from jobguard.system.extras import install_command


class Driver(NamedTuple):
    """The calls that differ between the drivers. A connection has the methods of `libpq.Connection`."""

    parse: Callable[[str], Mapping[str, Any]]
    start: Callable[[bytes], Any]
    literal: Callable[[Any, bytes], bytes]
    error: type[Exception]


def psycopg3() -> Driver:
    import psycopg.conninfo

    pq = psycopg.pq
    return Driver(
        psycopg.conninfo.conninfo_to_dict,
        pq.PGconn.connect_start,
        lambda connection, text: pq.Escaping(connection).escape_literal(text),
        psycopg.Error,
    )


def psycopg2() -> Driver:
    extension = import_module("psycopg2._psycopg")
    library = libpq.Library(str(extension.__file__))
    return Driver(
        extension.parse_dsn,
        lambda conninfo: libpq.LibpqConnection(library, conninfo, extension.OperationalError),
        libpq.LibpqConnection.literal,
        extension.Error,
    )


@cache
def installed() -> Driver:
    """Return the driver that Django would choose, too. Raises ConfigurationError if there is none."""
    faults = []
    for load in (psycopg3, psycopg2):
        try:
            return load()
        except ImportError as error:
            if not isinstance(error, ModuleNotFoundError):
                faults.append(" ".join(str(error).split()))
    if faults:
        raise ConfigurationError(f"the PostgreSQL driver cannot be loaded: {'; '.join(faults)}")
    raise ConfigurationError(
        f"a store in PostgreSQL needs psycopg2 or psycopg 3: {install_command('postgres')}"
    )
