"""A page has all its times in the viewer's zone, also those in the sentences about a problem."""

from datetime import UTC, datetime

import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.observe.wording import in_zone
from jobguard_webui.formats import COOKIE
from tests.harness.sample_records import ANN, NOT_SOON


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("until 2031-01-05 23:30 UTC.", "until 2031-01-06 08:30 JST."),
        ("due at 2031-07-05 02:30:00 CEST, 3 of 12", "due at 2031-07-05 09:30:00 JST, 3 of 12"),
        (
            "from 2030-10-27 02:30 CEST to 2030-10-27 02:30 CET",
            "from 2030-10-27 09:30 JST to 2030-10-27 10:30 JST",
        ),
        (
            "at 2031-01-05 23:30 EST, or 2031-13-05 23:30 UTC",
            "at 2031-01-05 23:30 EST, or 2031-13-05 23:30 UTC",
        ),
        ("failed: no row for 10:00 UTC.", "failed: no row for 10:00 UTC."),
    ],
)
def test_our_times_move_into_one_zone_and_an_error_stays_as_it_is(text: str, expected: str) -> None:
    assert in_zone(text, "Asia/Tokyo", ["Europe/Berlin"], keep="no row for 10:00 UTC") == expected


def test_a_pause_ends_at_a_time_in_the_viewers_zone(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    until = datetime(datetime.now(UTC).year + 1, 1, 5, 23, 30, tzinfo=UTC)
    schedules.pause(client, "digest", until=until, actor=ANN)
    pages.set_cookie(COOKIE, "Asia/Tokyo")
    (paused,) = (each for each in observe.status(client).attention if each.kind == "paused")
    for path in ("/", f"/problems/{paused.cause}"):
        text = pages.get(path).text
        assert (f"until {until.year}-01-06 08:30 (" in text, "23:30 UTC" in text) == (True, False), path
