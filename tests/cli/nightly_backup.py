"""A nightly backup under `jobguard run --once`."""

import subprocess

import pytest

NIGHTLY = ("--once", "backup", "--cron", "0 2 * * *", "--zone", "Europe/Berlin")
on_our_store = pytest.mark.parametrize("kind", ["jobguard"], indirect=True)


def end_of(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    out, told = process.communicate(timeout=60)
    return process.returncode, out, told
