"""A run's page shows its steps, and the charts have round scales."""

from datetime import timedelta

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Attempt, Outcome
from jobguard_webui.charts import steps, tick, top
from tests.harness.sample_records import done, ended, occurrence, put


def test_the_page_of_a_run_shows_each_attempt_and_the_waits_between(
    client: Client, pages: FlaskClient
) -> None:
    """Worker 1 dies after a minute, in attempt 2. Half a minute later, attempt 10 does the work."""
    began = occurrence("digest", 600).nominal + timedelta(seconds=5)
    record = replace(done("digest", 600), n=10, lost=9, finished=began + timedelta(seconds=210))
    ended(client, record)
    for n, start, lasts in ((2, began, 60), (10, began + timedelta(seconds=90), 120)):
        attempt = Attempt(
            n=n,
            r=0,
            host=f"host-{n}",
            pid=1,
            nonce="x",
            worker=f"celery@w{n}",
            since=start,
            ended=start + timedelta(seconds=lasts),
            outcome=Outcome.LOST if n == 2 else "",
        )
        put(client, Keys(client.namespace).attempt(record.occurrence, n), attempt)
    run = observe.run(client, observe.run_id(record.occurrence))
    found = steps(run, record.finished)
    assert [each.seconds for each in found.waits] == [5, 30]
    assert {worker: [each.word for each in done] for worker, done in found.workers.items()} == {
        "celery@w2": ["lost"],
        "celery@w10": ["ran"],
    }
    page = pages.get(f"/runs/{run.id}").text
    for told in ("after 5.0 s", "after 30 s", "after 1 min", "after 2 min", "<title>lost after 1 min"):
        assert told in page


def test_a_run_that_started_days_late_leaves_room_for_its_work(client: Client) -> None:
    record = done("digest", 86400 * 3)
    started = record.nominal + timedelta(days=3)
    run = observe.Run(
        id="x",
        job="digest",
        verdict="ran",
        ended=True,
        why="",
        host="w",
        nominal_time=record.nominal,
        started_at=started,
        finished_at=started + timedelta(seconds=30),
    )
    found = steps(run, started)
    assert (found.x(record.nominal), found.x(started)) == (0, 600)


@pytest.mark.parametrize(
    ("longest", "words"), [(0, "200 ms"), (7, "10 s"), (100, "2 min"), (9e9, "104166 d")]
)
def test_a_scale_ends_with_a_round_number(longest: float, words: str) -> None:
    assert tick(top(longest)).startswith(words)
