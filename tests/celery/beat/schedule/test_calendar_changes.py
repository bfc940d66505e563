"""No change of a job's business days repeats a run, or loses one in silence, by a deploy or at run time."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from jobguard import Client, schedules
from jobguard.errors import ConfigurationError
from jobguard.jobs.times import next_look
from jobguard.operate import backfills
from jobguard.operate.definition import Definition
from jobguard.operate.edits import carry_out
from jobguard.operate.schedules import preview_change, save
from jobguard.runs.keys import Keys, period_of
from jobguard.runs.records.run import Verdict
from tests.celery.stage import ANN, Stage, job, mark_restored, operators, problems, work

DAY = timedelta(days=1)


def at(text: str) -> datetime:
    return datetime.fromisoformat(f"2027-{text}").replace(tzinfo=UTC)


def payroll(*holidays: str, otherwise: str = "previous", cron: str = "0 9 25 * *", **more: Any) -> Definition:
    """Due on the 25th, which is a Friday in June 2027, and a Sunday in July."""
    days = {"holidays": [f"2027-{day}" for day in ("01-01", *holidays)], "otherwise": otherwise}
    return Definition(task="t", cron=cron, business_days=days, **more)


PLAIN = Definition(task="t", cron="0 9 25 * *")


@dataclass
class Team:
    """Changes the job `work`, in the code or at run time, while a beat and a worker do their part."""

    stage: Stage
    client: Client
    by_deploy: bool
    started: list[datetime] = field(default_factory=list)

    def change(self, now: datetime, definition: Definition, *, beat_led: bool = True) -> None:
        is_new = self.stage.schedule() is None
        if beat_led and not is_new:
            self.wait(now)
        self.stage.now = now
        if self.by_deploy:
            own = replace(job(**definition.policy), times=definition.times())
        else:
            (schedules.add if is_new else schedules.change)(self.client, "work", definition, actor=ANN)
            own = job("other", every_s=1e9)
        self.leader = self.stage.term(own, registered=now)
        self._tick()

    def wait(self, until: datetime) -> None:
        planned = self.leader.definitions.planned
        while (due := next_look(planned["work"].job.times, planned["work"].cursor.record.nominal)) and (
            due <= until
        ):
            self.stage.now = max(due, self.stage.now)
            self._tick()
        self.stage.now = until

    def _tick(self) -> None:
        self.leader.plan_due()
        self.started += [run.nominal for run in work(self.stage)]

    @property
    def runs(self) -> list[str]:
        return [f"{run:%m-%d %H}" for run in self.started]

    @property
    def missed(self) -> list[str]:
        return [f"{done.nominal:%m-%d %H}" for done in self.stage.done() if done.verdict is Verdict.MISSED]


@contextmanager
def team_on(stage: Stage, by_deploy: bool) -> Iterator[Team]:
    with (
        operators(stage) as client,
        patch("jobguard.operate.schedules.store_time", lambda _: stage.now),
        patch("jobguard.operate.backfills.store_time", lambda _: stage.now),
    ):
        yield Team(stage, client, by_deploy)


@pytest.fixture(params=["deploy", "run time"])
def team(stage: Stage, request: pytest.FixtureRequest) -> Iterator[Team]:
    with team_on(stage, request.param == "deploy") as team:
        yield team


@pytest.mark.covers("business_days")
def test_a_run_that_moves_into_the_past_starts_at_once_and_is_not_repeated_when_it_moves_back(
    team: Team,
) -> None:
    team.change(at("06-01"), payroll())
    team.change(at("06-24T20:00"), payroll("06-24", "06-25"))
    assert team.runs == ["06-23 09"]
    team.change(at("06-24T21:00"), payroll())
    team.wait(at("08-01"))
    assert (team.runs, team.missed) == (["06-23 09", "07-23 09"], [])


@pytest.mark.parametrize(
    "later",
    [
        [PLAIN],
        [payroll(otherwise="next")],
        [payroll(otherwise="next", cron="0 18 25 * *", zone="America/New_York")],
        [PLAIN, Definition(task="t", cron="0 18 25 * *")],
        [payroll(otherwise="skip"), payroll(otherwise="next", owner="ann"), payroll(otherwise="next")],
    ],
    ids=["removed", "next", "with hour and zone", "removed, then the hour", "three in a row"],
)
def test_a_run_that_has_moved_ahead_does_not_come_again(team: Team, later: list[Definition]) -> None:
    team.change(at("07-01"), payroll())
    for hours, definition in enumerate(later):
        team.change(at("07-24") + timedelta(hours=hours), definition)
    team.wait(at("09-01"))
    assert ([run[:5] for run in team.runs], team.missed) == (["07-23", "08-25"], [])


def test_a_run_that_waits_for_monday_starts_if_the_calendar_is_removed(team: Team) -> None:
    team.change(at("07-01"), payroll(otherwise="next"))
    team.change(at("07-25T20:00"), PLAIN)
    team.wait(at("08-01"))
    assert team.runs == ["07-25 09"]


def test_a_day_shares_no_run_that_was_never_made(team: Team) -> None:
    """Thursday's work was done on Wednesday. Then Friday's moves to Thursday."""
    team.change(at("06-22T12:00"), payroll("06-24", cron="0 9 * * *"))
    team.change(at("06-24T20:00"), payroll("06-25", cron="0 9 * * *"))
    assert team.runs == ["06-23 09", "06-24 09"]


def test_the_yearly_list_keeps_a_catch_up(team: Team) -> None:
    team.change(at("06-01"), payroll())
    team.change(at("06-25T09:20"), payroll("12-24"), beat_led=False)
    assert (team.runs, team.missed) == (["06-25 09"], [])


def test_a_new_job_owes_nothing_from_before_it_began(team: Team) -> None:
    team.change(at("06-26"), payroll())
    team.change(at("06-26T01:00"), payroll("06-25"))
    assert (team.runs, team.missed) == ([], [])


@pytest.mark.parametrize("policy", [{"catch_up": "none"}, {"start_deadline": 600}])
def test_a_job_that_must_not_start_late_reports_the_true_reason(team: Team, policy: dict[str, Any]) -> None:
    team.change(at("06-01"), payroll(policy=policy))
    team.change(at("06-24T20:00"), payroll("06-25", policy=policy))
    assert (team.runs, team.missed) == ([], ["06-24 09"])
    assert "was moved to a time that had passed" in team.stage.done()[0].reason


def test_after_a_restore_a_run_that_may_have_happened_is_only_reported(team: Team) -> None:
    team.change(at("06-01"), payroll())
    team.wait(at("07-01"))
    mark_restored(team.stage)
    team.change(at("07-24"), payroll(otherwise="next"), beat_led=False)
    team.wait(at("08-01"))
    assert (team.runs, team.missed) == (["06-25 09"], ["07-23 09"])


def test_a_backfill_repeats_the_run_that_an_earlier_list_gave_to_its_month(team: Team) -> None:
    team.change(at("06-01"), payroll("06-25"))
    team.change(at("08-01"), payroll())
    repeats = backfills.backfill(team.client, "work", at("05-01"), at("08-01"), count=3, actor=ANN)
    assert [period_of(run.nominal) for run in repeats] == [at("05-25T09"), at("06-24T09"), at("07-23T09")]
    with pytest.raises(ConfigurationError, match="no holidays for 2026"):
        backfills.preview_backfill(team.client, "work", at("01-01") - 30 * DAY, at("02-01"))


def test_status_gives_advice_before_the_list_runs_out(team: Team) -> None:
    team.change(at("10-01"), payroll())
    said = []
    for now in (at("11-01"), at("11-03"), at("12-31") + 2 * DAY):
        team.wait(now)
        said.append([problem for problem in problems(team.stage) if "holidays" in problem])
    assert said == [
        [],
        ["The list of holidays ends this year for work"],
        ["No holidays are listed for the next run of work"],
    ]


@pytest.mark.parametrize("team", ["run time"], indirect=True)
def test_an_edit_shows_its_run_and_does_not_repeat_one_that_is_planned_meanwhile(team: Team) -> None:
    team.change(at("06-01"), payroll())
    team.wait(at("06-25T08:59:59"))
    draft = preview_change(team.client, "work", payroll("06-24", "06-25"), actor=ANN)
    shown = carry_out(team.client, draft, actor=ANN, dry_run=True)
    assert (shown.catch_up, [change.label for change in shown.changes]) == (at("06-23T09"), ["Business days"])
    team.wait(at("06-25T09:00:01"))
    save(team.client, draft, actor=ANN)
    team.leader.reload_jobs("work")
    team.wait(at("07-01"))
    assert (team.runs, team.missed) == (["06-25 09"], [])
    assert schedules.get(team.client, "work").business_days == payroll("06-24", "06-25").business_days


# --- random changes ---

DAYS = {
    "* * *": lambda day: True,
    "* * 5": lambda day: day.weekday() == 4,
    "* * 1,4": lambda day: day.weekday() in (0, 3),
    "5,15,25 * *": lambda day: day.day in (5, 15, 25),
}
ZONES = ("UTC", "America/Los_Angeles", "Europe/Berlin", "Asia/Tokyo")
FIRST = date(2027, 3, 1)
ALL_DAYS = [FIRST + number * DAY for number in range(-10, 60)]


def rolled(day: date, definition: Definition) -> date | None:
    """Return the day of a run. This is the oracle, so it uses none of jobguard's code."""
    calendar = definition.business_days
    while calendar and (f"{day:%a}".lower() in calendar["weekend"] or str(day) in calendar["holidays"]):
        if calendar["otherwise"] == "skip":
            return None
        day += DAY if calendar["otherwise"] == "next" else -DAY
    return day


