"""Run PostgreSQL as a store, with a standby or PgBouncer. jobguard's roles have no special rights.

The server is Debian's, unless JOBGUARD_TEST_POSTGRES names the folder with another release's programs.
"""

import atexit
import itertools
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import psycopg

from jobguard.postgres import drivers
from tests.harness import debian
from tests.harness.certificates import Authority
from tests.harness.databases import workplace
from tests.harness.ports import free_ports
from tests.harness.stores import Node, eventually

PASSWORD = "s3cret-of-the-role"
_SETTINGS = (
    *("fsync=off", "shared_buffers=16MB", "listen_addresses=127.0.0.1"),
    *("max_wal_size=64MB", "wal_keep_size=32MB"),
)
# The role `app` needs no password, because many tests make a client of another client's `urls`.
_ACCESS = (
    "host all guarded 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\nlocal all all trust\n"
    "host replication postgres 127.0.0.1/32 trust\n"
)
_ROLES = f"""
CREATE ROLE app LOGIN;
CREATE ROLE guarded LOGIN PASSWORD '{PASSWORD}';
CREATE DATABASE app OWNER app;
"""
DRIVERS = {"psycopg3": drivers.psycopg3, "psycopg2": drivers.psycopg2}
_number = itertools.count(1)


@cache
def _installation() -> tuple[Path, Path, dict[str, Any]]:
    """Return the programs, the data that each server begins with, and options for `subprocess`."""
    stack = ExitStack()
    atexit.register(stack.close)
    package, data, how = stack.enter_context(workplace(debian.POSTGRESQL))
    (programs,) = package.glob("*/bin")
    if other := os.environ.get("JOBGUARD_TEST_POSTGRES"):
        programs, how = Path(other), {**how, "env": how["env"] | {"LD_LIBRARY_PATH": ""}}
    quiet: dict[str, Any] = {"check": True, "timeout": 120, "stdout": subprocess.DEVNULL, **how}
    create = ["--no-sync", "--no-locale", "-EUTF8", "-Atrust", "-Upostgres", "--wal-segsize=1", str(data)]
    subprocess.run([programs / "initdb", *create], **quiet)
    alone = [programs / "postgres", "--single", "-F", "-D", data, "postgres"]
    subprocess.run(alone, input=_ROLES.encode(), stderr=subprocess.DEVNULL, **quiet)
    (data / "pg_hba.conf").write_text(_ACCESS)
    return programs, data, how


def tool(name: str, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run one of the server's programs, such as pg_dump."""
    programs, _, how = _installation()
    command = [programs / name, *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, check=False, timeout=120, **how)


@dataclass
class Postgres(Node):
    """A server. Its `url` is that of the database `app`."""

    port: int = 0
    data: Path = field(default_factory=Path)
    pooler: PgBouncer | None = None  # to which `url` then leads

    def start(self) -> None:
        assert self.process is None
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, **_installation()[2])

    def kill(self, signal_number: int = signal.SIGQUIT) -> None:
        """End the server, by default without a checkpoint, so that its next start recovers from a crash."""
        if self.process is not None:
            self.resume()
        super().kill(signal_number)

    def pause(self) -> None:
        self._signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number: signal.Signals) -> None:
        """Signal the server, and then the process of each connection."""
        assert self.process is not None
        self.process.send_signal(number)
        with suppress(FileNotFoundError, ProcessLookupError):  # the server has ended
            for child in (
                Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
            ):
                with suppress(ProcessLookupError):
                    os.kill(int(child), number)

    def healthy(self) -> bool:
        assert self.process is None or self.process.poll() is None, f"{self.name} ended:\n{self.tail()}"
        try:
            self.admin().close()
        except psycopg.OperationalError:
            return False
        return True

    def admin(self, database: str = "app") -> psycopg.Connection[Any]:
        """Connect as the superuser."""
        return psycopg.connect(self.url_of(database, "postgres"), autocommit=True)

    def url_of(self, database: str, login: str = "app") -> str:
        return f"postgresql://{login}@127.0.0.1:{self.port}/{database}"

    def new_database(self, owner: str = "app", template: str = "template0") -> str:
        """Create a database, and return its name."""
        name = f"db{next(_number)}"
        with self.admin("postgres") as admin:
            quickly = " STRATEGY file_copy" if admin.info.server_version >= 150000 else ""
            admin.execute(f"CREATE DATABASE {name} OWNER {owner} TEMPLATE {template}{quickly}")
        return name

    def offer_tls(self, authority: Authority) -> str:
        """Restart with a certificate, and return the parameters of a URL that insist on it."""
        pair, owner = authority.issue("postgres"), self.data.stat()
        for source, name in ((pair.cert, "server.crt"), (pair.key, "server.key")):
            os.chown(copy := shutil.copy(source, self.data / name), owner.st_uid, owner.st_gid)
            os.chmod(copy, 0o600)
        self.kill(signal.SIGINT)
        self.command.append("--ssl=on")
        self.start()
        self.wait_until_ready()
        return f"?sslmode=verify-full&sslrootcert={authority.cacert}"

    def snapshot(self) -> Path:
        """Stop the server, copy its files, and start it again. Returns the copy."""
        self.kill(signal.SIGINT)
        copy = _copy_of(self.data)
        self.start()
        self.wait_until_ready()
        return copy

    def go_back_to(self, snapshot: Path, *, as_standby: bool = False) -> None:
        """Replace the server with one that has the files of a snapshot, at the same address."""
        self.kill()
        shutil.rmtree(self.data)
        snapshot.rename(self.data)
        if as_standby:
            (self.data / "standby.signal").touch()
        self.start()
        self.wait_until_ready()

    def backup(self) -> Path:
        """Copy the files of the running server, and return the copy."""
        copy = self.data.with_name(f"data{next(_number)}")
        source = self.url_of("postgres", "postgres")
        ended = tool("pg_basebackup", "-d", source, "-D", str(copy), "--checkpoint=fast", "--no-sync")
        assert ended.returncode == 0, ended.stderr
        return copy

    def promote(self, standby: Path) -> None:
        """Crash, and let a standby with these files take over at the same address."""
        self.go_back_to(standby, as_standby=True)
        with self.admin() as admin:
            assert admin.execute("SELECT pg_promote()").fetchone() == (True,)

    def crash_with_synchronous_standby(self) -> Path:
        """Start a standby, and crash once each commit waits for it. Returns its files, for `promote`."""
        standby = _server_on(self.backup(), self.log.with_name("standby.log"))
        (standby.data / "standby.signal").touch()
        standby.command.append(f"--primary_conninfo={self.url_of('postgres', 'postgres')}")
        standby.start()
        try:
            with self.admin() as admin:
                admin.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
                admin.execute("SELECT pg_reload_conf()")
                waits = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync' AND flush_lsn >= %s"
                eventually(lambda: admin.execute(waits, ["0/0"]).rowcount, 60, "a synchronous standby")
                admin.execute("CHECKPOINT")  # the checkpointer tells the others to wait for it
                earlier = admin.execute("SELECT pg_current_wal_lsn()").fetchone()
                eventually(lambda: admin.execute(waits, earlier).rowcount, 60, "the earlier commits")
            self.kill()
        finally:
            standby.kill()
        return standby.data


