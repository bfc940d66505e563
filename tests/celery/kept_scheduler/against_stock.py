"""Play the same rows under a scheduler's own beat and under jobguard, while the clock moves minute by minute.

As a program, it takes the name of a scheduler and a seed, and prints the minutes at which each row was sent.
"""

import json
import os
import random
import sys
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime, timedelta

import time_machine
from celery import Celery

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.namespace import Registration
from jobguard.celery.beat.schedule.job_source import BeatSchedule
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.celery.beat.term import Lasting, Term
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler
from jobguard.celery.kept_scheduler.django_rows import DjangoRows, has_django_rows, with_all_rows
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from tests.celery.stage import Fleet

START, MINUTES = datetime(2026, 11, 24, 12, tzinfo=UTC), 150
DATABASE = os.environ["TEST_DATABASE"]  # a file for SQLite, or the port of PostgreSQL
app = Celery("shop", broker="memory://")
app.conf.update(result_expires=None, jobguard_jobs={"*": {"overlap": "allow"}})


def at(minute):
    return START + timedelta(minutes=minute)


class DjangoTable:
    def __init__(self, variant):
        import django
        from django.conf import settings
        from django.core.management import call_command

        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}
        settings.configure(
            USE_TZ=True,
            INSTALLED_APPS=["django_celery_beat"],
            DATABASES={"default": database},
            TIME_ZONE="UTC",
        )
        django.setup()
        call_command("migrate", verbosity=0)
        from django_celery_beat import models
        from django_celery_beat.schedulers import DatabaseScheduler

        class Narrowing(DatabaseScheduler):
            def enabled_models_qs(self):
                return super().enabled_models_qs().exclude(name="row 0")

        self.models = models
        self.kind = Narrowing if variant == "narrowing" else DatabaseScheduler

    def add(self, name, every=None, cron=None, clocked=None, **fields):
        if every:
            fields["interval"] = self.models.IntervalSchedule.objects.create(every=every, period="minutes")
        if cron:
            fields["crontab"] = self.models.CrontabSchedule.objects.create(**cron)
        if clocked:
            fields["clocked"] = self.models.ClockedSchedule.objects.create(clocked_time=clocked)
        self.models.PeriodicTask.objects.create(name=name, task="work", **fields)

    def edit(self, name, last_run_at):
        row = self.models.PeriodicTask.objects.get(name=name)
        row.last_run_at = last_run_at
        row.save()

    def switch(self, name, **fields):
        """Do what the admin's actions for selected rows do."""
        self.models.PeriodicTask.objects.filter(name=name).update(**fields)
        self.models.PeriodicTasks.update_changed()

    def clear(self):
        self.models.PeriodicTask.objects.all().delete()


class TenantTables(DjangoTable):
    """A table for each of two tenants on PostgreSQL, under tenant-schemas-celery."""

    SCHEMAS = ("north", "south")

    def __init__(self):
        import django
        from django.conf import settings

        where = {"HOST": "127.0.0.1", "PORT": DATABASE, "USER": "postgres", "NAME": "postgres"}
        apps = [
            "django_tenants",
            "django.contrib.contenttypes",
            "django_celery_beat",
            "tests.celery.kept_scheduler",
        ]
        settings.configure(
            USE_TZ=True,
            DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", **where}},
            DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
            INSTALLED_APPS=apps,
            SHARED_APPS=apps,
            TENANT_APPS=["django_celery_beat"],
            TENANT_MODEL="kept_scheduler.Tenant",
            TIME_ZONE="UTC",
        )
        django.setup()
        from django.core.management import call_command
        from django.db import connection
        from django_celery_beat import models
        from django_tenants.models import TenantMixin

        class Tenant(TenantMixin):
            class Meta:
                app_label = "kept_scheduler"

        with connection.schema_editor() as editor:
            editor.create_model(Tenant)
        call_command("migrate_schemas", shared=True, verbosity=0)
        self.tenants = [Tenant(schema_name=name) for name in self.SCHEMAS]
        for tenant in self.tenants:
            tenant.save(verbosity=0)
        from tenant_schemas_celery.db_scheduler import TenantAwareDatabaseScheduler

        self.models, self.kind = models, TenantAwareDatabaseScheduler

    def add(self, name, **fields):
        with self.tenants[len(name) % 2]:
            super().add(name, **fields)

    def switch(self, name, **fields):
        with self.tenants[len(name) % 2]:
            super().switch(name, **fields)

    def clear(self):
        for tenant in self.tenants:
            with tenant:
                super().clear()


