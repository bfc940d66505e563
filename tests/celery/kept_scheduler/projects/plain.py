"""A project with its schedule in the code."""

import os
import signal

from celery import beat

from tests.celery.kept_scheduler.projects.common import make_app

if os.environ.get("TEST_GEVENT"):
    from gevent import monkey

    monkey.patch_all()


class Kept(beat.Scheduler):
    def setup_schedule(self):
        self.merge_inplace(self.app.conf.beat_schedule)


class Signalled(Kept):
    def tick(self):
        signal.raise_signal(signal.SIGTERM)
        beat.info("the code that the signal has interrupted continues")
        return super().tick()


app = make_app()
app.conf.imports = [__name__]
app.conf.beat_schedule = {"work": {"task": "shop.work", "schedule": 1.0, "args": ["work"]}}