def _copy_of(data: Path) -> Path:
    copy = data.with_name(f"data{next(_number)}")
    subprocess.run(["cp", "-a", data, copy], check=True, timeout=120)  # with its owner
    return copy


def _server_on(data: Path, log: Path) -> Postgres:
    (port,) = free_ports(1)
    command = [str(_installation()[0] / "postgres"), "-D", str(data), "-p", str(port), "-k", str(data)]
    command += [f"--{each}" for each in _SETTINGS]
    return Postgres("postgres", f"postgresql://app@127.0.0.1:{port}/app", command, log, port=port, data=data)


@contextmanager
def server(directory: Path, *, pooled: bool = False) -> Iterator[Postgres]:
    """Run a server, whose log is in `directory`. Its socket is in its data folder."""
    directory.mkdir(parents=True, exist_ok=True)
    node = _server_on(_copy_of(_installation()[1]), directory / "postgres.log")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, node.data)
        stack.callback(node.kill)
        node.start()
        node.wait_until_ready()
        if pooled:
            node.pooler = stack.enter_context(pgbouncer(node, "app"))
            node.url = node.pooler.url
        yield node


@dataclass
class PgBouncer(Node):
    options: dict[str, Any] = field(default_factory=dict)  # for `subprocess`

    def start(self) -> None:
        assert self.process is None
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, **self.options)

    def healthy(self) -> bool:
        assert self.process is None or self.process.poll() is None, f"{self.name} ended:\n{self.tail()}"
        return "process up" in self.said()


@contextmanager
def pgbouncer(target: Postgres, database: str, size: int = 2) -> Iterator[PgBouncer]:
    """Run PgBouncer in transaction mode, with `size` server connections. Its `url` is the database's."""
    with workplace(debian.PGBOUNCER) as (program, data, how):
        (port,) = free_ports(1)
        (data / "users").write_text('"app" ""\n')
        (data / "ini").write_text(
            f"[databases]\n{database} = host=127.0.0.1 port={target.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = {data / 'users'}\nserver_login_retry = 1\n"
            f"pool_mode = transaction\ndefault_pool_size = {size}\nserver_round_robin = 1\n"
            "max_client_conn = 500\n"
        )
        for name in ("users", "ini"):
            (data / name).chmod(0o644)  # it may run as another user, and the umask may be a node's
        url = f"postgresql://app@127.0.0.1:{port}/{database}"
        pooler = PgBouncer("PgBouncer", url, [str(program), str(data / "ini")], data / "log", options=how)
        try:
            pooler.start()
            pooler.wait_until_ready()
            yield pooler
        finally:
            pooler.kill()
