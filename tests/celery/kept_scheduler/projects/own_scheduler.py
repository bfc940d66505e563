"""A project whose scheduler has a table of its own, and writes a ticket for each message that it sends."""

import os
import sqlite3
import time
import uuid
from datetime import timedelta
from pathlib import Path

from celery import beat, signals

from tests.celery.kept_scheduler.projects.common import make_app, note


class Entry(beat.ScheduleEntry):
    def __init__(self, app, name, how, enabled):
        super().__init__(name, "shop.work", schedule=1.0, args=[name], app=app)
        if how == "slow":  # due once, for all that a test sees
            self.schedule.run_every, self.last_run_at = timedelta(hours=1), app.now() - timedelta(minutes=61)
        self.how, self.enabled = how, enabled

    def is_due(self):
        return super().is_due() if self.enabled else (False, 1.0)


class TableScheduler(beat.Scheduler):
    def setup_schedule(self):
        # SQLite refuses every other thread than the one that has connected.
        self.database = sqlite3.connect(os.environ["TEST_DATABASE"], isolation_level=None)

    @property
    def schedule(self):
        rows = self.database.execute("SELECT name, how, enabled FROM jobs").fetchall()
        return {row[0]: Entry(self.app, *row) for row in rows}

    def tick(self):
        Path(os.environ["TMPDIR"], f"alive-{os.getpid()}").touch()
        return super().tick()

    def reserve(self, entry):
        self.database.execute("UPDATE jobs SET runs = runs + 1 WHERE name = ?", [entry.name])
        return entry

    def apply_async(self, entry, producer=None, **_):
        """Send with a ticket as the task id, and without the entry's options."""
        if entry.how == "slow":
            note(ticket="", job=entry.name)
            time.sleep(6)
            return
        for tenant in {"nothing": [], "tenants": ["a", "b", "c"]}.get(entry.how, [""]):
            ticket = str(uuid.uuid4())
            note(ticket=ticket, job=entry.name)
            task = "shop.wrapper" if entry.how == "wrapped" else entry.task
            self.app.send_task(task, [entry.name + tenant], task_id=ticket, producer=producer)


class LoadingScheduler(TableScheduler):
    sync_every = 1
    schedule = {}

    def sync(self):
        self.schedule = {}
        self.schedule = TableScheduler.schedule.fget(self)


class LoopingScheduler(TableScheduler):
    def tick(self):
        for entry in self.schedule.values():
            self.apply_async(entry)
        return 1.0


@signals.beat_init.connect
def greet(sender, **_):
    note(scheduler=type(sender.scheduler).__name__)


app = make_app()
app.conf.beat_scheduler = TableScheduler
