"""One run with checkpoints lasts through ten deploys, each with an edit of its row, on PostgreSQL."""

from collections.abc import Callable

import psycopg
import pytest

from jobguard import observe
from jobguard.runs.records.run import Verdict
from tests.celery.kept_scheduler.conftest import Project
from tests.harness import databases
from tests.harness.workers import until

EDITS = (
    """update(args='["january"]')""",
    """update(kwargs='{"colour": "red"}')""",
    "update(task='shop.work')",
    "update(interval=IntervalSchedule.objects.create(every=2, period='days'))",
    "update(enabled=False)",
    "update(enabled=True)",
    "update(name='renamed')",
    "update(name='december', one_off=True, start_time=after(9999))",
    "update(expires=after(-1))",
    "delete()",
)


@pytest.mark.release
def test_each_item_is_done_once_with_the_same_arguments(project: Callable[..., Project]) -> None:
    with databases.postgresql() as url, psycopg.connect(url.replace("+psycopg", ""), autocommit=True) as sql:
        where = {"HOST": "127.0.0.1", "PORT": sql.info.port, "USER": "postgres", "NAME": "postgres"}
        database = {"ENGINE": "django.db.backends.postgresql", **where}
        shop = project(
            "with_django",
            TEST_DJANGO={"DATABASES": {"default": database}},
            TEST_SETTINGS={"imports": ["tests.celery.kept_scheduler.mail_task"]},
        )
        sql.execute(
            "CREATE TABLE sent (item int, issue text, attempt int); CREATE TABLE last_item (item int)"
        )

        def works_in(attempt: int) -> None:
            asked = "SELECT 1 FROM sent WHERE attempt >= %s"
            until(lambda: sql.execute(asked, [attempt]).fetchone(), f"attempt {attempt} is at work")

        shop.django("add('december', every=86400, task='shop.mail', start_time=after(0))")
        beat, worker = shop.leading_beat(), shop.worker("-P", "solo")
        for attempt, edit in enumerate(EDITS, 1):
            works_in(attempt)
            shop.django(f"PeriodicTask.objects.filter(interval__isnull=False).{edit}")
            beat.stop()
            beat = shop.leading_beat()
            assert worker.stop() == 0
            worker = shop.worker("-P", "solo")
        works_in(len(EDITS) + 1)
        ((last,),) = sql.execute("INSERT INTO last_item SELECT max(item) + 9 FROM sent RETURNING item")
        (done,) = until(lambda: shop.verdicts("december"), "the verdict")
        assert (done.verdict, done.n, done.lost) == (Verdict.RAN, len(EDITS) + 1, 0)
        sent = sql.execute("SELECT item, issue FROM sent ORDER BY item").fetchall()
        assert sent == [(item, "december") for item in range(1, last + 1)]
        assert len(observe.runs(shop.client).items) == 1
