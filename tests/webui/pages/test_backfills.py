"""A backfill starts only what its preview has shown, and can be cancelled as a whole."""

from datetime import UTC, datetime

import pytest
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.errors import ConfigurationError
from jobguard.operate import actions
from jobguard.operate.backfills import open_backfills
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Active, Done, Verdict
from tests.harness.sample_records import ANN, NOW, put
from tests.webui.conftest import OURS
from tests.webui.random_operator.forms import Document, Form

DAILY = schedules.Definition(task="t", cron="0 2 * * *")
PAGE = f"/schedules/{observe.job_id('billing')}"
WEEK = datetime(2025, 12, 1, tzinfo=UTC), datetime(2025, 12, 8, tzinfo=UTC)


@pytest.fixture(autouse=True)
def billing(client: Client) -> None:
    schedules.add(client, "billing", DAILY, actor=ANN)


def form_on(pages: FlaskClient, address: str, action: str) -> Form:
    return next(form for form in Document(address, pages.get(address).text).forms if form.action == action)


def previewed(pages: FlaskClient) -> Form:
    address = f"{PAGE}/backfill?start=2025-12-01T00:00&end=2025-12-08T00:00&zone=UTC"
    return form_on(pages, address, f"{PAGE}/backfill")


def send(pages: FlaskClient, form: Form, **typed: str) -> str:
    return pages.post(
        form.action, data=form.fields.to_dict() | typed, headers=OURS, follow_redirects=True
    ).text


def waiting(client: Client) -> int:
    return len(client.prefix(Keys(client.namespace).prefix("open")).kvs)


def test_a_job_that_was_edited_after_the_preview_is_previewed_again(
    client: Client, pages: FlaskClient
) -> None:
    form = previewed(pages)
    schedules.change(client, "billing", replace(DAILY, kwargs={"dry": False}), actor=ANN)
    assert "have changed since the preview" in send(pages, form)
    assert waiting(client) == 0


def test_a_window_that_was_typed_after_the_preview_is_previewed_first(
    client: Client, pages: FlaskClient
) -> None:
    assert "2025-11-07 02:00" in send(
        pages, previewed(pages), start="2025-11-01T00:00", end="2025-11-08T00:00"
    )
    assert waiting(client) == 0


def test_a_second_operator_is_asked_again(client: Client, pages: FlaskClient) -> None:
    first, second = previewed(pages), previewed(pages)
    send(pages, first)
    assert "7 of 7 periods have been backfilled before" in send(pages, second)
    assert waiting(client) == 7
    send(pages, previewed(pages))
    assert waiting(client) == 14


def test_a_new_run_of_the_job_does_not_change_the_plan(client: Client, pages: FlaskClient) -> None:
    form = previewed(pages)
    schedules.trigger(client, "billing", actor=ANN)
    send(pages, form)
    assert waiting(client) == 8


def test_the_preview_counts_the_periods_that_are_done(client: Client) -> None:
    for day, verdict in ((1, Verdict.RAN), (2, Verdict.FAILED), (9, Verdict.RAN)):
        due = datetime(2025, 12, day, 2, tzinfo=UTC)
        done = Done(job="billing", nominal=due, verdict=verdict, nonce="x", finished=due)
        put(client, Keys(client.namespace).done(done.occurrence), done)
    window = schedules.preview_backfill(client, "billing", *WEEK)
    assert (window.count, window.done, window.open, window.backfilled) == (7, 1, 0, 0)


def test_cancelling_stops_the_waiting_runs_and_not_the_one_that_has_started(
    client: Client, pages: FlaskClient
) -> None:
    runs = schedules.backfill(
        client, "billing", WEEK[0].replace(month=1), WEEK[0].replace(month=6), count=151, actor=ANN
    )
    claim = Active(n=1, r=0, host="w1", pid=2, nonce="x", since=NOW, worker="celery@w1")
    for key in (Keys(client.namespace).active, Keys(client.namespace).running):
        put(client, key(runs[0]), claim)
    assert "Its backfill continues, with 150 runs" in pages.get(f"{PAGE}/remove").text
    form = form_on(pages, PAGE, f"{PAGE}/backfill/cancel")
    assert "150 runs of billing will not start" in send(pages, form, reason="wrong year")
    assert waiting(client) == 1
    assert "wrong year" in observe.run(client, observe.run_id(runs[-1])).why
    assert "Nothing was cancelled" in send(pages, form, reason="wrong year")


def test_one_of_two_backfills_is_cancelled_by_its_time(client: Client) -> None:
    for _ in range(2):
        schedules.backfill(client, "billing", *WEEK, count=7, actor=ANN)
    first, second = open_backfills(client, "billing")
    with pytest.raises(ConfigurationError, match="has several backfills"):
        actions.cancel_backfill(client, "billing", None, actor=ANN)
    assert actions.cancel_backfill(client, "billing", second.requested_at, actor=ANN).result == 7
    assert open_backfills(client, "billing") == [first]
