"""A Debian 12 machine with real systemd, in systemd-nspawn. Its only network is its own loopback."""

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from hashlib import sha256
from pathlib import Path

from tests.harness import conda_forge, debian
from tests.harness.stores import eventually

PACKAGES = (
    *("systemd-sysv", "dbus", "sudo"),
    *("redis-server", "postgresql", "nginx", "python3-aiosmtpd"),
)
PATIENCE_S = 600  # for a machine that is busy with other work
REBOOT = 133  # the exit code with which systemd-nspawn asks to be started again


def pristine_root() -> Path:
    """Return the files of a newly installed machine. They are built once, below the virtual environment."""
    root = Path(sys.prefix, "debian", f"root-{sha256(repr(PACKAGES).encode()).hexdigest()[:8]}")
    if not root.exists():
        program, scripts = debian.program(*debian.DEBOOTSTRAP), debian.program("debootstrap", "usr/share")
        print("Installing Debian 12 for the container (some minutes, once)", flush=True)
        with tempfile.TemporaryDirectory(dir=root.parent, prefix=".building-") as workplace:
            built = Path(workplace, "root")
            options = ["--variant=minbase", f"--include={','.join(PACKAGES)}"]
            subprocess.run(
                # What debootstrap mounts disappears with its namespace, even if it is interrupted.
                ["unshare", "--mount", program, *options, "bookworm", built, debian.mirror()],
                env={**os.environ, "DEBOOTSTRAP_DIR": str(scripts / "debootstrap")},
                check=True,
                timeout=3 * PATIENCE_S,
            )
            built.rename(root)
    return root


class Container:
    """A machine whose files are in `root`. What it prints on its console goes to a file beside that."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._nspawn: subprocess.Popen[bytes] | None = None

    def path(self, name: str) -> Path:
        return self.root / name.lstrip("/")

    def append(self, name: str, text: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        with self.path(name).open("a") as file:
            file.write(text)

    def install_python(self) -> None:
        """Make our version of Python the default, because Debian's own is too old for jobguard."""
        python = conda_forge.program(f"python={sysconfig.get_python_version()}", "python3")
        shutil.copytree(python.parents[1], self.path("/opt/python"), symlinks=True)
        self.path("/usr/local/bin/python3").symlink_to("/opt/python/bin/python3")

    def boot(self) -> None:
        # With these two options, the host itself needs no systemd.
        alone = ["--register=no", "--keep-unit"]
        apart = ["--private-network", "--link-journal=no", "--resolv-conf=off", "--console=pipe"]
        with self.root.with_name("console.log").open("ab") as console:
            self._nspawn = subprocess.Popen(
                [debian.program(*debian.NSPAWN), "--boot", "--directory", self.root, *alone, *apart],
                env=debian.environment("systemd-container"),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        eventually(self._init, PATIENCE_S, "systemd starts")
        booted = ("running\n", "degraded\n")
        eventually(
            lambda: self.attempt("systemctl is-system-running").stdout in booted, PATIENCE_S, "it boots"
        )

    def shut_down(self) -> None:
        assert self._end("poweroff") == 0

    def reboot(self) -> None:
        assert self._end("reboot") == REBOOT
        self.boot()

    def _end(self, how: str) -> int:
        assert self._nspawn is not None
        self.attempt(f"systemctl {how}")  # which may end this very command
        return self._nspawn.wait(PATIENCE_S)

    def pull_the_plug(self) -> None:
        if self._nspawn is not None and self._nspawn.poll() is None:
            os.kill(self._init() or self._nspawn.pid, signal.SIGKILL)
            self._nspawn.wait(PATIENCE_S)

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in a shell of root's. Its errors are part of `stdout`."""
        init = self._init()
        assert init is not None, "the container is not running"
        return subprocess.run(
            ["nsenter", f"--target={init}", "--all", "--root", "--wd", "bash", "-ec", command],
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )

    def _init(self) -> int | None:
        """Return the id that the container's systemd has on the host, once it runs.

        Invariant: that process is inside the container, so no command that joins it can reach the host.
        """
        assert self._nspawn is not None
        assert self._nspawn.poll() is None, self.root.with_name("console.log").read_text()[-2000:]
        pid = self._nspawn.pid
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            try:
                is_systemd = Path(f"/proc/{child}/comm").read_text() == "systemd\n"
                if is_systemd and Path(f"/proc/{child}/root").samefile(self.root):
                    return int(child)
            except FileNotFoundError, ProcessLookupError:  # a helper of systemd-nspawn that has ended
                continue
        return None
