"""No option reads an endless file, such as a device that was named by mistake, into memory."""

from contextlib import chdir
from pathlib import Path

import pytest
from click.testing import CliRunner

from jobguard.cli import main
from tests.harness.ports import REFUSING


@pytest.mark.parametrize(
    "words",
    [
        ["status", "--username", "app", "--password-file"],
        ["cluster", "user", "password", "app", "--new-password-file"],
        ["store", "backup", "unwritten", "--username", "root", "--password-file"],
    ],
    ids=" ".join,
)
def test_a_file_that_is_too_long_for_a_password_is_refused(words: list[str], tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_bytes(bytes(1_000_000))
    environment = {"JOBGUARD_ENDPOINTS": REFUSING, "JOBGUARD_TIMEOUT": "0.1"}
    with chdir(tmp_path):
        done = CliRunner(env=environment).invoke(main, [*words, str(file)], catch_exceptions=False)
    assert done.exit_code != 0
    assert "has more than 65,536 characters: name a file that holds only the secret" in done.stderr
