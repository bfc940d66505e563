"""Fetch programs from Debian's packages, such as RabbitMQ and etcd, without installing them.

They are downloaded once and unpacked below the virtual environment. That needs no root, starts no service,
and leaves the package lists of the system as they are.
"""

import atexit
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

ETCD_3_4 = ("etcd-server", "usr/bin/etcd")
ETCD_NOW = ("etcd-server", "usr/bin/etcd", "sid")  # the newest that Debian has
ETCDCTL = ("etcd-client", "usr/bin/etcdctl", "sid")
STRACE = ("strace", "usr/bin/strace")
LIBUNWIND = ("libunwind8", "usr/lib")  # which strace is linked to
PROMETHEUS = ("prometheus", "usr/bin")
RABBITMQ = ("rabbitmq-server", "usr/lib")
WRK = ("wrk", "usr")
NGINX = ("nginx", "usr/sbin/nginx")
FAKETIME = ("libfaketime", "usr/lib")
CHROMIUM = ("chromium-headless-shell", "usr/lib/chromium/chromium-headless-shell")
_WITH = {  # unpacked into the same folder
    "rabbitmq-server": (
        *("erlang-asn1", "erlang-base", "erlang-crypto", "erlang-eldap", "erlang-ftp", "erlang-inets"),
        *("erlang-mnesia", "erlang-os-mon", "erlang-parsetools", "erlang-public-key", "erlang-runtime-tools"),
        *("erlang-snmp", "erlang-ssl", "erlang-syntax-tools", "erlang-tftp", "erlang-tools", "erlang-xmerl"),
        "libsctp1",
    ),
    "wrk": ("libluajit-5.1-2",),
    "chromium-headless-shell": ("fonts-liberation",),
}
_WITH_WHAT_IS_MISSING = {"chromium-headless-shell", "nginx"}  # need libraries that many machines have


def program(package: str, path: str, suite: str = "") -> Path:
    """Return where `path` of a package is, and fetch the package at first. Raises SystemExit if that fails.

    `suite` is the Debian release to take it from, by default that of this machine.
    """
    folder = Path(sys.prefix) / "debian" / "-".join(filter(None, (package, suite)))
    if not folder.exists():
        print(f"Fetching Debian's package {package}, which the tests need (once)", flush=True)
        _fetch(package, folder, suite)
    return folder / path


def _fetch(package: str, folder: Path, suite: str) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".fetching-") as workplace:
        unpacked = Path(workplace, "unpacked")
        try:
            apt = _apt(suite)
            needed = {package, *_WITH.get(package, ())}
            if package in _WITH_WHAT_IS_MISSING:
                told = _run(*apt, "--simulate", "--no-install-recommends", "install", *needed, cwd=workplace)
                needed |= {line.split()[1] for line in told.splitlines() if line.startswith("Inst ")}
            _run(*apt, "download", *needed, cwd=workplace)
            for archive in Path(workplace).glob("*.deb"):
                _run("dpkg-deb", "--extract", str(archive), str(unpacked), cwd=workplace)
        except (OSError, subprocess.CalledProcessError) as error:
            told = (getattr(error, "stderr", None) or str(error)).strip()
            raise SystemExit(
                f"Debian's package {package}, which the tests need, cannot be had: {told}"
            ) from None
        try:
            unpacked.rename(folder)
        except OSError:  # another test run has fetched it meanwhile
            if not folder.is_dir():
                raise


@cache
def _apt(suite: str) -> tuple[str, ...]:
    """Return apt-get with new package lists, which all packages of this process and suite share."""
    workplace = tempfile.mkdtemp(prefix="jobguard-apt-")
    atexit.register(shutil.rmtree, workplace)
    lists = Path(workplace, "lists")
    (lists / "partial").mkdir(parents=True)
    apt: tuple[str, ...] = ("apt-get", "--quiet", "-o", f"Dir::State::Lists={lists}")
    # Images of containers switch this cache off, and each call would read all lists again.
    apt += ("-o", f"Dir::Cache={workplace}", "-o", "Dir::Cache::pkgcache=packages.bin")
    if suite:
        sources = _run(*_apt(""), "indextargets", "--format", "$(REPO_URI) $(LABEL)", cwd=workplace)
        apt += _only(suite, sources, Path(workplace, "source.list"))
    _run(*apt, "update", cwd=workplace)
    return apt


def _only(suite: str, sources: str, written: Path) -> tuple[str, ...]:
    """Return options that make apt use only this suite of Debian, whose archive is among `sources`."""
    known = [line.partition(" ") for line in sources.splitlines()]
    archive = next((uri for uri, _, label in known if label == "Debian"), None)
    if archive is None:
        raise OSError(f"apt has no source of Debian's, whose suite {suite} has it")
    written.write_text(f"deb {archive} {suite} main\n")
    return "-o", f"Dir::Etc::SourceList={written}", "-o", "Dir::Etc::SourceParts=/dev/null"


def _run(*command: str, cwd: str) -> str:
    return subprocess.run(command, cwd=cwd, check=True, text=True, capture_output=True, timeout=300).stdout


if __name__ == "__main__":
    if shutil.which("curl") is None:
        raise SystemExit("curl, which runs the examples of docs/rest.md, is missing: apt-get install curl")
    for each in (
        ETCD_3_4,
        ETCD_NOW,
        ETCDCTL,
        STRACE,
        LIBUNWIND,
        PROMETHEUS,
        RABBITMQ,
        WRK,
        CHROMIUM,
        NGINX,
        FAKETIME,
    ):
        program(*each)
