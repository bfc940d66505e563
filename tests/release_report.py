"""Remember each attempt at a part of `make release`, and list all that has failed.

Say that a drill fails, and passes when a person runs `make release` again. The packages are then built, but
the report still names that drill. A check that fails by chance has a cause, which may be in the product.
"""

import os
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import msgspec

from tests.harness import failures


class Attempt(msgspec.Struct, frozen=True):
    """One run of a part. `failures` is empty if it has passed, or if a whole command has failed."""

    part: str
    commit: str
    began: datetime
    has_passed: bool
    failures: list[str]


def version_of(root: Path) -> str:
    return str(tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"])


@contextmanager
def recorded(part: str, root: Path) -> Iterator[None]:
    """Record how the block ends, and which failures its commands have named."""
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=root, text=True).strip()
    began = datetime.now(UTC)
    has_passed = False
    with (
        tempfile.NamedTemporaryFile("r") as named,
        mock.patch.dict(os.environ, {failures.VARIABLE: named.name}),
    ):
        try:
            yield
            has_passed = True
        finally:
            names = list(dict.fromkeys(named.read().splitlines()))
            _append(Attempt(part, commit, began, has_passed, names), _journal(root))


def report(root: Path) -> str:
    """List the failures of all attempts at this version, the oldest first."""
    journal = _journal(root)
    attempts = msgspec.json.Decoder(Attempt).decode_lines(journal.read_bytes()) if journal.exists() else []
    lines = []
    for position, attempt in enumerate(attempts):
        if not attempt.has_passed:
            outcome = _outcome(attempt, attempts[position + 1 :])
            lines.append(f"  {attempt.part} at {attempt.commit}, {attempt.began:%F %R} UTC: {outcome}")
            lines += (f"    {name}" for name in attempt.failures)
    if not lines:
        return f"No check of {version_of(root)} has failed so far."
    return "\n".join([f"These checks of {version_of(root)} have failed:", *lines])


def _outcome(attempt: Attempt, later: list[Attempt]) -> str:
    for repetition in later:
        if repetition.part == attempt.part and repetition.has_passed:
            where = "the same commit" if repetition.commit == attempt.commit else repetition.commit
            return f"failed or was interrupted, and passed later at {where}"
    return "failed or was interrupted, and has not passed since"


def _append(attempt: Attempt, journal: Path) -> None:
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("ab") as file:
        file.write(msgspec.json.encode(attempt) + b"\n")


def _journal(root: Path) -> Path:
    return root / "build" / "release" / f"attempts-{version_of(root)}.jsonl"
