"""With real processes: billing fails, one alarm comes, and one command repairs the night."""

import re
from pathlib import Path

import pytest
import redis

from tests.alarms.desk import chat_texts, chat_url
from tests.harness.beats import beats, period_due_in
from tests.harness.receiver import receiver
from tests.harness.stores import Kind, running
from tests.harness.workers import Bench, until
from tests.postgres.commands import run

pytestmark = pytest.mark.slow

APP = "tests.celery.night_app"


@pytest.mark.covers("after")
@pytest.mark.parametrize("kind", ["jobguard", "postgres"])
def test_one_command_repairs_a_night(kind: Kind, tmp_path: Path, redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as connection:
        connection.flushdb()
    with running(kind, tmp_path / "store") as store, receiver() as chat:
        bench = Bench(tmp_path, store.nodes[0], redis_url)
        settings = {"TEST_PERIOD": str(period_due_in(8)), "TEST_FAILS": "1"}
        try:
            with beats(bench) as stage:
                stage.start(APP, JOBGUARD_NOTIFY=chat_url(chat), **settings)
                bench.worker(app=APP, **settings)
                (alarm,) = until(lambda: chat_texts(chat), "an alarm")
                assert "billing failed" in alarm
                assert "Jobs that wait for this: invoices, report" in alarm
                (failed,) = bench.journal()
                assert "Waiting for the success of billing" in run(store.endpoints[0], "runs list").output

                (command,) = re.findall(r"jobguard (runs again billing \S+Z)", alarm)
                assert run(store.endpoints[0], command).exit_code == 0
                until(lambda: any("Recovered" in text for text in chat_texts(chat)), "the all-clear")
                until(lambda: any(line["job"] == "report" for line in bench.journal()), "the report")
        finally:
            bench.close()
    night = [(line["job"], line["fails"]) for line in bench.journal() if line["due"] == failed["due"]]
    assert night == [("billing", True), ("billing", False), ("invoices", False), ("report", False)]
    assert len(chat_texts(chat)) == 2
