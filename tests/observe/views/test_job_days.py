"""A job's page shows 90 days of its runs, although only the latest verdicts are kept."""

from datetime import UTC, date, datetime, timedelta

from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.observe.views.jobs import compared
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.summary.job_summary import Day, JobDays, Pace
from tests.harness.sample_records import put

ANN = Actor(by="ann", via="test", reason="asked for")
TODAY = date(2026, 12, 24)


def day(ago: int, median: float, bad: int = 0, today: date = TODAY) -> Day:
    return Day(date=today - timedelta(days=ago), ran=1, bad=bad, median=median, slow=median)


def test_the_last_week_is_compared_with_the_month_before() -> None:
    steady = [day(ago, 480) for ago in range(100, 7, -1)]
    slower = compared([*steady, *(day(ago, 960) for ago in range(7, 0, -1))], None, TODAY)
    assert slower.pace == Pace(lately=960, before=480, at_most=480)
    assert slower.slower
    assert len(slower.days) == 89
    assert not compared(steady[-2:], None, TODAY).slower


def test_the_page_says_that_a_job_has_become_slower(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    url = f"/schedules/{observe.job_id('digest')}"
    assert 'id="h-days"' not in pages.get(url).text
    today = datetime.now(UTC).date()
    days = [day(ago, 480 if ago > 7 else 960, bad=int(ago == 9), today=today) for ago in range(60, 0, -1)]
    put(client, Keys(client.namespace).days("digest"), JobDays(days=days))
    shown = pages.get(url).text
    assert "A run takes 16 min this week. In the month before, it took 8 min." in shown
    assert "Runs were unsuccessful on 1 day" in shown
