"""A team's week: the model behaves like a real fleet, and the judge counts what it should.

`make sim ARGS="--truth --weeks 200"` scores more weeks.
"""

import json
import re
import subprocess
import sys

import pytest

from tests.harness.forked import ROOT
from tests.simulation.truth.week.judge import Score, judge
from tests.simulation.truth.week.ledger import End, Ledger, Mail, Outcome
from tests.simulation.truth.week.team import (
    DAY,
    HOUR,
    MINUTE,
    Act,
    Fate,
    Incident,
    Job,
    Kind,
    Run,
    Step,
    Week,
    draw,
)

SURPLUS_OF_0_4 = 436  # the median of 200 weeks


def simulate(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulation.truth", "--weeks=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1, 5, 11])
def test_people_hear_of_all_that_goes_wrong_in_a_week_and_of_little_else(seed: int) -> None:
    """`make sim ARGS="--truth --weeks 1 --show" SEED=N` shows what happened, and all messages."""
    score = simulate(f"--first={seed}")
    assert "incidents without a timely alarm: 0 of 11" in score
    assert "undone runs that no message names: 0 of" in score
    assert re.search(r"runs that a hold has not protected: 0, in 10 holds with [1-9]", score)
    (surplus,) = re.findall(r"surplus messages in the median week: (\d+)", score)
    assert int(surplus) <= SURPLUS_OF_0_4 / 5


def test_the_model_has_the_verdicts_and_messages_of_real_beats_and_workers() -> None:
    model, real = json.loads(simulate("--scene"))
    assert (model["verdicts"], model["unfinished"]) == (real["verdicts"], real["unfinished"])
    assert {"failed", "late", "skipped", "lost", "missed"} < {each[2] for each in real["verdicts"]}
    assert len(real["messages"]) >= 4
    for (ours_at, ours), (at, title) in zip(model["messages"], real["messages"], strict=True):
        assert ours == title
        assert ours_at == pytest.approx(at, abs=20)  # in virtual time


def test_each_week_has_each_kind_of_incident() -> None:
    week = draw(7)
    assert len(week.jobs) == 25
    assert sorted(each.kind for each in week.incidents) == sorted(Kind)
    assert week == draw(7)


# --- the judge: sync-stock runs each hour. It fails from 10:00 to 12:00, and is paused at 15:00 and 16:00 ---

JOB = "sync-stock"


def scored(*mails: Mail, fixed_at: int = 13 * HOUR) -> Score:
    job = Job(JOB, HOUR)
    runs = {Run(JOB, due): Fate(1.0) for due in job.times(0, 4 * DAY)}
    pause = [Step(fixed_at + 1.5 * HOUR, Act.PAUSE), Step(fixed_at + 3.5 * HOUR, Act.RESUME)]
    incident = Incident(Kind.BROKEN, 10 * HOUR, fixed_at, (JOB,), "KeyError: 'currency'")
    ends = {
        run: End(run.due + 1, Outcome.FAILED if incident.at <= run.due < fixed_at else Outcome.DONE)
        for run in runs
        if not pause[0].at < run.due < pause[1].at
    }
    week = Week((job,), 4 * DAY, runs=runs, steps=pause, incidents=[incident])
    return judge(week, Ledger(ends, list(mails)))


def alarm(at: float = 10 * HOUR + 10, text: str = "Its run of 10:00 raised KeyError.") -> Mail:
    return Mail(at, "failure", "thread", f"{JOB} failed", text)


def all_clear(text: str = "3 runs failed.", at: float = 13 * HOUR + 5) -> Mail:
    return Mail(at, "success", "thread", f"Recovered: {JOB}", text)


def report(text: str = f"{JOB}: 2 runs were skipped in a pause.", at: float = DAY + 9 * HOUR) -> Mail:
    return Mail(at, "info", "report", "Daily report", text)


def unnamed_hours(score: Score) -> list[int]:
    return [each.due // HOUR for each in score.unnamed]


def test_only_the_report_is_surplus_if_all_is_told_once() -> None:
    score = scored(alarm(), all_clear(), report())
    assert (score.untimely, score.unnamed, score.surplus) == ([], [], [report()])


def test_silence_misses_the_incident_and_all_undone_runs() -> None:
    score = scored()
    assert (len(score.untimely), unnamed_hours(score)) == (1, [10, 11, 12, 15, 16])


@pytest.mark.parametrize(
    "mail",
    [
        alarm(at=10 * HOUR + 4 * MINUTE),
        alarm(text="Its run of 10:00 raised HTTPError."),
        report(f"{JOB} failed: KeyError", at=10 * HOUR + 10),
    ],
    ids=["late", "another error", "no alarm"],
)
def test_an_alarm_must_come_in_time_and_say_what_is_wrong(mail: Mail) -> None:
    assert len(scored(mail).untimely) == 1


def test_an_all_clear_must_count_the_runs_that_stay_undone() -> None:
    assert unnamed_hours(scored(alarm(), all_clear("The problem is over."), report())) == [11, 12]


@pytest.mark.parametrize(
    ("mail", "hours"),
    [
        (report(f"{JOB}: 1 run was skipped in a pause."), [16]),
        (report(f"{JOB}: the run of 16:00 was skipped in a pause."), [15]),
        (report(f"{JOB}: 2 runs failed."), [15, 16]),
        (report(f"{JOB}: 1 run was paused; 5 runs failed."), [16]),
        (report(f"{JOB} was paused.\npoll-feeds: 2 runs were skipped in a pause."), [15, 16]),
        (report(at=DAY + 16 * HOUR), [15]),
    ],
    ids=["too few", "one time", "another outcome", "another count", "another job", "too late"],
)
def test_a_report_names_only_the_runs_that_it_accounts_for(mail: Mail, hours: list[int]) -> None:
    assert unnamed_hours(scored(alarm(), all_clear(), mail)) == hours


def test_an_open_alarm_stands_for_its_runs_and_may_have_a_reminder_each_day() -> None:
    hourly, daily, fixed_at = alarm(at=11 * HOUR + 10), alarm(at=DAY + 10 * HOUR + 10), DAY + 13 * HOUR
    score = scored(alarm(), hourly, daily, all_clear("It is over.", fixed_at + 5), fixed_at=fixed_at)
    assert score.surplus == [hourly]
    assert min(unnamed_hours(score)) == 14  # the alarm has ended within a day of that run
