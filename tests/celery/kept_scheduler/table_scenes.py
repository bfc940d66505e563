"""Play scenes with a real scheduler's table, while the clock moves, for test_table_scenes.py.

It is a program, because Django's settings belong to a process. It takes the name of a scheduler, and prints
what each scene has seen.
"""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import patch

import time_machine

from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler
from jobguard.celery.kept_scheduler.django_rows import DjangoRows, has_django_rows, with_all_rows
from jobguard.celery.kept_scheduler.main_thread import MainThread
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.schedule import Unsent
from tests.celery.kept_scheduler.against_stock import AlchemyTable, DjangoTable, app, stock_beat
from tests.celery.stage import START, Kept, Stage, problems, work


class Scene:
    """An empty table and an empty namespace at 02:00. Times are minutes since then."""

    def __init__(self, table, clock, client, name):
        self.table, self.clock, self.runs = table, clock, []
        self.stage = Stage(client, Keys(f"{client.namespace} {name}"))
        self.at(0)
        table.clear()

    def at(self, minute):
        self.stage.at(60 * minute)
        self.clock.move_to(self.stage.now)

    def source(self):
        kind = self.table.kind
        return (DjangoRows if has_django_rows(kind) else AnyScheduler)(with_all_rows(kind)(app=app))

    def note(self, beat, name):
        self.runs.append(f"{self.stage.now:%H:%M} {beat} {name}")

    def jobguard(self, start, **policies):
        """Start a beat with jobguard. Return a function that lets it tick at some minutes."""
        self.at(start)
        source = self.source()
        source.policies = policies
        tick = self.stage.lead(Kept(source))

        def tick_at(*minutes):
            for minute in minutes:
                self.at(minute)
                tick()
                for run in work(self.stage):
                    self.note("jobguard", run.job)
                    source.note_runs(run.job, [run.nominal])
                source.scheduler.sync()

        tick_at(start)
        return tick_at

    def stock(self, minute):
        """Let the scheduler's own beat run for a moment. It does not cope with a clock that jumps."""
        self.at(minute)
        stock_beat(self.table.kind, lambda name: self.note("stock", name))()

    def seen(self):
        verdicts = {done.verdict for name in ("cron", "every") for done in self.stage.done(name)}
        return {"runs": sorted(self.runs), "verdicts": sorted(verdicts), "problems": problems(self.stage)}


# --- switching off and on ---


def two_hourly_rows(scene):
    scene.table.add("cron", cron={"minute": "0"})
    scene.table.add("every", every=60)
    scene.jobguard(0)(60)


def off_and_on(scene):
    two_hourly_rows(scene)
    scene.stock(130)
    scene.stock(191)
    scene.jobguard(200)(240, 250, 251)
    return scene.seen()


def off_and_stopped_early(scene):
    two_hourly_rows(scene)
    scene.stock(121)
    scene.jobguard(200)
    return scene.seen()


# --- policies ---


def renamed(scene):
    scene.table.add("every", every=60)
    tick_at = scene.jobguard(0, every={"overlap": "allow"})
    before = problems(scene.stage)
    scene.table.models.PeriodicTask.objects.update(name="hourly")
    tick_at(1, 60)
    return scene.seen() | {"before": before}


def disabled_and_finished(scene):
    scene.table.add("every", every=6000)
    scene.table.add("off", every=60, enabled=False)
    scene.table.add("once", clocked=START + timedelta(minutes=5), one_off=True)
    scene.jobguard(0, off={"owner": "ann"}, once={"owner": "ann"})(5, 6)
    scene.jobguard(2 * 1440, off={"owner": "ann"}, once={"owner": "ann"})
    return scene.seen()


def disabled_from_the_start(scene):
    def named():
        kv = scene.stage.client.get(scene.stage.keys.unsent())
        return decode(kv.value, Unsent).disabled if kv else []

    scene.table.add("every", every=60)
    scene.table.add("off", every=60, enabled=False)
    tick_at = scene.jobguard(0)
    seen = [named()]
    for minute, enabled in ((1, True), (2, False)):
        scene.at(minute)
        scene.table.switch("off", enabled=enabled)
        tick_at(minute)
        seen.append(named())
    return scene.seen() | {"named": seen}


# --- a task changes its own one-off row, just after the beat has read it ---


