"""A reader follows docs/first-project.md.

Only the ports are the test's, and its own venv stands in for the first step.
"""

import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness import redis_program
from tests.harness.pages import Shell, blocks, shows, steps
from tests.harness.ports import free_ports
from tests.harness.stores import eventually
from tests.manual.first_switch import see_the_doctor

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
PORTS = ("6390", "8000", *map(str, range(2379, 2385)))
ONLY_READS = ("jobguard status", "jobguard leaders", "jobguard runs list", "jobguard locks list")


def follow(shell: Shell, block: str) -> None:
    for command, *lines in steps(block):
        if command.startswith(ONLY_READS):
            eventually(lambda: shell.says(command, lines), 240, f"`{command}` prints {lines}")  # noqa: B023
        else:
            code, printed = shell.run(command)
            assert code == 0
            assert shows(printed, lines)


def kill_the_leading_beat(shell: Shell) -> None:
    def leader() -> list[str]:
        return re.findall(r"^beat +\S+ pid (\d+)", shell.run("jobguard leaders")[1], re.MULTILINE)

    def runs() -> int:
        return shell.run("jobguard runs list")[1].count(" ran ")

    (killed,) = leader()
    shell.run(f"kill -9 {killed}")
    eventually(lambda: leader() not in ([], [killed]), 240, "the other beat leads")
    before = runs()
    eventually(lambda: runs() > before, 240, "another digest")


def test_a_flask_project_gets_three_nodes_two_beats_and_a_released_lock(tmp_path: Path) -> None:
    free = dict(zip(PORTS, map(str, free_ports(len(PORTS))), strict=True))
    written = (ROOT / "docs" / "first-project.md").read_text()
    page = re.sub(rf"\b({'|'.join(PORTS)})\b", lambda port: free[port[0]], written)
    (tmp_path / "shop.py").write_text(*blocks(page, "python"))
    (tmp_path / "Procfile").write_text(*blocks(page, "procfile"))
    _, start, look, release, stop = blocks(page, "console")
    redis_program.program()
    with closing(Shell(tmp_path)) as shell:
        # A busy machine must not look like an outage.
        shell.run("set -m; export JOBGUARD_SESSION_TTL=120 JOBGUARD_TIMEOUT=60")
        for block in (start, look, release):
            follow(shell, block)
        eventually(lambda: "LockLost" in (tmp_path / "import.log").read_text(), 240, "the import ends")
        see_the_doctor(shell, "celery -A shop:celery_app")
        kill_the_leading_beat(shell)
        follow(shell, stop)
        eventually(lambda: not shell.running(), 240, "the last step ends every process")
