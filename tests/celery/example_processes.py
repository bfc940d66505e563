"""Run the commands of an example project."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.harness import forked


@contextlib.contextmanager
def running(folder: Path, environment: dict[str, str], *commands: list[str]) -> Iterator[None]:
    """Each with a log of its own beside the others', and stopped by its own id."""
    processes = []
    try:
        for number, command in enumerate(commands):
            with Path(environment["TMPDIR"], f"example-{number}.log").open("wb") as log:
                processes.append(forked.popen(command, cwd=folder, env=environment, stdout=log, stderr=log))
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait(60)