def raced_by(scene, change):
    """Return the rows that are left, and how often the project's receivers saw the beat save one."""
    from django.db import connection
    from django.db.models.signals import post_save

    rows, saved = scene.table.models.PeriodicTask.objects, []
    scene.table.add("once", clocked=START + timedelta(minutes=5), one_off=True)
    scene.at(5)
    source = scene.source()
    source.read()
    read_row = source._row

    def race(model):
        change(rows.filter(pk=model.pk))
        return read_row(model)

    def note(**_):
        # A beat that held the row's lock here could deadlock with the task.
        assert not connection.in_atomic_block
        saved.append(1)

    post_save.connect(note, sender=rows.model)
    with patch.object(source, "_row", race):
        source.note_runs("once", [scene.stage.now])
    post_save.disconnect(note, sender=rows.model)
    left = rows.values_list("enabled", "total_run_count", "last_run_at", "args")
    return {"rows": [(on, count, bool(last), args) for on, count, last, args in left], "saved": len(saved)}


def left_alone(scene):
    return raced_by(scene, lambda row: None)


def deleted(scene):
    return raced_by(scene, lambda row: row.delete())


def deleted_with_its_schedule(scene):
    return raced_by(scene, lambda row: row.get().clocked.delete())


def edited(scene):
    return raced_by(scene, lambda row: row.update(args="[2]"))


def put_off(scene):
    later = scene.table.models.ClockedSchedule.objects.create(clocked_time=START + timedelta(days=1))
    return raced_by(scene, lambda row: row.update(clocked=later, total_run_count=0))


def saved_by_a_receiver(scene):
    from django.db.models.signals import post_save

    def mark(instance, **_):
        if not instance.enabled and instance.args == "[]":
            instance.args = "[3]"
            instance.save(update_fields=["args"])

    table = scene.table.models.PeriodicTask
    post_save.connect(mark, sender=table)
    seen = left_alone(scene)
    post_save.disconnect(mark, sender=table)
    return seen


# --- connections ---


def connections(scene):
    """For each `CONN_MAX_AGE`, count the connections of a leader in rounds at 0, 1, 2, 61 and 62 s."""
    from django.db import connection
    from django.db.backends.signals import connection_created

    made, counts, began = [], {}, time.monotonic()
    connection_created.connect(lambda **_: made.append(1), weak=False)
    for age in (0, 60, None):
        connection.settings_dict["CONN_MAX_AGE"] = age
        main = leading(scene)
        connection.close()
        made.clear()
        for second in (0, 1, 2, 61, 62):
            with patch("time.monotonic", return_value=began + 1000 + second):
                main._serve_loop()
        counts[str(age)] = len(made)
    connection.settings_dict["CONN_MAX_AGE"] = 0
    connection.close()
    return counts


def silent_connection(scene):
    """The database fails over between two rounds. Only connections that are made afterwards get answers."""
    from django.db import connection

    def answer(execute, *query):
        if connection.connection is silent:
            raise TimeoutError("the beat would wait forever for its old connection")
        return execute(*query)

    scene.table.add("every", every=60)
    main = leading(scene)
    silent, main._round_at = connection.connection, 0.0
    scene.at(1)
    with ThreadPoolExecutor() as admin:  # it has a connection of its own
        admin.submit(scene.table.add, "new", every=6000).result()
        admin.submit(scene.table.switch, "every", enabled=False).result()
    with connection.execute_wrapper(answer):
        main._serve_loop()
    return list(main.reading.jobs)


def leading(scene):
    main = MainThread(scene.source())
    main.begin_term(0)
    main._serve_loop()
    return main


if __name__ == "__main__":
    is_django = sys.argv[1] == "django"
    table, scenes = (
        DjangoTable("django") if is_django else AlchemyTable(),
        [off_and_on, off_and_stopped_early, disabled_from_the_start],
    )
    if is_django:
        scenes += [renamed, disabled_and_finished, connections, silent_connection]
        scenes += [left_alone, deleted, deleted_with_its_schedule, edited, put_off, saved_by_a_receiver]
    with (
        Client(os.environ["JOBGUARD_ENDPOINTS"], namespace=f"scenes of {sys.argv[1]}", timeout=60) as client,
        time_machine.travel(START, tick=False) as clock,
    ):
        seen = {each.__name__: each(Scene(table, clock, client, each.__name__)) for each in scenes}
    print(json.dumps(seen))
