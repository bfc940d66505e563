"""Run the checkout's Procfile for `make up`, until Ctrl-C or until one of its processes ends.

honcho and its like signal all processes at once. That kills tasks in their pool processes, and takes the
broker away from the workers, which then print tracebacks. Here the workers end first, and the broker last.
"""

import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TextIO

from jobguard.demo.processes import DemoProcess, stopped_at_the_end

_FOLDER = Path(".demo")
_ROUND_S = 0.2


def main() -> None:
    _FOLDER.mkdir(exist_ok=True)
    processes = _read(Path("Procfile"))
    ended: list[str] = []
    with ExitStack() as stack:
        logs = {
            name: stack.enter_context(process.log.open("w+", errors="replace"))
            for name, process in processes.items()
        }
        with suppress(KeyboardInterrupt), stopped_at_the_end(processes):
            for name, process in processes.items():
                process.start()
                print(f"{name:8}| started with pid {process.pid}")
            while not ended:
                time.sleep(_ROUND_S)
                ended = [name for name, process in processes.items() if not process.runs()]
                _print_new_lines(logs)
        _print_new_lines(logs)
    if ended:
        raise SystemExit(
            f"{ended[0]} has ended, so the others were stopped:\n{processes[ended[0]].end_of_log()}"
        )


def _read(procfile: Path) -> dict[str, DemoProcess]:
    processes = {}
    for line in procfile.read_text().splitlines():
        name, _, command = line.partition(":")
        if command and not name.startswith("#"):
            # With `exec`, a signal reaches the program and not its shell.
            words = ["sh", "-c", f"exec env {command}"]
            processes[name] = DemoProcess(name, words, {"PYTHONUNBUFFERED": "1"}, _FOLDER / f"{name}.log")
    return processes


def _print_new_lines(logs: Mapping[str, TextIO]) -> None:
    for name, log in logs.items():
        for line in log.read().splitlines():
            print(f"{name:8}| {line}", flush=True)


if __name__ == "__main__":
    main()
