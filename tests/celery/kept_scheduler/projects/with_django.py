"""A Django project with django-celery-beat. As a program, it runs each line of its input as Python."""

import json
import os
import sys
import time

import django
from celery import signals
from django.conf import settings

from tests.celery.kept_scheduler.projects.common import make_app, note

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["TEST_DATABASE"]}
settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    **{"USE_TZ": True, "DATABASES": {"default": SQLITE}, **json.loads(os.environ.get("TEST_DJANGO", "{}"))},
)

app = make_app()
signals.import_modules.connect(lambda **_: django.setup(), weak=False)  # as late as Celery's fixup does it
app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"


@app.task(name="shop.report")
def report(job):
    from django_celery_beat.models import PeriodicTask

    time.sleep(0.3)
    note(ran=job, count=PeriodicTask.objects.get(name=job).total_run_count)


def __getattr__(name):
    """Offer subclasses of the scheduler. Their base can be imported only once Django is set up."""
    if not name.endswith("Scheduler"):
        raise AttributeError(name)
    from django_celery_beat.schedulers import DatabaseScheduler

    class NotingScheduler(DatabaseScheduler):
        def apply_async(self, entry, **how):
            note(ticket=entry.model.pk)
            return super().apply_async(entry, **how)

    class ChoosyScheduler(DatabaseScheduler):
        def is_due(self, entry):
            return (False, 5) if entry.name == "held back" else super().is_due(entry)

    return {"NotingScheduler": NotingScheduler, "ChoosyScheduler": ChoosyScheduler}[name]


if __name__ == "__main__":
    django.setup()
    from datetime import UTC, datetime, timedelta

    from django.core.management import call_command
    from django.db import connection
    from django_celery_beat import models

    def add(name, every=None, cron=None, at=None, **fields):
        if every:
            fields["interval"] = models.IntervalSchedule.objects.create(every=every, period="seconds")
        if cron:
            fields["crontab"] = models.CrontabSchedule.objects.create(**cron)
        if at:
            fields |= {"clocked": models.ClockedSchedule.objects.create(clocked_time=at), "one_off": True}
        models.PeriodicTask.objects.create(name=name, args=f'["{name}"]', **{"task": "shop.work"} | fields)

    names = vars(models) | {
        "add": add,
        "row": lambda name: models.PeriodicTask.objects.filter(name=name),
        "after": lambda seconds: datetime.now(UTC) + timedelta(seconds=seconds),
        "sql": lambda text: connection.cursor().execute(text),
    }
    if models.PeriodicTask._meta.db_table not in connection.introspection.table_names():
        call_command("migrate", verbosity=0)
    for line in sys.stdin:
        print(json.dumps(eval(line, names), default=str), flush=True)
