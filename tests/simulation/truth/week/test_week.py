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

ALARMS_MAX = 45


def simulate(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulation.truth", "--weeks=1", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout


@pytest.mark.release
@pytest.mark.parametrize("seed", [0, 1, 5, 11])
def test_people_hear_of_all_that_goes_wrong_in_a_week_and_of_little_else(seed: int) -> None:
    """`make sim ARGS="--truth --weeks 1 --show" SEED=N` shows what happened, and all messages."""
    score = simulate(f"--first={seed}")
    assert "incidents without a timely alarm: 0 of 14" in score
    assert "faults of the reports: 0, in 8 with" in score
    assert re.search(r"runs that a hold has not protected: 0, in 10 holds with [1-9]", score)
    assert re.search(r"has repeated [1-9]\d* runs, and has acknowledged [1-9]", score)
    assert re.search(r"periods whose work a repeat has cost: 0 of [1-9]", score)
    assert "false alarms: 0\n" in score
    (alarms,) = re.findall(r"alarms in the median week: (\d+)", score)
    assert int(alarms) <= ALARMS_MAX


@pytest.mark.slow
def test_the_model_has_the_verdicts_and_messages_of_real_beats_and_workers() -> None:
    model, real = json.loads(simulate("--scene"))
    assert (model["verdicts"], model["unfinished"]) == (real["verdicts"], real["unfinished"])
    assert model["limits"] == real["limits"]
    assert {"failed", "late", "skipped", "lost", "missed"} < {each[2] for each in real["verdicts"]}
    assert len(real["messages"]) >= 4
    for (ours_at, ours), (at, title) in zip(model["messages"], real["messages"], strict=True):
        assert ours == title
        assert ours_at == pytest.approx(at, abs=20)  # in virtual time


def test_each_week_has_each_kind_of_incident() -> None:
    week = draw(7)
    assert len(week.jobs) == 27
    assert sorted(each.kind for each in week.incidents) == sorted(Kind)
    assert week == draw(7)


# --- the judge: sync-stock runs each hour. It fails from 10:00 to 12:00, and is paused at 15:00 and 16:00 ---

JOB = "sync-stock"


def scored(*mails: Mail, repeated: int | None = None) -> Score:
    job = Job(JOB, HOUR)
    runs = {Run(JOB, due): Fate(1.0) for due in job.times(0, 3 * DAY)}
    pause = [Step(14.5 * HOUR, Act.PAUSE), Step(16.5 * HOUR, Act.RESUME)]
    incident = Incident(Kind.BROKEN, 10 * HOUR, 13 * HOUR, (JOB,), "KeyError: 'currency'")
    ends = {
        run: End(run.due + 1, Outcome.FAILED if incident.at <= run.due < incident.until else Outcome.DONE)
        for run in runs
        if not pause[0].at < run.due < pause[1].at
    }
    repeats = {Run(JOB, repeated): End(20.5 * HOUR, Outcome.DONE)} if repeated else {}
    week = Week((job,), 3 * DAY, runs=runs, steps=pause, incidents=[incident])
    return judge(week, Ledger(ends, list(mails), repeats))


def alarm(at: float = 10 * HOUR + 10, text: str = "Its run of 10:00 raised KeyError.") -> Mail:
    return Mail(at, "failure", "thread", f"{JOB} failed", text)


RIGHT = "19 of 24 runs succeeded; 3 failed (due 10:00 to 12:00); 2 skipped in a pause."


def report(text: str = RIGHT, at: float = DAY + 9 * HOUR + 5) -> Mail:
    return Mail(at, "info", "report", "Daily report", f"{JOB}: {text}")


def test_a_timely_alarm_and_a_report_that_adds_up_are_right() -> None:
    score = scored(alarm(), report())
    assert (score.untimely, score.accounts.wrong, score.accounts.runs, score.alarms) == ([], [], 24, 1)


def test_silence_misses_the_incident_and_the_undone_runs() -> None:
    score = scored()
    assert (len(score.untimely), len(score.accounts.wrong)) == (1, 1)


@pytest.mark.parametrize(
    "mail",
    [
        alarm(at=10 * HOUR + 4 * MINUTE),
        alarm(text="Its run of 10:00 raised HTTPError."),
        report("failed with KeyError", at=10 * HOUR + 10),
    ],
    ids=["late", "another error", "no alarm"],
)
def test_an_alarm_must_come_in_time_and_say_what_is_wrong(mail: Mail) -> None:
    assert len(scored(mail).untimely) == 1


@pytest.mark.parametrize(
    "mails",
    [
        [report("20 of 24 runs succeeded; 2 failed; 2 skipped in a pause.")],
        [report("19 of 25 runs succeeded; 3 failed; 2 skipped in a pause.")],
        [report("19 of 24 runs succeeded; 3 failed; 2 missed.")],
        [report("20 of 25 runs succeeded; 3 failed; 2 skipped in a pause.")],
        [report(), report()],
        [report(), report("24 of 24 runs succeeded.", 2 * DAY + 9 * HOUR)],
    ],
    ids=["too few", "no sum", "another cause", "a run too many", "twice", "a harmless day"],
)
def test_a_report_must_agree_with_the_ledger(mails: list[Mail]) -> None:
    assert len(scored(alarm(), *mails).accounts.wrong) == 1


def test_a_report_must_know_of_a_repeat() -> None:
    repeated = report("20 of 24 runs succeeded; 2 failed; 2 skipped in a pause.")
    assert [len(scored(each, repeated=10 * HOUR).accounts.wrong) for each in (repeated, report())] == [0, 1]


def test_an_alarm_that_asks_for_a_worker_is_false_unless_a_queue_has_none() -> None:
    mail = alarm(text="What to do: start a worker with -Q celery")
    assert [scored(each).false_alarms for each in (mail, alarm())] == [[mail], []]


def test_a_repeat_does_not_do_the_work_of_the_period_that_was_due_behind_it() -> None:
    repeated, behind = Run(JOB, 10 * HOUR), Run(JOB, 12 * HOUR)
    ledger = Ledger(repeats={repeated: End(12.1 * HOUR, Outcome.DONE)}, behind_repeats={behind})
    assert ledger.periods_without_work() == [behind]
    ledger.ends[behind] = End(12 * HOUR, Outcome.OVERLAPPED)
    assert ledger.periods_without_work() == [behind]
    ledger.ends[behind] = End(12.2 * HOUR, Outcome.DONE)
    assert ledger.periods_without_work() == []
