"""Fill django-celery-beat's tables with unusual rows, and print as JSON what the import reads from them.

It is a program of its own, because Django's settings cannot be changed once they are loaded.
"""

import sys
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from typing import Any

import django
import msgspec
from celery import Celery
from django.conf import settings

from jobguard.celery.old_schedules import old_schedules
from jobguard.operate.definition import Definition

NAIVE = {"USE_TZ": False, "TIME_ZONE": "Asia/Shanghai", "DJANGO_CELERY_BEAT_TZ_AWARE": False}
ZONES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {  # the settings of Django and of Celery
    "aware": ({"USE_TZ": True}, {"timezone": "Europe/Berlin"}),
    "naive": (NAIVE, {"timezone": "Asia/Shanghai", "enable_utc": False}),
    "local": (NAIVE, {"enable_utc": False}),  # Celery uses the zone of the process
}
CRONTABS = (
    "0 2 * * *",
    "*/25 22-2 * * *",
    "0 12 1-7 * mon",
    "30 12 */2 * */2",
    "0 12 * * fri-mon",
    "5-50/20 12 31 */2 *",
    "0 12 * * sunday",
)
ODD: dict[str, tuple[dict[str, Any], str]] = {  # a row's fields, and a part of the reason
    "kwargs in Python": ({"kwargs": "{'a': 1}"}, "kwargs is not JSON"),
    "disabled": ({"args": "(1,)", "enabled": False}, "args is not JSON"),
    "args of one number": ({"args": "5"}, "args"),
    "headers in a list": ({"headers": "[1]"}, "headers"),
    "weekday 7": ({"crontab": "0 2 * * 7"}, "7"),
    "hour 24": ({"crontab": "0 24 * * *"}, "24"),
    "30 February": ({"crontab": "0 2 30 2 *"}, "30"),
    "unknown zone": ({"crontab": "0 3 * * *"}, "Mars/Olympus"),
    "no schedule": ({"interval": None}, "no schedule"),
    "every 0 seconds": ({"interval": 0}, "0 s"),
}


def fill_tables() -> None:
    from django.core.management import call_command
    from django.db import connection
    from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule, PeriodicTask

    def moment(year: int) -> datetime:
        return datetime(year, 1, 1, tzinfo=UTC if settings.USE_TZ else None)

    call_command("migrate", verbosity=0)
    rows: dict[str, dict[str, Any]] = {
        **{fields: {"crontab": fields} for fields in CRONTABS},
        **{name: fields for name, (fields, _) in ODD.items()},
        "expires": {"expires": moment(2099)},
        "has expired": {"expires": moment(2020)},
        "once, later": {"crontab": "0 2 * * *", "one_off": True, "start_time": moment(2099)},
        "has started": {"crontab": "0 2 * * *", "start_time": moment(2026), "last_run_at": moment(2020)},
        "two schedules": {"clocked": ClockedSchedule.objects.create(clocked_time=moment(2099))},
        "headers": {"headers": '{"x": 1}', "queue": "mail"},
        "from the code": {},
    }
    for name, given in rows.items():
        fields = dict(given)
        if "crontab" in fields:
            names = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
            crontab = dict(zip(names, fields["crontab"].split(), strict=True))
            fields["crontab"] = CrontabSchedule.objects.create(**crontab, timezone="America/New_York")
        elif (every := fields.get("interval", 60)) is not None:
            fields["interval"] = IntervalSchedule.objects.create(every=every, period="seconds")
        PeriodicTask.objects.bulk_create([PeriodicTask(name=name, task="shop.digest", **fields)])  # unchecked
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE {CrontabSchedule._meta.db_table} SET timezone = 'Mars/Olympus' WHERE hour = '3'"
        )


def disagreements(app: Celery, job: str, definition: Definition) -> list[datetime]:
    """Return the planned times at which django-celery-beat is not due, or before which it is due already."""
    from django_celery_beat.models import PeriodicTask
    from django_celery_beat.schedulers import ModelEntry

    def is_due(last: datetime, now: datetime) -> bool:
        entry = ModelEntry(PeriodicTask.objects.get(name=job), app=app)
        entry.last_run_at, entry.schedule.nowfun = last, lambda: now.astimezone(entry.schedule.tz)
        return bool(entry.is_due().is_due)

    summer = definition.times().after(datetime(2027, 4, 1, tzinfo=UTC))
    planned = [each for each in islice(summer, 30) if each < datetime(2027, 10, 30, tzinfo=UTC)]
    assert len(planned) > 2
    return [
        due
        for last, due in pairwise(planned)
        if is_due(last, due - timedelta(seconds=1)) or not is_due(last, due)
    ]


def main(zones: str) -> None:
    of_django, of_celery = ZONES[zones]
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, **of_django)
    django.setup()
    app = Celery("shop", broker="memory://")
    app.conf.update(of_celery)

    @app.on_after_finalize.connect
    def add_entry(**_: object) -> None:
        app.add_periodic_task(60, app.signature("shop.digest"), name="from the code")

    fill_tables()
    found = {}
    for each in old_schedules(app, "django-celery-beat"):
        found[each.job] = msgspec.structs.asdict(each)
        if each.job in CRONTABS and each.definition:
            found[each.job]["disagreements"] = disagreements(app, each.job, each.definition)
    sys.stdout.buffer.write(msgspec.json.encode(found))


if __name__ == "__main__":
    main(sys.argv[1])
