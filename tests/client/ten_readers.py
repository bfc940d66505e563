"""A program that follows a database's address: as a site, in Celery's pool, or by itself.

The environment variable READER names its part. Each process notes its part and its host in a file.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from celery import Celery, signals

import jobguard

PART = os.environ["READER"]
FOLDER = Path(os.environ["READERS_FOLDER"])


@dataclass(frozen=True)
class Database:
    host: str

    def __post_init__(self) -> None:
        if PART == "rejects" and self.host == "db2":
            raise ValueError("db2 is not allowed here")


def connect(database: Database) -> None:
    (FOLDER / f"{os.getpid()}.host").write_text(database.host)


async def connect_later(database: Database) -> None:
    await asyncio.sleep(0)
    if PART == "raises" and database.host == "db2":
        raise ConnectionRefusedError("db2 refuses the login")
    connect(database)


def follow(callback: Callable[[Database], object] = connect) -> None:
    database = jobguard.client().config("db", Database)
    database.on_change(callback)
    connect(database.value)


async def follow_on_a_loop() -> None:
    follow(connect_later)
    await asyncio.Event().wait()


def application(_: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [])
    return []


app = Celery("readers", broker="memory://")
signals.worker_process_init.connect(lambda **_: follow(), weak=False)

if __name__ == "__main__" and PART != "without-handler":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())

if PART in ("gunicorn", "uwsgi"):
    follow()
elif PART in ("raises", "killed"):
    asyncio.run(follow_on_a_loop())
elif PART != "celery":
    follow()
    threading.Event().wait()
