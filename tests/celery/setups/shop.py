"""The project of the ordinary day, in any set-up. Variables alone switch jobguard on.

As a program, it creates its database, or sends as many ordinary tasks as its argument says.
"""

import json
import os
import sys
import time
from pathlib import Path

import celery
from celery import Celery, chord
from kombu import Exchange, Queue

import jobguard

RELEASE, _, BROKER, EXCHANGE, SCHEDULE, _, LIBRARY = os.environ["TEST_SETUP"].split()
JOURNAL, QUEUE = Path(os.environ["TEST_JOURNAL"]), os.environ["TEST_NAMESPACE"]
PERIODS = {"digest": 4, "poll": 4, "mailing": 10**9, "export": 10**9}  # the day starts the last two by hand

assert celery.__version__.startswith(f"{RELEASE}."), celery.__version__

app = Celery("shop", broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
app.conf.update(task_default_queue=QUEUE, control_exchange=QUEUE, broker_connection_retry_on_startup=True)
if BROKER == "sqs":
    app.conf.broker_transport_options = {"wait_time_seconds": 0, "polling_interval": 0.5}
if EXCHANGE == "topic":
    app.conf.task_queues = [Queue(QUEUE, Exchange(f"{QUEUE}-topic", "topic"), routing_key="shop.#")]
    app.conf.task_routes = {"shop.*": {"queue": QUEUE, "routing_key": "shop.work"}}
if SCHEDULE == "code":
    app.conf.beat_schedule = {
        name: {"task": f"shop.{name}", "schedule": each} for name, each in PERIODS.items()
    }
else:
    import django
    from django.conf import settings

    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": JOURNAL.with_name("db"),
        "OPTIONS": {"timeout": 60},
    }
    settings.configure(
        INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, TIME_ZONE="UTC"
    )
    django.setup()
    app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"

PollBase = app.Task
if LIBRARY == "celery-singleton":
    from celery_singleton import Singleton as PollBase
elif LIBRARY == "celery-once":
    from celery_once import QueueOnce as PollBase

    app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {"url": os.environ["TEST_BACKEND"]}}


def note(event: str, what: str, which: object) -> None:
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({"event": event, "what": what, "which": str(which)}) + "\n")


def planned_time() -> str:
    return jobguard.current().nominal_time.isoformat()


@app.task(name="shop.digest")
def digest() -> None:
    note("done", "digest", planned_time())


@app.task(name="shop.poll", base=PollBase)
def poll() -> None:
    note("done", "poll", planned_time())


@app.task(name="shop.export")
def export() -> None:
    """Work until the day says that it is enough."""
    note("started", "export", run := planned_time())
    while not JOURNAL.with_name(f"enough {run}").exists():
        time.sleep(0.1)
    note("done", "export", run)


@app.task(name="shop.mailing")
def mailing() -> None:
    run = planned_time()
    chord(mail.si(f"{run} {customer}") for customer in range(3))(mail.si(f"{run} report"))
    note("done", "mailing", run)


@app.task(name="shop.mail")
def mail(to: str) -> None:
    note("done", "mail", to)


@app.task(name="shop.order", ignore_result=True)
def order(number: int) -> None:
    time.sleep(0.5)
    note("done", "order", number)


def create_tables() -> None:
    from django.core.management import call_command
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    call_command("migrate", verbosity=0)
    for name, seconds in PERIODS.items():
        interval, _ = IntervalSchedule.objects.get_or_create(every=seconds, period="seconds")
        PeriodicTask.objects.create(name=name, task=f"shop.{name}", interval=interval)


if __name__ == "__main__":
    if sys.argv[1] == "tables":
        create_tables()
    for each in range(int(sys.argv[1])) if sys.argv[1].isdigit() else ():
        order.delay(each)
