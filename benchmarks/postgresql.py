"""Run Debian's PostgreSQL as durably as jobguard's store: one server, or a primary with two standbys.

A commit waits for the primary's disk and for one standby's, which is a majority of three. All other settings
are the defaults.
"""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import psycopg

from benchmarks.session import PATIENCE_S, child, output_of
from tests.harness import debian
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

_NOBODY = 65534
_AS_USER: dict[str, Any] = {} if os.getuid() else {"user": _NOBODY, "group": _NOBODY, "extra_groups": []}
_DURABLE = {"fsync": "on", "synchronous_commit": "on"}


@dataclass(frozen=True)
class Database:
    url: str
    pids: list[int]

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url) as connection:
            return connection.execute(query.encode()).fetchall()

    def answers(self) -> bool:
        try:
            return bool(self.rows("SELECT 1"))
        except psycopg.OperationalError:
            return False


@contextmanager
def running(installation: Path, folder: Path, servers: int) -> Iterator[Database]:
    """Run empty servers in `folder`. The first call for an `installation` creates that folder."""
    postgres, options = _installed(installation)
    ports = free_ports(servers)
    primary = {"synchronous_standby_names": "ANY 1 (*)"} if servers > 1 else {}
    standby = {"primary_conninfo": f"host=127.0.0.1 port={ports[0]} user=postgres"}
    database = Database(f"postgresql://postgres@127.0.0.1:{ports[0]}/postgres", [])
    with ExitStack() as stack:
        for port in ports:
            data, is_primary = folder / f"postgresql-{port}", port == ports[0]
            output_of(["cp", "-a", installation / "empty", data])
            if not is_primary:
                (data / "standby.signal").touch()
            settings = _DURABLE | (primary if is_primary else standby)
            command = [str(postgres), "-D", str(data), "-h", "127.0.0.1", "-p", str(port), "-k", ""]
            command += [f"--{name}={value}" for name, value in settings.items()]
            # Its processes leave the group, so the server itself must end them.
            server = stack.enter_context(child(command, folder / "log", signal.SIGQUIT, **options))
            database.pids.append(server.pid)
            eventually(database.answers, PATIENCE_S, "a connection to PostgreSQL")
        standbys = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
        eventually(lambda: len(database.rows(standbys)) == servers - 1, PATIENCE_S, "PostgreSQL's standbys")
        yield database


def version() -> str:
    (postgres,) = debian.program(*debian.POSTGRESQL).glob("*/bin/postgres")
    return output_of([postgres, "--version"], env=debian.environment("postgresql")).split()[2]


@cache
def _installed(installation: Path) -> tuple[Path, dict[str, Any]]:
    """Create an empty database to copy. Return the server's program, and options for `subprocess`.

    PostgreSQL does not run as root, and another user may not get into root's folders. So it is copied.
    """
    package, path = debian.POSTGRESQL
    unpacked = debian.program(package, "")
    unused = shutil.ignore_patterns("*LLVM*", "libz3*", "llvmjit*", "bitcode", "doc", "locale", "perl*")
    shutil.copytree(unpacked, installation, symlinks=True, ignore=unused)
    if _AS_USER:
        os.chown(installation, _NOBODY, _NOBODY)
    libraries = debian.environment(package)["LD_LIBRARY_PATH"].replace(str(unpacked), str(installation))
    environment = {"LD_LIBRARY_PATH": libraries, "PATH": os.defpath, "TZ": "GMT"}
    options = {"cwd": installation, "env": environment, **_AS_USER}
    (programs,) = (installation / path).glob("*/bin")
    initdb = programs / "initdb"
    output_of([initdb, "--no-sync", "--no-locale", "-EUTF8", "-Atrust", "-Upostgres", "empty"], **options)
    return programs / "postgres", options
