"""A program that follows three values, and notes each state that it sees in a file of its own.

Its callback hangs for as long as a file named after its pid, with the suffix .stall, exists.
"""

import os
import sys
import time
from dataclasses import astuple, dataclass
from pathlib import Path

import jobguard


@dataclass(frozen=True)
class Database:
    host: int = 0
    port: int = 0
    password: int = 0


def main(folder: Path) -> None:
    notes = (folder / f"{os.getpid()}.seen").open("a", buffering=1)
    stall = folder / f"{os.getpid()}.stall"
    typed = jobguard.client().config("db", Database)
    plain = jobguard.Config("db")

    @typed.on_change
    def connect(database: Database) -> None:
        while stall.exists():
            time.sleep(0.05)
        notes.write(f"callback {' '.join(map(str, astuple(database)))}\n")

    connect(typed.value)
    last = None
    while True:
        now = astuple(typed.value), tuple(value for _, value in plain.items())
        if now != last:
            notes.write("".join(f"read {' '.join(map(str, state))}\n" for state in now))
            last = now
        time.sleep(0.01)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
