"""The import reads odd rows and keys by name, and keeps the times and arguments of the others."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cache
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from celery.schedules import schedule
from kombu.utils import json as kombu_json
from redbeat import RedBeatSchedulerEntry
from redbeat.schedulers import get_redis

from jobguard.celery.old_schedules import IN_BEAT_SCHEDULE, old_schedules
from jobguard.operate.import_schedules import OldSchedule
from tests.celery.old_schedules_rows import CRONTABS, ODD

pytestmark = pytest.mark.slow

NEW_YEAR = datetime(2099, 1, 1, tzinfo=UTC)


@cache
def rows(zones: str = "aware") -> dict[str, Any]:
    """Return what the import reads from a Django project with these time zone settings, by job."""
    command = [sys.executable, "-m", "tests.celery.old_schedules_rows", zones]
    told = subprocess.run(
        command, env=os.environ | {"TZ": "Asia/Tokyo"}, stdout=subprocess.PIPE, check=True, timeout=240
    )
    return dict(json.loads(told.stdout))


@pytest.mark.parametrize(("job", "reason"), [(job, reason) for job, (_, reason) in ODD.items()])
def test_an_odd_row_is_named_with_the_reason(job: str, reason: str) -> None:
    assert rows()[job]["definition"] is None
    assert reason in rows()[job]["problem"]


@pytest.mark.parametrize(
    ("zones", "zone"),
    [
        ("aware", "America/New_York"),
        pytest.param("naive", "Asia/Shanghai", marks=pytest.mark.release),
        pytest.param("local", "Asia/Tokyo", marks=pytest.mark.release),
    ],
)
def test_a_crontab_is_due_exactly_when_django_celery_beat_says(zones: str, zone: str) -> None:
    for fields in CRONTABS:
        assert rows(zones)[fields]["definition"]["zone"] == zone
        assert rows(zones)[fields]["disagreements"] == [], fields


def test_a_row_that_expires_ends_then() -> None:
    assert rows()["expires"]["definition"]["until"] == "2099-01-01T00:00:00Z"
    assert rows()["has expired"]["paused"] == "it has expired"


def test_no_run_is_due_before_the_start_of_a_row() -> None:
    assert rows()["once, later"]["definition"]["at"] == "2099-01-01T07:00:00Z"
    assert rows()["has started"]["last_run_at"].startswith("2025-12-31T23:59:59")


def test_a_row_with_two_schedules_keeps_the_one_that_django_celery_beat_uses() -> None:
    assert rows()["two schedules"]["definition"]["every_seconds"] == 60


def test_a_message_names_its_row() -> None:
    assert rows()["headers"]["definition"]["options"]["headers"] == {"x": 1, "periodic_task_name": "headers"}


def test_a_row_that_version_0_1_imported_does_not_look_changed() -> None:
    assert rows()["headers"]["digest"] == "2bb57d6be33de5ec"


def test_entries_that_the_app_adds_when_it_is_finalized_are_not_imported() -> None:
    assert rows()["from the code"]["problem"] == IN_BEAT_SCHEDULE


@pytest.fixture
def app(redis_url: str) -> Iterator[Celery]:
    with Celery("shop", broker=redis_url, set_as_current=False) as app:
        app.conf.update(
            redbeat_redis_url=redis_url, redbeat_key_prefix=f"{uuid4()}:", redbeat_lock_key="mylock"
        )
        yield app
        get_redis(app).close()


def save(app: Celery, job: str, **message: Any) -> RedBeatSchedulerEntry:
    return RedBeatSchedulerEntry(job, "shop.digest", schedule(60, app=app), app=app, **message).save()


def entries(app: Celery) -> dict[str, OldSchedule]:
    return {each.job: each for each in old_schedules(app, "redbeat")}


def test_only_entries_of_redbeats_schedule_are_read_and_odd_ones_are_named(app: Celery) -> None:
    save(app, "good")
    redis, conf = get_redis(app), app.redbeat_conf
    redis.hdel(save(app, "gone").key, "definition")
    redis.hset(save(app, "garbled").key, "definition", "{")
    redis.zrem(conf.schedule_key, save(app, "taken out").key)
    redis.set(conf.lock_key, "the old beat")
    redis.zadd(f"{conf.key_prefix}staging::schedule", {"of another app": 1})
    found = entries(app)
    assert {job: bool(each.definition) for job, each in found.items()} == {
        "good": True,
        "gone": False,
        "garbled": False,
    }
    assert found["gone"].problem == "its key has no definition"


def test_a_datetime_among_the_arguments_stays_one(app: Celery) -> None:
    save(app, "report", args=[NEW_YEAR], kwargs={"days": [NEW_YEAR]}, options={"expires": NEW_YEAR})
    definition = entries(app)["report"].definition
    assert definition is not None
    stored = json.dumps([definition.args, definition.kwargs])
    assert kombu_json.loads(stored) == [[NEW_YEAR], {"days": [NEW_YEAR]}]
    assert definition.options == {"expires": "2099-01-01T00:00:00Z"}


def test_arguments_whose_types_would_be_lost_are_not_imported(app: Celery) -> None:
    app.conf.task_serializer = "pickle"
    save(app, "typed", args=[NEW_YEAR])
    save(app, "plain", args=[1])
    assert "put it into beat_schedule" in entries(app)["typed"].problem
    assert entries(app)["plain"].definition
