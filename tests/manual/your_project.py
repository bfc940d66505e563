"""The steps of docs/your-project.md, from which the other guides continue."""

import re
from pathlib import Path

from tests.harness.pages import Shell, shows, steps
from tests.harness.source_tree import ROOT
from tests.harness.stores import eventually

PAGE = (ROOT / "docs" / "your-project.md").read_text()
_CHECKS = ("jobguard status", "celery -A shop jobguard doctor")


def _without(heading: str) -> str:
    page, found = re.subn(rf"^### {heading}\n.*?(?=^##)", "", PAGE, flags=re.MULTILINE | re.DOTALL)
    assert found == 1
    return page


WITH_POSTGRESQL = _without("The built-in store")
WITH_OUR_STORE = _without("Your PostgreSQL")


def paste(shell: Shell, command: str, shown: list[str]) -> None:
    """Run a command. Only a check is repeated, because the services need time to start."""
    if command in _CHECKS:
        eventually(lambda: shell.says(command, shown), 240, f"`{command}` prints {shown}")
    else:
        code, printed = shell.run(command)
        assert (code, shows(printed, shown)) == (0, True)


def follow(page: str, shell: Shell, project: Path, *, installs: bool) -> None:
    for kind, block in re.findall(r"^```(ini|console)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        if kind == "ini":
            with (project / ".env").open("a") as variables:
                variables.write(block)
            continue
        for command, *shown in steps(block):
            if installs or "pip install" not in command:
                paste(shell, command, shown)
