"""Fetch programs from Debian's packages, such as RabbitMQ and etcd, without installing them.

They are downloaded once and unpacked below the virtual environment. That needs no root, starts no service,
and leaves the package lists of the system as they are.
"""

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tests.harness.missing import MissingProgram

_STABLE = "trixie"
ETCD_3_4 = ("etcd-server", "usr/bin/etcd")
ETCD_NOW = ("etcd-server", "usr/bin/etcd", _STABLE)
ETCDCTL = ("etcd-client", "usr/bin/etcdctl", _STABLE)
STRACE = ("strace", "usr/bin/strace")
LIBUNWIND = ("libunwind8", "usr/lib")  # which strace is linked to
PROMETHEUS = ("prometheus", "usr/bin")
RABBITMQ = ("rabbitmq-server", "usr/lib")
WRK = ("wrk", "usr")
NGINX = ("nginx", "usr/sbin/nginx")
FAKETIME = ("libfaketime", "usr/lib")
CHROMIUM = ("chromium-headless-shell", "usr/lib/chromium/chromium-headless-shell")
SYSTEMD_ANALYZE = ("systemd", "usr/bin/systemd-analyze")
BUSYBOX = ("busybox", "usr", _STABLE)  # that of Debian 12 has no crond
FAKEROOT = ("fakeroot", "usr")
CURL = ("curl", "usr/bin/curl")
POSTGRESQL = ("postgresql", "usr/lib/postgresql")
REDIS = ("redis-server", "usr/bin/redis-server")
PGBOUNCER = ("pgbouncer", "usr/sbin/pgbouncer")
MARIADB = ("mariadb-server-core", "usr")
NSPAWN = ("systemd-container", "usr/bin/systemd-nspawn")
DEBOOTSTRAP = ("debootstrap", "usr/sbin/debootstrap")
_WITH = {  # unpacked into the same folder
    "rabbitmq-server": (
        *("erlang-asn1", "erlang-base", "erlang-crypto", "erlang-eldap", "erlang-ftp", "erlang-inets"),
        *("erlang-mnesia", "erlang-os-mon", "erlang-parsetools", "erlang-public-key", "erlang-runtime-tools"),
        *("erlang-snmp", "erlang-ssl", "erlang-syntax-tools", "erlang-tftp", "erlang-tools", "erlang-xmerl"),
        "libsctp1",
    ),
    "busybox": ("libc6",),  # which is newer than the machine's
    "fakeroot": ("libfakeroot",),
    "wrk": ("libluajit-5.1-2",),
    "chromium-headless-shell": ("fonts-liberation",),
}
_WITH_ALL_DEPENDENCIES = {
    *(
        "chromium-headless-shell",
        "curl",
        "mariadb-server-core",
        "nginx",
        "pgbouncer",
        "postgresql",
        "redis-server",
        "systemd",
        "systemd-container",
    ),
}
_failures: dict[Path, str] = {}  # so that a thousand tests do not each ask apt again


def program(package: str, path: str, suite: str = "") -> Path:
    """Return where `path` of a package is, and fetch the package the first time. Raises MissingProgram.

    `suite` is the Debian release to take it from, by default that of this machine.
    """
    folder = Path(sys.prefix) / "debian" / "-".join(filter(None, (package, suite)))
    if not folder.exists() and folder not in _failures:
        try:
            _fetch(package, folder, suite)
        except (OSError, subprocess.SubprocessError) as error:
            _failures[folder] = " ".join(str(getattr(error, "stderr", None) or error).split())
    if not folder.exists():
        raise MissingProgram(f"Debian's package {package} cannot be fetched: {_failures[folder]}")
    return folder / path


def environment(package: str) -> dict[str, str]:
    """Return the variables with which a program finds the libraries that were unpacked with it."""
    root = program(package, "")
    patterns = ("lib/*-linux-*", "usr/lib/*-linux-*", "usr/lib/*/pulseaudio", "usr/lib/*/systemd")
    return {"LD_LIBRARY_PATH": ":".join(str(each) for pattern in patterns for each in root.glob(pattern))}


def mirror() -> str:
    """Return the URL from which this machine gets Debian's packages. Raises OSError."""
    sources = _run(*_apt(""), "indextargets", "--format", "$(REPO_URI) $(LABEL)", cwd="/")
    for uri, _, label in (line.partition(" ") for line in sources.splitlines()):
        if label == "Debian":
            return uri
    raise OSError("apt has no source of Debian's")


def _fetch(package: str, folder: Path, suite: str) -> None:
    if shutil.which("apt-get") is None:
        raise OSError("this machine has no apt-get")
    print(f"Fetching Debian's package {package} (once)", flush=True)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".fetching-") as workplace:
        unpacked = Path(workplace, "unpacked")
        needed = {package, *_WITH.get(package, ())}
        if package in _WITH_ALL_DEPENDENCIES:
            # The machine has all that apt itself needs. That includes libc, which must match its loader.
            needed = _with_dependencies(*needed) - _with_dependencies("apt")
        _run(*_apt(suite), "download", *needed, cwd=workplace)
        for archive in Path(workplace).glob("*.deb"):
            _run("dpkg-deb", "--extract", str(archive), str(unpacked), cwd=workplace)
        try:
            unpacked.rename(folder)
        except OSError:  # another test run has fetched it meanwhile
            if not folder.is_dir():
                raise


def _with_dependencies(*packages: str) -> set[str]:
    """Return what apt would install for these packages on an empty machine."""
    plan = _run(*_apt(""), "--simulate", "--no-install-recommends", "install", *packages, cwd="/")
    return {line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")}


@cache
def _apt(suite: str) -> tuple[str, ...]:
    """Return apt-get with new package lists, which all packages of this process and suite share."""
    workplace = tempfile.mkdtemp(prefix="jobguard-apt-")
    atexit.register(shutil.rmtree, workplace)
    lists = Path(workplace, "lists")
    (lists / "partial").mkdir(parents=True)
    apt: tuple[str, ...] = ("apt-get", "--quiet", "-o", f"Dir::State::Lists={lists}")
    apt += ("-o", f"Dir::State::status={os.devnull}")  # what is installed must not change what is fetched
    # Images of containers switch this cache off, and each call would read all lists again.
    apt += ("-o", f"Dir::Cache={workplace}", "-o", "Dir::Cache::pkgcache=packages.bin")
    if suite:
        apt += _only(suite, Path(workplace, "source.list"))
    _run(*apt, "update", cwd=workplace)
    return apt


def _only(suite: str, written: Path) -> tuple[str, ...]:
    """Return options that make apt use only this suite of Debian."""
    written.write_text(f"deb {mirror()} {suite} main\n")
    return "-o", f"Dir::Etc::SourceList={written}", "-o", "Dir::Etc::SourceParts=/dev/null"


def _run(*command: str, cwd: str) -> str:
    return subprocess.run(command, cwd=cwd, check=True, text=True, capture_output=True, timeout=300).stdout


if __name__ == "__main__":
    of_later_tiers = (
        *(ETCD_3_4, ETCD_NOW, ETCDCTL, STRACE, LIBUNWIND, PROMETHEUS, RABBITMQ, PGBOUNCER),
        *(WRK, CHROMIUM, NGINX, FAKETIME, SYSTEMD_ANALYZE, CURL, MARIADB, BUSYBOX, FAKEROOT),
    )
    for each in (POSTGRESQL, *(of_later_tiers if "--all" in sys.argv else ())):
        try:
            program(*each)
        except MissingProgram as missing:
            print(f"{missing}. The tests that need it cannot run.")
