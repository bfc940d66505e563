"""Programs, scripts and dashboards that were written for the latest release find all they use in today's."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.releases import LATEST
from tests.released import surface

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def todays() -> list[str]:
    said = subprocess.run(
        [sys.executable, surface.__file__], capture_output=True, text=True, timeout=110, check=False
    )
    assert said.returncode == 0, said.stderr
    return said.stdout.splitlines()


@pytest.mark.slow
def test_all_that_was_released_is_still_there(todays: list[str]) -> None:
    """`surface.txt` stays as it is: what today's build offers besides needs no line there."""
    lost = surface.lost((HERE / LATEST / "surface.txt").read_text().splitlines(), todays)
    assert not lost, f"users of {LATEST} would miss this:\n" + "\n".join(lost)


@pytest.mark.parametrize(
    ("released", "today"),
    [
        ("jobguard.f(a, b=1)", "jobguard.f(a, b=1, c=2)"),
        ("jobguard.f(a, b=1)", "jobguard.f(a=0, b=1, *, c=2)"),
        ("jobguard.f(a, *, b=1)", "jobguard.f(a, b=1)"),
        ("jobguard x\njobguard x needs --y", "jobguard x"),
        ("jobguard x", "jobguard x\njobguard x --y\njobguard z\njobguard z needs --y"),
    ],
)
def test_what_is_added_breaks_nothing(released: str, today: str) -> None:
    assert surface.lost(released.splitlines(), today.splitlines()) == []


@pytest.mark.parametrize(
    ("released", "today", "lost"),
    [
        ("jobguard.f()", "jobguard.g()", "gone or changed: jobguard.f"),
        ("jobguard.f(a)", "jobguard.f()", "gone or changed: jobguard.f() takes a"),
        ("jobguard.f(a=1)", "jobguard.f(a=2)", "gone or changed: jobguard.f() takes a=1 by default"),
        ("jobguard.f(a, b)", "jobguard.f(b, a)", "gone or changed: jobguard.f() takes a as argument 1"),
        ("jobguard.f(a)", "jobguard.f(a, b)", "new: jobguard.f needs b"),
        ("jobguard x --y", "jobguard x", "gone or changed: jobguard x --y"),
        ("jobguard x", "jobguard x\njobguard x needs --y", "new: jobguard x needs --y"),
        ("JSON Run.job", "JSON Run.job\nJSON Run.job may be missing", "new: JSON Run.job may be missing"),
    ],
)
def test_what_would_break_users_is_named(released: str, today: str, lost: str) -> None:
    assert lost in surface.lost(released.splitlines(), today.splitlines())
