"""redbeat does not repeat the runs that jobguard has sent. The job is due each day at 03:00 UTC."""

import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
import redis
import time_machine
from celery import Celery
from celery.schedules import crontab
from msgspec.structs import replace
from redbeat import RedBeatSchedulerEntry
from redbeat.schedulers import get_redis

from jobguard.celery.beat.schedule import redbeat_runs
from jobguard.celery.beat.schedule.former_beat import last_sent
from jobguard.celery.beat.schedule.redbeat_runs import RedbeatRuns
from jobguard.celery.beat.send.sending import Sent
from jobguard.celery.scheduler_tables import RedbeatKeys
from jobguard.jobs.times import DAY
from jobguard.runs.records.run import Open
from tests.celery.stage import START, Stage, job, real_beat
from tests.harness.stores import eventually

DUE = START + timedelta(hours=1)
RUN = Open(n=1, r=0, job="work", nominal=DUE, task="t", trigger="schedule")


@pytest.fixture
def shop(stage: Stage, redis_url: str) -> Iterator[Celery]:
    """An app whose redbeat has sent yesterday's run."""
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        app.conf.update(
            timezone="Asia/Tokyo",
            beat_schedule={"work": {"task": "t", "schedule": crontab(0, 12, app=app)}},
            redbeat_redis_url=redis_url,
            redbeat_key_prefix=f"{stage.keys.namespace}:",
        )
        with time_machine.travel(DUE - DAY, tick=False):
            next(RedBeatSchedulerEntry("work", app=app, **app.conf.beat_schedule["work"]).save())
        yield app
        get_redis(app).close()


def entry(shop: Celery) -> Any:
    return RedBeatSchedulerEntry.from_key(f"{shop.conf.redbeat_key_prefix}work", shop)


def having_sent(shop: Celery, *sent: Open) -> RedbeatRuns:
    runs = RedbeatRuns(shop, lambda: None)
    for run in sent:
        runs.note_sent(run)
    return runs


@pytest.mark.parametrize("step", [RedbeatRuns.write, RedbeatRuns.close])
def test_redbeat_continues_with_the_next_run(shop: Celery, step: Any) -> None:
    resent = replace(RUN, nominal=DUE - DAY)
    with patch.object(redbeat_runs, "_CLOSE_S", 3600):
        step(having_sent(shop, RUN, resent))
    for later, is_due in ((timedelta(hours=10), False), (DAY, True)):
        with time_machine.travel(DUE + later):
            assert entry(shop).is_due()[0] is is_due


def test_the_last_run_has_the_hour_of_the_apps_crontab(shop: Celery) -> None:
    having_sent(shop, RUN).write()
    last_run = entry(shop).last_run_at
    assert (last_run, last_run.hour) == (DUE, 12)


def test_our_run_is_not_taken_for_redbeats_but_its_next_one_is(shop: Celery) -> None:
    having_sent(shop, RUN).write()
    assert last_sent(shop, None) == {}
    with time_machine.travel(DUE + DAY, tick=False):
        next(entry(shop))
    assert last_sent(shop, None) == {"work": DUE + DAY}


@pytest.mark.parametrize(
    "other", [{"job": "new"}, {"trigger": "manual"}, {"nominal": DUE - 2 * DAY}], ids=str
)
def test_other_runs_change_nothing(shop: Celery, other: dict[str, Any]) -> None:
    having_sent(shop, replace(RUN, **other)).write()
    assert entry(shop).last_run_at == DUE - DAY
    assert not get_redis(shop).exists(f"{shop.conf.redbeat_key_prefix}new")


@pytest.mark.parametrize("is_in_code", [True, False])
def test_an_entry_with_another_task_is_the_same_job_only_if_the_code_has_it(
    shop: Celery, is_in_code: bool
) -> None:
    if not is_in_code:
        shop.conf.beat_schedule = {}
    having_sent(shop, replace(RUN, task="moved")).write()
    assert entry(shop).last_run_at == (DUE if is_in_code else DUE - DAY)


def test_a_damaged_entry_holds_up_no_other(shop: Celery) -> None:
    get_redis(shop).hset(f"{shop.conf.redbeat_key_prefix}odd", mapping={"definition": "{", "meta": "7"})
    having_sent(shop, replace(RUN, job="odd"), RUN).write()
    assert entry(shop).last_run_at == DUE


@pytest.mark.parametrize("broker", [Sent.YES, Sent.NO])
def test_a_new_leader_writes_what_the_last_one_has_sent(shop: Celery, stage: Stage, broker: Sent) -> None:
    stage.broker = broker
    leader = stage.term(job(every_s=3600))
    stage.at(3600)
    leader.plan_due()
    stage.at(3610)
    stage.recover(leader)
    RedbeatRuns(shop, lambda: leader.store).write()
    assert entry(shop).last_run_at == (DUE if broker is Sent.YES else DUE - DAY)


def test_a_beat_that_leads_again_writes_what_was_sent_between_its_terms(shop: Celery, stage: Stage) -> None:
    hourly = job(every_s=3600)
    ours = stage.term(hourly)
    runs = RedbeatRuns(shop, lambda: ours.store)
    runs.write()
    other = stage.term(hourly)
    stage.at(3600)
    other.plan_due()
    stage.at(3610)
    stage.recover(other)
    ours = stage.term(hourly)
    runs.write()
    assert entry(shop).last_run_at == DUE


def test_a_failure_is_logged_once_and_made_up_for(shop: Celery, caplog: pytest.LogCaptureFixture) -> None:
    runs = having_sent(shop, RUN)
    with patch.object(get_redis(shop), "eval", side_effect=redis.ReadOnlyError("a replica")):
        runs.write()
        runs.write()
    runs.write()
    assert (caplog.text.count("it may repeat them"), entry(shop).last_run_at) == (1, DUE)


def test_a_redis_that_hangs_holds_up_neither_a_run_nor_the_end_of_the_beat(shop: Celery) -> None:
    answers = threading.Event()
    with (
        patch.object(RedbeatKeys, "note_run", lambda *_: answers.wait(3600)),
        patch.object(redbeat_runs, "_CLOSE_S", 0),
    ):
        having_sent(shop, RUN).close()
        (waiting,) = (thread for thread in threading.enumerate() if thread.name == "jobguard-redbeat")
        answers.set()
        waiting.join()


@pytest.mark.slow
def test_a_real_beat_writes_its_runs_while_it_leads(stage: Stage, redis_url: str) -> None:
    redbeat = {"redbeat_redis_url": redis_url, "redbeat_key_prefix": f"{stage.keys.namespace}:"}
    with closing(real_beat(stage, redis_url, "work", **redbeat)) as beat, closing(get_redis(beat.app)):
        before = next(RedBeatSchedulerEntry("work", "t", 1.0, app=beat.app).save()).last_run_at
        eventually(lambda: beat.tick() >= 0 and entry(beat.app).last_run_at > before)