class AlchemyTable:
    def __init__(self):
        from sqlalchemy_celery_beat import models
        from sqlalchemy_celery_beat.schedulers import DatabaseScheduler

        app.conf.beat_dburi = f"sqlite:///{DATABASE}"
        self.models, self.kind, self.session = models, DatabaseScheduler, DatabaseScheduler(app=app).Session

    def add(self, name, every=None, cron=None, clocked=None, **fields):
        if every:
            schedule = self.models.IntervalSchedule(every=every, period=self.models.Period.MINUTES)
        elif cron:
            schedule = self.models.CrontabSchedule(**cron)
        else:
            schedule = self.models.ClockedSchedule(clocked_time=clocked)
        if not clocked and "start_time" not in fields:
            # Otherwise its own beat counts from scratch at each change of any row, and starts this one late.
            fields["last_run_at"] = datetime.now(UTC)
        with closing(self.session()) as session:
            session.add(schedule)
            session.commit()
            session.add(self.models.PeriodicTask(name=name, task="work", schedule_model=schedule, **fields))
            session.commit()

    def switch(self, name, **fields):
        with closing(self.session()) as session:
            session.query(self.models.PeriodicTask).filter_by(name=name).one().update(**fields)
            session.commit()

    def clear(self):
        with closing(self.session()) as session:
            session.query(self.models.PeriodicTask).delete()
            self.models.PeriodicTaskChanged.update_from_session(session)  # the clock was set back


def draw(seed, *, rewrites):
    """Return what the application does, by minute. With `rewrites`, it also writes `last_run_at`."""
    chance, steps = random.Random(seed), defaultdict(list)
    steps[0].append(("add", "at night", {"cron": {"minute": "0", "hour": "1"}}))
    steps[0].append(("add", "off", {"cron": {"minute": "*/10"}}))
    steps[25].append(("switch", "off", {"enabled": False}))
    if rewrites:
        steps[0].append(("add", "switched", {"every": 30}))
        steps[40].append(("switch", "switched", {"enabled": False, "last_run_at": None}))
        steps[45].append(("switch", "switched", {"enabled": True}))
    for number in range(20):
        name, added, every = f"row {number}", chance.randint(1, 40), chance.choice([7, 30, 60, 1440, 10080])
        later = added + chance.randint(1, 60)
        rows = [
            {"every": every},
            {"every": every, "start_time": at(added)},
            {"every": every, "start_time": at(later)},
            {"every": every, "start_time": at(later), "one_off": True},
            {"cron": {"minute": str(chance.randrange(60))}},
            {"clocked": at(later), "one_off": True},
        ]
        if rewrites:
            rows += [{"every": every, "last_run_at": at(added - ago)} for ago in (every * 3 // 2, 10**7, -50)]
        row = rows[number % len(rows)]
        steps[added].append(("add", name, row))
        if rewrites and "every" in row and not row.get("one_off"):
            edited, ago = later + chance.randint(2, 30), chance.choice([every, every * 2, 3, 0, -20])
            steps[edited].append(("edit", name, {"last_run_at": at(edited - ago)}))
    return steps


def stock_beat(kind, send):
    scheduler = kind(app=app)
    scheduler.apply_entry = lambda entry, producer=None: send(entry.name)
    scheduler.producer = None

    def tick():
        for _ in range(30):  # each call sends one entry at most
            if scheduler.tick() > 0 and scheduler.tick() > 0:
                break
        scheduler.sync()

    return tick


def jobguard_beat(kind, send):
    source = (DjangoRows if has_django_rows(kind) else AnyScheduler)(with_all_rows(kind)(app=app))
    client = Client.from_settings(Settings.from_app(app))
    keys, sent = Keys(client.namespace), []
    fence = Fence(keys.key("fence"), client.put(keys.key("fence"), b"").revision)
    store = LeaderStore(client, keys, fence, lambda: datetime.now(UTC))
    kept = BeatSchedule(None, Settings(), None)  # in place of the threads, which a clock that jumps confuses
    lasting = Lasting(kept, lambda record, *_, **__: sent.append(record) or SendResult(Sent.YES), Fleet())
    term = Term(lasting, Registration(store, source=source.name))
    leader, definitions = term.planner, term.definitions

    def tick():
        kept.reading = source.read()
        term.follow_source()
        if not term.begun:
            leader.begin()
            term.begun = True
        leader.plan_due()
        while sent:
            record = sent.pop()
            send(record.job)
            source.note_runs(record.job, [record.nominal])
        source.scheduler.sync()
        assert "at night" in definitions.jobs or datetime.now(UTC) < START, (
            "a job is out of sight while it is hours away"
        )
        if datetime.now(UTC) > at(25) and sys.argv[1] != "tenants":
            assert definitions.jobs["off"].stored.disabled, "a disabled row stays in sight"

    return tick


def play(table, beat, steps):
    runs = defaultdict(list)
    with time_machine.travel(at(-1), tick=False) as clock:
        table.clear()
        tick = beat(table.kind, lambda name: runs[name].append((datetime.now(UTC) - START).seconds // 60))
        for minute in range(-1, MINUTES):
            clock.move_to(at(minute))
            for method, name, fields in steps[minute]:
                getattr(table, method)(name, **fields)
            tick()
    return runs


if __name__ == "__main__":
    variant, seed = sys.argv[1:]
    others = {"sqlalchemy": AlchemyTable, "tenants": TenantTables}
    table = others[variant]() if variant in others else DjangoTable(variant)
    steps = draw(seed, rewrites=variant in ("django", "narrowing"))
    print(json.dumps([play(table, beat, steps) for beat in (stock_beat, jobguard_beat)]))
