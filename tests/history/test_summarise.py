"""The leading beat counts each verdict once in the summary of its job, and readers add what came later."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any

import pytest

from jobguard import schedules
from jobguard.client import Client
from jobguard.errors import ServerError
from jobguard.etcd.txn import put_op
from jobguard.etcd.wire import KeyValue
from jobguard.history import summarise
from jobguard.history.summarise import Summariser, catch_up
from jobguard.observe.health.jobs.check import job_health
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary import trimming
from jobguard.runs.summary.job_summary import Day, JobDays, JobSummary, Pace, Summarised
from tests.harness.leftovers import threads_ended
from tests.harness.patience import in_time
from tests.harness.stores import eventually

START = datetime(2025, 3, 1, 2, tzinfo=UTC)
DAILY = schedules.Definition(task="t", cron="30 2 * * *")


def end(client: Client, *runs: tuple[str, int], verdict: Verdict = Verdict.FAILED) -> int:
    """End runs, each given by its job and minute, in one transaction."""
    dones = [
        Done(job=job, nominal=START + timedelta(minutes=minute), verdict=verdict, nonce="n", finished=START)
        for job, minute in runs
    ]
    writes = [
        put_op(Keys(client.namespace).done(Occurrence(each.job, each.nominal)), encode(each))
        for each in dones
    ]
    return int(client.txn(success=writes).revision)


def counted(client: Client) -> dict[str, int]:
    return {each.job: each.failed_in_a_row for each in job_health(client).items if each.failed_in_a_row}


def written(client: Client) -> int:
    kv = client.get(Keys(client.namespace).summarised())
    return decode(kv.value, Summarised).revision if kv else 0


@contextmanager
def leading(client: Client, summariser: Summariser | None = None) -> Iterator[None]:
    summariser = summariser or Summariser(client)
    summariser.start()
    try:
        yield
    finally:
        summariser.close()
        summariser._thread.stop(30)


def wait_for(client: Client, revision: int) -> None:
    eventually(lambda: written(client) == revision, 30, "the verdicts to be counted")


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch, client: Client) -> None:
    monkeypatch.setattr(summarise, "_PAGE", 7)
    monkeypatch.setattr(summarise, "_ROUND_S", 0.05)
    monkeypatch.setattr(summarise, "_BURST_PAUSE_S", 0.05)
    for job in ("a", "b", "c", "digest", "other"):
        schedules.add(client, job, DAILY, actor=Actor(by="ann", via="test", reason="asked for"))


def test_each_verdict_is_counted_once_also_by_the_next_leader(client: Client) -> None:
    for minute in range(20):
        last = end(client, ("a", minute), ("b", minute))
    assert counted(client) == {"a": 20, "b": 20}  # no beat has led yet
    with leading(client):
        wait_for(client, last)
        assert counted(client) == {"a": 20, "b": 20}
        last = end(client, ("a", 20), ("c", 20))
        assert counted(client) == {"a": 21, "b": 20, "c": 1}
        wait_for(client, last)
        assert counted(client) == {"a": 21, "b": 20, "c": 1}
    last = end(client, ("c", 21))
    with leading(client):
        wait_for(client, last)
    assert counted(client) == {"a": 21, "b": 20, "c": 2}


def test_in_a_burst_the_beat_waits_with_counting_and_readers_miss_nothing(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summarise, "_BURST", 5)
    summariser, is_waiting, may_continue = Summariser(client), Event(), Event()

    def wait(_seconds: float) -> bool:
        is_waiting.set()
        return not may_continue.wait(30)

    monkeypatch.setattr(summariser._closed, "wait", wait)
    with leading(client, summariser):
        for minute in range(2):  # the second verdict comes through the watch
            wait_for(client, before := end(client, ("a", minute)))
        end(client, *(("b", minute) for minute in range(5)))
        in_time(is_waiting.wait(30))
        last = end(client, ("b", 5))
        assert (written(client), counted(client)) == (before, {"a": 2, "b": 6})
        may_continue.set()
        wait_for(client, last)
    assert counted(client) == {"a": 2, "b": 6}


def test_two_beats_and_a_host_that_count_at_once_count_each_verdict_once(client: Client) -> None:
    with leading(client), leading(client):
        for minute in range(30):
            last = end(client, ("a", minute))
            if minute % 3:
                catch_up(client)
        wait_for(client, last)
    assert counted(client) == {"a": 30}


def test_a_summary_that_cannot_be_written_makes_no_other_count_twice(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summarise, "TOGETHER", 1)
    write, errors = trimming.summarise, [ServerError(8, "mvcc: database space exceeded")]
    end(client, ("a", 0))
    last = end(client, ("b", 0))

    def fail_once_for_b(keys: Keys, seen: Any, newest: KeyValue, *written: Any) -> Any:
        if b"/b/" in newest.key and errors:
            raise errors.pop()
        return write(keys, seen, newest, *written)

    monkeypatch.setattr(trimming, "summarise", fail_once_for_b)
    with leading(client):
        wait_for(client, last)
    assert not errors
    assert counted(client) == {"a": 1, "b": 1}


def test_verdicts_that_a_restored_store_never_had_are_not_counted(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same beat may go on leading, with verdicts in its memory."""
    write, lost = trimming.summarise, Keys(client.namespace).done(Occurrence("a", START))

    def restore_first(*arguments: Any) -> Any:
        client.delete(lost)
        return write(*arguments)

    monkeypatch.setattr(trimming, "summarise", restore_first)
    with leading(client):
        end(client, ("a", 0))
        eventually(lambda: not client.get(lost), 30, "the verdict to be read")
        wait_for(client, end(client, ("b", 0)))
    assert counted(client) == {"b": 1}


@pytest.mark.slow
def test_a_failure_stays_known_after_thousands_of_other_runs(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summarise, "_PAGE", 1000)
    end(client, ("digest", 0))
    with leading(client):
        for minute in range(0, 1200, 60):
            end(client, *(("other", minute + each) for each in range(60)), verdict=Verdict.RAN)
        wait_for(client, end(client, ("other", 1200), verdict=Verdict.RAN))
    assert counted(client)["digest"] == 1


def test_at_the_end_of_a_day_the_last_week_is_compared_with_the_month_before(client: Client) -> None:
    keys, night = Keys(client.namespace), timedelta(days=1)
    days = [
        Day(date=(START - ago * night).date(), ran=1, median=60 if ago > 7 else 150)
        for ago in range(30, 0, -1)
    ]
    client.put(keys.days("digest"), encode(JobDays(days=days)))
    for late in (0 * night, night):
        done = Done(job="digest", nominal=START + late, verdict=Verdict.RAN, nonce="n", finished=START + late)
        client.put(keys.done(done.occurrence), encode(done))
    catch_up(client)
    kv = client.get(keys.summary("digest"))
    assert kv
    assert decode(kv.value, JobSummary).pace == Pace(lately=150, before=60, at_most=60)
    assert [each.state for each in job_health(client).items if each.job == "digest"] == ["slower"]


def test_a_summariser_that_a_test_leaves_behind_is_ended(client: Client) -> None:
    summariser = Summariser(client)
    with threads_ended():
        summariser.start()
        eventually(lambda: summariser._watch)
    assert summariser._thread._thread is not None
    assert not summariser._thread._thread.is_alive()
