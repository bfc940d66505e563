"""What the projects of these tests share. Like them, it knows Celery and nothing else."""

import json
import os
from pathlib import Path
from typing import Any

import billiard
from celery import Celery


def note(**facts: Any) -> None:
    with Path(os.environ["TEST_JOURNAL"]).open("a") as journal:
        journal.write(json.dumps(facts, default=str) + "\n")


def make_app() -> Celery:
    if os.environ.get("TEST_SPAWN"):
        billiard.set_start_method("spawn", force=True)
    app = Celery("shop", broker=os.environ["TEST_BROKER"])
    app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")))

    @app.task(name="shop.work", bind=True)
    def work(self: Any, job: str, **kwargs: Any) -> None:
        note(ran=job, id=self.request.id, kwargs=kwargs)
        if kwargs.get("fail"):
            raise RuntimeError("as asked")

    @app.task(name="shop.wrapper")
    def wrapper(job: str) -> None:
        note(ran=job)

    return app
