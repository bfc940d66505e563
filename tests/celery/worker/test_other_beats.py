"""A beat without jobguard beside ours is known by its messages, and calls by hand are not taken for it."""

import os
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import celery.beat
import pytest
import time_machine
from celery import Celery

from jobguard import observe
from jobguard.celery.beat.report.overdue_log import OverdueLog
from jobguard.celery.worker.other_beats import OtherBeatMessages
from jobguard.client import Client
from jobguard.doctor.store import check_store
from jobguard.observe.facts.beats import other_beats, still_sending
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import HEADER
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.worker import BeatMessage, OtherBeats, call_digest
from jobguard.settings import Settings
from tests.celery.stage import shared_of
from tests.harness.celery_version import needs_celery
from tests.harness.workers import Bench, until

NOON = datetime(2026, 12, 23, 12, tzinfo=UTC)


def schedule(job: str = "digest", *args: Any, fingerprint: str = "every 60000000 us") -> StoredSchedule:
    return StoredSchedule(
        job=job,
        task="news.send",
        text="",
        fingerprint=fingerprint,
        since=NOON,
        args=list(args),
        portable=True,
    )


def message(*args: Any, at: datetime = NOON, origin: str = "gen4121@h9") -> BeatMessage:
    return BeatMessage(task="news.send", call=call_digest(args, {}), origin=origin, at=at)


def test_a_beat_is_known_by_the_jobs_it_sends_until_it_has_stopped() -> None:
    planned = [schedule("digest", "all"), schedule("report", "some"), schedule("weekly", "all")]
    (beat,) = still_sending(planned, [message("all"), message("none")], NOON + timedelta(seconds=110))
    assert (beat.where, beat.jobs, beat.last_at) == ("h9 pid 4121", ["digest", "weekly"], NOON)
    assert "sends digest, weekly a second time, last at 12:00:00 UTC" in beat.text
    assert still_sending(planned, [message("all")], NOON + timedelta(seconds=130)) == []
    again = [
        message("all"),
        message("all", at=NOON + timedelta(minutes=1)),
    ]  # another worker got the next one
    assert still_sending(planned, again, NOON + timedelta(seconds=130))


def test_times_that_only_the_code_can_tell_count_for_a_day() -> None:
    solar = schedule(fingerprint="asked of something")
    assert still_sending([solar], [message()], NOON + timedelta(hours=23))
    assert not still_sending([solar], [message()], NOON + timedelta(hours=25))


def received(**headers: Any) -> Any:
    return SimpleNamespace(
        name="news.send",
        request_dict={"task": "news.send", "origin": "gen4121@h9", "retries": 0, **headers},
        message=SimpleNamespace(payload=(["all"], {}, {})),
    )


def test_what_a_worker_notes(bench: Bench) -> None:
    lease = bench.client.grant(60).id
    noted = OtherBeatMessages(shared_of(bench.client, bench.keys, lease))
    for headers in ({}, {"celery_beat_task": True, HEADER: {}}, {"celery_beat_task": True, "retries": 1}):
        noted.note(received(**headers))
    noted.write()
    assert bench.client.get(bench.keys.other_beats("w1@test")) is None
    noted.note(received(celery_beat_task=True))
    noted.write()
    kv = bench.client.get(bench.keys.other_beats("w1@test"))
    assert kv is not None
    assert kv.lease == lease


def test_a_message_from_before_the_switch_is_no_problem_and_one_from_after_it_is(bench: Bench) -> None:
    daily = schedule("digest", "all", fingerprint="every 86400000000 us")
    bench.client.put(bench.keys.schedule("digest"), encode(daily))
    noted = OtherBeatMessages(shared_of(bench.client, bench.keys, bench.client.grant(60).id))

    def is_reported() -> bool:
        noted.write()
        failed = {each.check for each in check_store(client) if each.status == "fail"}
        is_shown = "sent twice" in {each.state for each in observe.status(client).attention}
        assert ("schedulers" in failed) == is_shown
        return is_shown

    with Client(bench.store.url, namespace=bench.namespace, timeout=30) as client:
        with time_machine.travel(datetime.now(UTC) - timedelta(seconds=3)):
            noted.note(received(celery_beat_task=True))
        with client.election("beat"):
            assert not is_reported()
            assert other_beats(client, schedules=[daily]), "an import must still wait until it has stopped"
            noted.note(received(celery_beat_task=True))
            assert is_reported()
        with (
            time_machine.travel(datetime.now(UTC) + timedelta(seconds=3)),
            client.election("beat"),
        ):  # a deploy
            noted.note(SimpleNamespace(**vars(received(celery_beat_task=True)) | {"name": "another"}))
            assert is_reported()


def test_the_leading_beat_the_doctor_and_the_overview_name_it(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.client.put(bench.keys.schedule("digest"), encode(schedule()))
    seen = OtherBeats(worker="w1@test", messages=(message(at=datetime.now(UTC)),))
    bench.client.put(bench.keys.other_beats("w1@test"), encode(seen))
    settings = Settings(endpoints=(bench.store.url,), namespace=bench.namespace)
    standby = OverdueLog(Client.from_settings(settings))
    standby.look_for_other_beats()
    standby.look_for_other_beats()
    (said,) = caplog.messages
    assert "(h9 pid 4121) sends digest a second time" in said
    with Client.from_settings(settings) as client:
        (found,) = (each for each in check_store(client) if each.check == "schedulers")
        assert found.status == "fail"
        assert "sent twice" in {each.state for each in observe.overview(client).attention}


@pytest.mark.slow
@needs_celery(5, 7, "a header on a beat's messages")
def test_a_stock_beat_that_sends_to_a_guarded_worker_is_noted(bench: Bench) -> None:
    """A real broker and worker see what Celery's own beat puts into its messages."""
    bench.worker()
    with Celery("stock", broker=bench.broker, set_as_current=False) as app:
        stock = celery.beat.Scheduler(app)
        entry = stock.Entry(name="x", task="run_once", schedule=60.0, args=("a", ""), app=app)
        stock.apply_async(entry, producer=stock.producer, advance=False)
        kv = until(lambda: bench.client.get(bench.keys.other_beats("w1@test")), "it is noted")
        stock.close()
    (sent,) = decode(kv.value, OtherBeats).messages
    assert (sent.task, sent.call) == ("run_once", call_digest(("a", ""), {}))
    assert sent.origin.startswith(f"gen{os.getpid()}@")
