"""A FastAPI site whose daily newsletter stores a checkpoint after each mail, until the file `end` exists."""

import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from apscheduler.schedulers.background import BackgroundScheduler
from fastapi import FastAPI

import jobguard

MAILS, DUE = Path(os.environ["MAILS"]), datetime.fromisoformat(os.environ["DUE"])


def newsletter() -> None:
    run = jobguard.current()
    for user in count((run.last_checkpoint or 0) + 1):
        if MAILS.with_name("end").exists():
            return
        with MAILS.open("a") as mails:
            print(user, os.getpid(), file=mails)
        time.sleep(0.1)
        run.checkpoint(user)


def has_begun() -> bool:
    return bool(MAILS.read_text())


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    scheduler = BackgroundScheduler(timezone=UTC)
    scheduler.add_executor("jobguard")
    # The job is due only in the processes that start before its first mail.
    first = {} if has_begun() else {"next_run_time": DUE, "misfire_grace_time": None}
    scheduler.add_job(newsletter, "interval", days=1, start_date=DUE, id="newsletter", **first)
    scheduler.start()
    MAILS.with_name(f"up-{os.getpid()}").touch()
    yield
    scheduler.shutdown()


app = FastAPI(lifespan=lifespan)
