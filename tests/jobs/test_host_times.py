"""Each host finds by its own clock which planned run a start belongs to, and all find the same one."""

from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import pairwise, takewhile
from random import Random
from zoneinfo import ZoneInfo

import pytest

from jobguard.jobs.host_times import ANOTHER_START, fits, host_times, planned_time
from jobguard.jobs.preview import in_words
from jobguard.jobs.times import times_of, upcoming
from tests.harness.seeds import SEED

BERLIN = ZoneInfo("Europe/Berlin")


def starts(hour: int, minute: int) -> list[datetime]:
    """Return when Debian's cron starts a nightly line in Berlin in 2026.

    After an hour that the clocks skip, it starts what was due in it. An hour that comes twice counts twice
    here, as with simpler crons.
    """
    found, now = [], datetime(2026, 1, 1, tzinfo=BERLIN).astimezone(UTC)
    while (wall := now.astimezone(BERLIN)).year < 2027:
        skipped = (wall.hour, wall.minute, wall.day, wall.month) == (3, 0, 29, 3) and hour == 2
        if (wall.hour, wall.minute) == (hour, minute) or skipped:
            found.append(now)
        now += timedelta(minutes={0: 30, 30: 29, 59: 1}[wall.minute])
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("hour", "minute"), [(0, 0), (1, 30), (2, 30), (23, 59)])
def test_each_night_of_a_year_has_one_run(hour: int, minute: int) -> None:
    times = host_times(cron_fields=f"{minute} {hour} * * *", zone="Europe/Berlin")
    nights = Counter(
        planned_time(times, start + late).astimezone(BERLIN).date()
        for start in starts(hour, minute)
        for late in (timedelta(seconds=-2), timedelta(0), timedelta(seconds=40))
    )
    assert len(nights) == 365
    assert set(nights.values()) <= {3, 6}, "all starts of a night belong to the same run"


@pytest.mark.parametrize(
    ("every", "now", "planned"),
    [
        ("10s", "12:00:19", "12:00:20"),  # a quarter of the gap early, at most
        ("10s", "12:00:17", "12:00:10"),
        ("5m", "12:04:31", "12:05:00"),
        ("5m", "12:04:29", "12:00:00"),
        ("1h", "12:59:31", "13:00:00"),
        ("6h", "13:00:00", "12:00:00"),
    ],
)
def test_a_start_may_come_a_little_early(every: str, now: str, planned: str) -> None:
    def at(text: str) -> datetime:
        return datetime.fromisoformat(f"2026-12-01T{text}+00:00")

    assert planned_time(host_times(every=every), at(now)) == at(planned)


@pytest.mark.parametrize("every", ["7m", "5h", "2d", "0s", "soon", "1.5d", "99999999999999w"])
def test_a_period_that_no_clock_shows_is_refused(every: str) -> None:
    with pytest.raises(ValueError, match=r"does not divide a day|is not a period"):
        host_times(every=every)


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "Asia/Kathmandu", "Australia/Lord_Howe"])
@pytest.mark.parametrize("seconds", [45, 90, 450, 960, 2700, 5400, 17280, 300, 7200])
def test_a_period_that_divides_a_day_is_counted_from_midnight(seconds: int, zone: str) -> None:
    times = host_times(every=f"{seconds}s", zone=zone)
    assert times_of(times.fingerprint).fingerprint == times.fingerprint
    for day in (
        "03-28",
        "04-04",
        "10-03",
        "10-24",
    ):  # the clocks of one of these zones change in the next night
        begin = datetime.fromisoformat(f"2026-{day}T12:00Z")
        moments = (begin + timedelta(seconds=each) for each in range(15, 86401, 15))
        walls = (each.astimezone(ZoneInfo(zone)) for each in moments)
        wanted = [
            wall.astimezone(UTC)
            for wall in walls
            if (wall.hour * 3600 + wall.minute * 60 + wall.second) % seconds == 0
        ]
        assert upcoming(times, begin, len(wanted)) == wanted
        assert planned_time(times, wanted[-1] + timedelta(seconds=5)) == wanted[-1]


@pytest.mark.parametrize(
    ("fields", "days"),
    [
        ("0 2 1-31 * 1", range(1, 29)),
        ("0 2 1 * 0-6", range(1, 29)),
        ("0 2 3 * mon", [1, 3, 8, 15, 22]),
        ("0 2 1-7 * */7", [7]),
        ("0 2 */2 * 1", [1, 15]),
        ("0 2 * * sat-sun", [6, 7, 13, 14, 20, 21, 27, 28]),
        ("0 2 * * 6-0", [6, 7, 13, 14, 20, 21, 27, 28]),
    ],
)
def test_either_day_is_enough_unless_one_begins_with_a_star(fields: str, days: list[int]) -> None:
    stored = times_of(host_times(cron_fields=fields).fingerprint)
    february = takewhile(lambda each: each.month == 2, stored.after(datetime(2027, 2, 1, tzinfo=UTC)))
    assert [each.day for each in february] == list(days)


