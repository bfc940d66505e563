"""Check unit files with Debian's systemd-analyze, whatever systemd the machine has."""

import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.harness import debian


def verify(units: Iterable[Path]) -> None:
    """Fail if systemd has anything to say about these units."""
    standard_units = debian.program("systemd", "").glob("**/lib/systemd/system")
    told = subprocess.run(
        [debian.program(*debian.SYSTEMD_ANALYZE), "verify", "--man=no", *units],
        env={**debian.environment("systemd"), "SYSTEMD_UNIT_PATH": ":".join(map(str, standard_units))},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (told.returncode, told.stderr) == (0, ""), told.stderr
