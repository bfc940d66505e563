"""Two real cron daemons run the same converted crontab, and each line does its work once.

They are busybox's crond, with spool folders of their own. Their clocks begin just before midnight, so the
test need not wait for a minute to pass, and fakeroot lets them run for any user.
"""

import os
import pwd
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from click.testing import Result

from jobguard import Client, observe
from tests.harness import debian
from tests.harness.forked import JOBGUARD
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

CRONTAB = r"""
TZ=America/New_York
0 0 * * *   cd {folder} && ./manage.py clearsessions
0 0 * * *   cd {folder} && ./manage.py send_invoices  # it's the same program
0 0 * * 0-6 (sleep 2.5; {folder}/manage.py background) >/dev/null 2>&1 &
0 0 * * *   exec {folder}/manage.py exec
0 0 * * *   . {folder}/profile
0 */12 * * * echo "year-$(date +\%Y | wc -c)" >>{folder}/work
"""
WORK = ["background", "clearsessions", "exec", "profile", "send_invoices", "year-5"]


@contextmanager
def crond(folder: Path, crontab: str, client: Client) -> Iterator[Callable[[], list[str]]]:
    """Run a daemon. Returns a function that lists the exit codes of the lines that have ended."""
    spool, codes, shell = folder / "spool", folder / "codes", folder / "shell"
    spool.mkdir(parents=True)
    codes.touch()
    shell.write_text(f'#!/bin/sh\n/bin/sh "$@"\necho $? >>{codes}\n')
    shell.chmod(0o755)
    (spool / pwd.getpwuid(os.getuid()).pw_name).write_text(f"SHELL={shell}\n{crontab}")
    busybox, fakeroot = debian.program(*debian.BUSYBOX), debian.program(*debian.FAKEROOT)
    (loader,) = busybox.glob("lib/*-linux-*/ld-linux*")
    (faketime,) = debian.program(*debian.FAKETIME).rglob("libfaketime.so.1")
    (library,) = fakeroot.rglob("libfakeroot-sysv.so")
    key, faked = subprocess.check_output([fakeroot / "bin/faked-sysv"], text=True, timeout=60).split(":")
    with ExitStack() as stack:
        stack.callback(os.kill, int(faked), signal.SIGTERM)
        process = subprocess.Popen(
            [
                *(loader, "--library-path", loader.parent, "--preload", f"{library} {faketime}"),
                *(busybox / "bin/busybox", "crond", "-f", "-L", folder / "log", "-c", spool),
            ],
            env={
                "PATH": f"{Path(JOBGUARD).parent}:{os.defpath}",
                "JOBGUARD_ENDPOINTS": ",".join(client.urls),
                "JOBGUARD_NAMESPACE": client.namespace,
                "JOBGUARD_TIMEOUT": "30",
                "FAKEROOTKEY": key,
                "FAKETIME": "@2026-03-01 23:59:55",
            },
            stdin=subprocess.DEVNULL,
        )
        for name in ("faketime_shm", "sem.faketime_sem"):  # which libfaketime removes only in `exit`
            stack.callback(Path(f"/dev/shm/{name}_{process.pid}").unlink, missing_ok=True)
        stack.enter_context(process)
        stack.callback(process.kill)

        def ended() -> list[str]:
            assert process.poll() is None, (folder / "log").read_text()
            return codes.read_text().split()

        yield ended


@pytest.mark.parametrize("kind", ["jobguard"], indirect=True)
def test_each_line_runs_once(client: Client, run: Callable[..., Result], tmp_path: Path) -> None:
    (tmp_path / "manage.py").write_text(f'#!/bin/sh\necho "$1" >>{tmp_path}/work\n')
    (tmp_path / "manage.py").chmod(0o755)
    (tmp_path / "profile").write_text(f"echo profile >>{tmp_path}/work\n")
    (tmp_path / "crontab").write_text(CRONTAB.format(folder=tmp_path))
    crontab = run("schedules", "import", "crontab", str(tmp_path / "crontab"), "--no-users").stdout
    with crond(tmp_path / "a", crontab, client) as a, crond(tmp_path / "b", crontab, client) as b:
        eventually(lambda: len(a() + b()) == 2 * len(WORK), 120, "the end of each line on both hosts")
        assert set(a() + b()) == {"0"}
    assert sorted((tmp_path / "work").read_text().split()) == WORK
    assert [each.verdict for each in observe.runs(client).items] == ["ran"] * len(WORK)