def test_such_times_are_described_in_words() -> None:
    either, period = host_times(cron_fields="0 2 3 * 1"), host_times(every="45m")
    assert in_words(either, either.text).endswith("day of month and on Monday")
    assert in_words(period, period.text) == "Every 45 minutes, counted from midnight"


# --- a year of drawn lines, compared with a cron that shares no code with ours ---

ZONES = (
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "America/Santiago",
    "Australia/Lord_Howe",
    "Asia/Kathmandu",
)
LIMITS = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 7))
QUARTER = timedelta(minutes=15)  # all of these zones change their clocks on a quarter of an hour


def drawn_field(chance: Random, low: int, high: int, shapes: str) -> tuple[str, set[int]]:
    """Return a field and its values, which are known from how it was put together."""
    a, b = sorted(chance.sample(range(low, high + 1), 2))
    step = chance.randint(2, high) if high < 59 else chance.randint(20, high)
    return {
        "*": ("*", set(range(low, high + 1))),
        "/": (f"*/{step}", set(range(low, high + 1, step))),
        "1": (f"{a}", {a}),
        ",": (f"{a},{b}", {a, b}),
        "-": (f"{a}-{b}", set(range(a, b + 1))),
        "s": (f"{a}-{b}/{step}", set(range(a, b + 1, step))),
        "w": (f"{low}-{high}", set(range(low, high + 1))),
        "n": ("0-3", {0, 1, 2, 3}),  # the hours in which clocks change
    }[chance.choice(shapes)]


@cache
def quarters(zone: str) -> list[tuple[datetime, datetime]]:
    """Return each quarter of an hour of a year, in UTC and as the clocks show it."""
    moments = (datetime(2027, 1, 1, tzinfo=UTC) + number * QUARTER for number in range(365 * 96))
    return [(each, each.astimezone(ZoneInfo(zone)).replace(tzinfo=None)) for each in moments]


def crons_starts(fields: list[tuple[str, set[int]]], zone: str) -> list[datetime]:
    """Follow the clock as crontab(5) and cron(8) of Debian describe it."""
    stars = [text.startswith("*") for text, _ in fields]
    minutes, hours, days, months, weekdays = (values for _, values in fields)

    def due_in(wall: datetime) -> list[int]:
        if wall.hour not in hours or wall.month not in months:
            return []
        matches = wall.day in days, bool({wall.isoweekday(), wall.isoweekday() % 7} & weekdays)
        if not (all if stars[2] or stars[4] else any)(matches):
            return []
        return [each for each in range(15) if wall.minute + each in minutes]

    found, shown = set(), quarters(zone)[0][1]
    for moment, wall in quarters(zone)[1:]:
        if not (stars[0] or stars[1]):  # a fixed time is made up for if skipped, and is not repeated
            if wall <= shown:
                continue
            while (shown := shown + QUARTER) < wall:
                found |= {moment} if due_in(shown) else set()
        found |= {moment + timedelta(minutes=each) for each in due_in(wall)}
    return sorted(found)


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [*range(8), *(pytest.param(n, marks=pytest.mark.release) for n in range(8, 40))]
)
def test_no_start_of_a_year_is_dropped_silently(number: int) -> None:
    chance = Random(f"{SEED} {number}")
    shapes = ("/11,s", "*/1,-snn", "**/1,-sw", "***/,-", "**/1,-sw")
    starts: list[datetime] = []
    while not starts:
        fields = [drawn_field(chance, *limits, each) for limits, each in zip(LIMITS, shapes, strict=True)]
        zone, wrong_zone = chance.sample(ZONES, 2)
        starts = crons_starts(fields, zone)
    line = " ".join(text for text, _ in fields)
    times = host_times(cron_fields=line, zone=zone)
    ours = takewhile(lambda each: each <= starts[-1], times.after(starts[0] - timedelta(seconds=1)))
    assert list(ours) == starts, f"{line} in {zone}"

    # Each start has a run of its own. Looking backwards is slow, so only around clock changes, and a sample.
    changes = [now for (_, before), (now, wall) in pairwise(quarters(zone)) if wall - before != QUARTER]
    pairs = list(pairwise(starts))
    near = [pair for pair in pairs if any(abs(pair[1] - each) < timedelta(hours=3) for each in changes)]
    shifted = host_times(cron_fields=line, zone=wrong_zone)
    for before, start in (*near, *chance.sample(pairs, min(len(pairs), 40))):
        for late in (timedelta(seconds=-2), timedelta(seconds=20)):
            assert planned_time(times, start + late) == start, f"{line} in {zone}"
            assert fits(times, start, start + late)
        # As with TZ= in the crontab: if it shares its run with the start before, it is late enough to say so.
        if (planned := planned_time(shifted, start)) == planned_time(shifted, before):
            assert min(start - planned, start - before) >= ANOTHER_START, f"{line} in {wrong_zone}"
