"""A project with an hourly job for each minute. So within an hour, no job may run twice."""

import os
from importlib import import_module

from celery.schedules import crontab

app = import_module(f"{__package__}.{os.environ['TEST_BASE']}").app
app.conf.beat_schedule = {
    str(minute): {"task": "shop.work", "schedule": crontab(minute=minute), "args": [str(minute)]}
    for minute in range(60)
}
