"""The judge of a day passes a quiet one, and finds each needless message and each lost or doubled run."""

from dataclasses import replace
from typing import Any

import pytest

from tests.drills.day.judge import ABOUT_THE_FAILURE, Diary, PlayedAct, complaints
from tests.drills.record import JOBS, PERIOD_S, Entry, Look, Message

RUNS = [Entry(job, at, at) for job in JOBS for at in range(0, 300, PERIOD_S)]
NEEDED = [Message(10, title, "info") for title in ABOUT_THE_FAILURE]
PASSES = Look(300, 0, "All is well.", [])
ALERTED = replace(PASSES, alerts=["JobguardJobFailed (critical)"])
QUIET = Diary(
    acts=[PlayedAct("failure", 0, 10, fails_a_job=True), PlayedAct("rush", 90, 150, delays_runs=True)],
    ended=300,
    starts=RUNS,
    successes=RUNS,
    messages=NEEDED,
    mails=ABOUT_THE_FAILURE,
    looks=[ALERTED, replace(PASSES, alerts=["JobguardJobLate (warning)"])],
)


def without(job: str, planned: int) -> dict[str, Any]:
    runs = [run for run in RUNS if (run.job, run.planned) != (job, planned)]
    return {"starts": runs, "successes": runs}


@pytest.mark.parametrize("changes", [{}, without("invoices", 100)])
def test_a_quiet_day_passes(changes: dict[str, Any]) -> None:
    assert list(complaints(replace(QUIET, **changes))) == []


SPOILT: dict[str, dict[str, Any]] = {
    "chat got the needless message": {"messages": [*NEEDED, Message(50, "It broke", "failure")]},
    "mailbox got the needless message": {"mails": [*ABOUT_THE_FAILURE, "invoices failed"]},
    "mailbox did not get": {"mails": ABOUT_THE_FAILURE[1:]},
    "status failed after rush": {"looks": [ALERTED, replace(PASSES, exit_code=1)]},
    "fired JobguardJobFailed": {"looks": [ALERTED, ALERTED]},
    "fired JobguardJobLate": {"looks": [ALERTED, replace(PASSES, alerts=["JobguardJobLate (critical)"])]},
    "started 2 times": {"starts": [*RUNS, RUNS[0]]},
    "invoices lost the run that was due after 260 s": without("invoices", 260),
    "reminders lost the run that was due after 100 s": without("reminders", 100),
}


@pytest.mark.parametrize("words", SPOILT)
def test_a_spoilt_day_is_found(words: str) -> None:
    (complaint,) = complaints(replace(QUIET, **SPOILT[words]))
    assert words in complaint