def changed(before: Definition, rng: random.Random, now: datetime) -> Definition:
    """Change some of the calendar, the hour, the zone and the end date."""
    new = {name: getattr(before, name) for name in ("task", "cron", "zone", "until", "business_days")}
    if rng.random() < 0.8 or not before.business_days:
        new["business_days"] = {
            "holidays": [str(day) for day in rng.sample(ALL_DAYS, 14)],
            "weekend": rng.choice([["sat", "sun"], ["sun"], []]),
            "otherwise": rng.choice(["previous", "previous", "next", "next", "skip"]),
        }
    elif rng.random() < 0.5:
        new["business_days"] = {}
    if rng.random() < 0.3:
        new["cron"] = f"0 {rng.choice([0, 6, 13, 23])} {before.cron.split(maxsplit=2)[2]}"
    if rng.random() < 0.3:
        new["zone"] = rng.choice(ZONES)
    if rng.random() < 0.3:
        new["until"] = rng.choice([None, now + rng.randrange(20, 90) * DAY])
    after = Definition(**new)
    return after if has_a_day_left(after, now) else Definition(**new | {"until": None})


def has_a_day_left(definition: Definition, now: datetime) -> bool:
    """Whether a run is due before the end date, in any zone. An edit that leaves none is refused."""
    if definition.until is None:
        return True
    own_days = filter(DAYS[definition.cron.split(maxsplit=2)[2]], ALL_DAYS)
    days = filter(None, (rolled(day, definition) for day in own_days))
    return any(now.date() + DAY < day < definition.until.date() - DAY for day in days)


