"""jobguard is switched on again, and no file says what Celery's own beat has sent meanwhile."""

from unittest.mock import patch

from click.testing import CliRunner, Result

from jobguard import schedules
from jobguard.cli import main
from jobguard.etcd.txn import prefix_end
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.transaction_parts import TOGETHER
from tests.celery.stage import ANN, Stage, job, operators

HOUR_S = 3600


def mark_sent(stage: Stage) -> Result:
    where = {"JOBGUARD_ENDPOINTS": ",".join(stage.client.urls), "JOBGUARD_NAMESPACE": stage.keys.namespace}
    with patch("jobguard.operate.sent_by_celery.store_time", lambda _: stage.now):
        return CliRunner().invoke(main, ["schedules", "mark-sent"], env=where, catch_exceptions=False)


def switch_off(stage: Stage) -> None:
    stage.term(job(every_s=HOUR_S))
    stage.client.delete(stage.keys.prefix("elections"), prefix_end(stage.keys.prefix("elections")))


def test_no_run_is_repeated_or_missed_and_the_next_one_is_sent(stage: Stage) -> None:
    switch_off(stage)
    stage.at(2.5 * HOUR_S)
    assert mark_sent(stage).stdout == "The runs of 1 job count as sent until 2026-11-24T04:30:00Z.\n"
    leader = stage.term(job(every_s=HOUR_S))
    leader.plan_due()
    assert (stage.sent, stage.done()) == ([], [])
    stage.at(3 * HOUR_S)
    leader.plan_due()
    assert stage.sent == [("05:00:00", 1, 0)]


def test_many_jobs_are_marked_in_few_transactions(stage: Stage) -> None:
    count = 2 * TOGETHER + 1
    stage.term(*(job(f"job-{number}", every_s=HOUR_S) for number in range(count)))
    stage.client.delete(stage.keys.prefix("elections"), prefix_end(stage.keys.prefix("elections")))
    stage.at(2.5 * HOUR_S)
    assert f"{count} jobs" in mark_sent(stage).stdout
    cursors = stage.client.prefix(stage.keys.prefix("cursors")).kvs
    assert [cursor.sent_by_other for cursor in readable(cursors, Cursor)] == [stage.now] * count
    assert len({kv.mod_revision for kv in cursors}) == 3


def test_a_run_that_celerys_beat_may_have_missed_is_named(stage: Stage) -> None:
    switch_off(stage)
    stage.at(2 * HOUR_S + 5)
    assert mark_sent(stage).stdout.endswith("perhaps after Celery's beat had stopped: work.\n")


def test_a_run_time_schedule_still_catches_up(stage: Stage) -> None:
    switch_off(stage)
    with operators(stage) as client:
        schedules.add(client, "own", schedules.Definition(task="t", every_seconds=HOUR_S), actor=ANN)
    stage.client.put(stage.keys.cursor("own"), stage.client.range(stage.keys.cursor("work")).kvs[0].value)
    before = stage.client.get(stage.keys.cursor("own"))
    stage.at(2.5 * HOUR_S)
    assert "1 job" in mark_sent(stage).stdout
    assert stage.client.get(stage.keys.cursor("own")) == before


def test_it_is_refused_while_a_beat_with_jobguard_runs(stage: Stage) -> None:
    leader = stage.term(job(every_s=HOUR_S))
    stage.at(HOUR_S)
    refused = mark_sent(stage)
    assert (refused.exit_code, "a beat with jobguard is running" in refused.stderr) == (2, True)
    leader.plan_due()
    assert stage.sent == [("03:00:00", 1, 0)]
