"""The leading beat counts each verdict once in the summary of its job, and readers add what came later."""

from collections.abc import Sequence
from datetime import timedelta

import pytest

from jobguard import schedules
from jobguard.celery.beat import history
from jobguard.celery.beat.history import Summaries
from jobguard.celery.beat.leader_store import Stale
from jobguard.errors import ServerError
from jobguard.etcd.txn import put_op
from jobguard.etcd.wire import KeyValue
from jobguard.observe.health.check import job_health
from jobguard.operate.audited import Actor
from jobguard.runs.job_summary import Day, JobDays, JobSummary, Pace, Summarised
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from tests.celery.stage import START, Stage
from tests.harness.stores import eventually

DAILY = schedules.Definition(task="t", cron="30 2 * * *")


def end(stage: Stage, *runs: tuple[str, int], verdict: Verdict = Verdict.FAILED) -> int:
    """End runs, each given by its job and minute, in one transaction."""
    dones = [
        Done(job=job, nominal=START + timedelta(minutes=minute), verdict=verdict, nonce="n", finished=START)
        for job, minute in runs
    ]
    writes = [put_op(stage.keys.done(Occurrence(each.job, each.nominal)), encode(each)) for each in dones]
    return int(stage.client.txn(success=writes).revision)


def counted(stage: Stage) -> dict[str, int]:
    return {each.job: each.failed_in_a_row for each in job_health(stage.client).items if each.failed_in_a_row}


def written(stage: Stage) -> int:
    kv = stage.client.get(stage.keys.summarised())
    return decode(kv.value, Summarised).revision if kv else 0


def round_(summaries: Summaries) -> None:
    summaries._next = 0.0
    summaries.round()


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch, stage: Stage) -> None:
    monkeypatch.setattr(stage.client, "namespace", stage.keys.namespace)
    monkeypatch.setattr(history, "_PAGE", 7)
    for job in ("a", "b", "c", "digest", "other"):
        schedules.add(stage.client, job, DAILY, actor=Actor(by="ann", via="test", reason="asked for"))


def test_each_verdict_is_counted_once_also_by_the_next_leader(stage: Stage) -> None:
    for minute in range(20):
        end(stage, ("a", minute), ("b", minute))
    assert counted(stage) == {"a": 20, "b": 20}  # no beat has led yet
    first = Summaries(stage.term().store)
    while first._changes is None:
        round_(first)
        assert counted(stage) == {"a": 20, "b": 20}
    last = end(stage, ("a", 20), ("c", 20))
    assert counted(stage) == {"a": 21, "b": 20, "c": 1}
    eventually(lambda: round_(first) or written(stage) == last, 10, "the watched verdicts")
    assert counted(stage) == {"a": 21, "b": 20, "c": 1}
    first.close()
    end(stage, ("c", 21))
    second = Summaries(stage.term().store)
    round_(second)
    assert counted(stage) == {"a": 21, "b": 20, "c": 2}
    second.close()


def test_a_summary_that_cannot_be_written_makes_no_other_count_twice(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard.history.summarise.TOGETHER", 1)
    summaries, write = Summaries(stage.term().store), Summaries._write
    end(stage, ("a", 0))
    last = end(stage, ("b", 0))

    def write_only_a(summaries: Summaries, verdicts: Sequence[KeyValue]) -> None:
        if b"/b/" in verdicts[0].key:
            raise ServerError(8, "mvcc: database space exceeded")
        write(summaries, verdicts)

    monkeypatch.setattr(Summaries, "_write", write_only_a)
    with pytest.raises(ServerError):
        round_(summaries)
    monkeypatch.setattr(Summaries, "_write", write)
    eventually(lambda: round_(summaries) or written(stage) == last, 10, "the last verdict")
    assert counted(stage) == {"a": 1, "b": 1}
    summaries.close()


def test_verdicts_that_a_restored_store_never_had_are_not_counted(stage: Stage) -> None:
    """The same beat may go on leading, with verdicts in its memory."""
    summaries = Summaries(stage.term().store)
    round_(summaries)
    last = end(stage, ("a", 0))
    eventually(lambda: summaries._changes and summaries._changes._changes, 10, "the watched verdict")
    stage.client.delete(stage.keys.done(Occurrence("a", START)))
    with pytest.raises(Stale):
        round_(summaries)
    assert written(stage) < last
    summaries.close()


def test_a_failure_stays_known_after_thousands_of_other_runs(stage: Stage) -> None:
    end(stage, ("digest", 0))
    summaries = Summaries(stage.term().store)
    round_(summaries)
    for minute in range(0, 1200, 60):
        end(stage, *(("other", minute + each) for each in range(60)), verdict=Verdict.RAN)
    last = end(stage, ("other", 1200), verdict=Verdict.RAN)
    eventually(lambda: round_(summaries) or written(stage) == last, 10, "the last verdict")
    assert counted(stage)["digest"] == 1
    summaries.close()


def test_at_the_end_of_a_day_the_last_week_is_compared_with_the_month_before(stage: Stage) -> None:
    keys, night = stage.keys, timedelta(days=1)
    days = [
        Day(date=(START - ago * night).date(), ran=1, median=60 if ago > 7 else 150)
        for ago in range(30, 0, -1)
    ]
    stage.client.put(keys.days("digest"), encode(JobDays(days=days)))
    for late in (0 * night, night):
        done = Done(job="digest", nominal=START + late, verdict=Verdict.RAN, nonce="n", finished=START + late)
        stage.client.put(keys.done(done.occurrence), encode(done))
    summaries = Summaries(stage.term().store)
    round_(summaries)
    kv = stage.client.get(keys.summary("digest"))
    assert kv
    assert decode(kv.value, JobSummary).pace == Pace(lately=150, before=60, at_most=60)
    assert [each.state for each in job_health(stage.client).items if each.job == "digest"] == ["slower"]
    summaries.close()