def play(team: Team, seed: int) -> None:
    rng = random.Random(seed)
    fields = rng.choice([*DAYS])
    now = datetime(2027, 3, 1, tzinfo=UTC)
    history: list[tuple[datetime, Definition]] = []
    definition = Definition(task="t", cron=f"0 9 {fields}")
    planned_by: dict[datetime, Definition] = {}

    def note_runs() -> None:
        planned_by.update({run: definition for run in team.started if run not in planned_by})

    while now.date() < FIRST + 25 * DAY:
        # Sometimes no beat has led for some hours before the change.
        if history:
            team.wait(max(now - timedelta(hours=rng.choice([0, 0, 0, 5])), team.stage.now))
            note_runs()
        definition = changed(definition, rng, now)
        history.append((now, definition))
        team.change(now, definition, beat_led=False)
        note_runs()
        now += timedelta(minutes=rng.choice([7, 130, 1000, 3000, 7000]))
    team.wait(now + 15 * DAY)
    note_runs()
    story = f"seed {seed}: {team.runs}, missed {team.missed}"

    own_days = list(filter(DAYS[fields], ALL_DAYS))
    served: set[date] = set()
    for run, by in planned_by.items():
        its = {day for day in own_days if rolled(day, by) == run.astimezone(ZoneInfo(by.zone)).date()}
        assert its - served, f"{run} repeats {its}; {story}"
        served |= its
    verdicts = [(done.nominal, done.until or done.nominal) for done in team.stage.done()]
    for day in own_days:
        if FIRST + 5 * DAY < day < now.date() + 5 * DAY and day not in served:
            assert any(is_accounted_for(day, by, verdicts) for by in in_force(history, day)), (
                f"{day} is lost; {story}"
            )


def in_force(history: list[tuple[datetime, Definition]], day: date) -> Iterator[Definition]:
    """Yield the definitions that were in force within a few days of `day`."""
    ends = [since.date() for since, _ in history[1:]] + [date.max]
    for (since, definition), end in zip(history, ends, strict=True):
        if since.date() <= day + 6 * DAY and day - 6 * DAY <= end:
            yield definition


def is_accounted_for(day: date, by: Definition, verdicts: list[tuple[datetime, datetime]]) -> bool:
    """Whether a calendar skips this day, or moves it to a day that has had a run or a verdict."""
    moved = rolled(day, by)
    zone = ZoneInfo(by.zone)
    return moved is None or any(
        first.astimezone(zone).date() <= moved <= last.astimezone(zone).date() for first, last in verdicts
    )


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 8), marks=pytest.mark.slow),
        pytest.param(range(8, 200), marks=pytest.mark.release),
    ],
    ids=str,
)
@pytest.mark.parametrize("by_deploy", [True, False], ids=["deploy", "run time"])
def test_each_day_gets_one_run_or_a_verdict(stage: Stage, by_deploy: bool, seeds: range) -> None:
    for seed in seeds:
        with team_on(Stage(stage.client, Keys(f"{stage.keys.namespace}-{seed}")), by_deploy) as team:
            play(team, seed)
