"""The drills' judge passes a good record, and finds each way in which the promise can be broken."""

from dataclasses import replace
from typing import Any

import pytest

from tests.drills.judge import violations
from tests.drills.record import (
    JOBS,
    LONG,
    PER_TENANT,
    PERIOD_S,
    TENANTS,
    UNSCHEDULED,
    Due,
    Entry,
    Harm,
    Look,
    Message,
    Record,
    Span,
)

ALL_RUNS = [Entry(job, at, at) for job in JOBS for at in range(-97, 300, PERIOD_S)]
RUNS = [run for run in ALL_RUNS if not 0 < run.at < 200]
ALARM = Message(40, "It broke", "failure")
RECOVERED = Message(210, "Recovered: It broke", "success")
FAILS = Look(190, 1, "It broke.", ["Broke"])
PASSES = Look(300, 0, "All is well.", [])
LISTS_DROPPED = replace(PASSES, text=f"{PER_TENANT}: the run due at 17:32:00 UTC was dropped, because …")
GOOD = Record(
    harm=Harm.JOBS_STOP,
    due=Due.FREQUENT_JOBS,
    has_sender=True,
    harms_no_task=False,
    brief=Span(-100, -90, -10),
    lasting=Span(0, 200, 300),
    starts=RUNS,
    successes=RUNS,
    messages=[ALARM, RECOVERED],
    heartbeats=[-30, 210],
    looks=[FAILS, PASSES],
)
NO_SPARE = {"harm": Harm.AT_RISK, "successes": ALL_RUNS}
EARLY_ALARM = {"messages": [replace(ALARM, at=-60), ALARM, RECOVERED]}
LONG_RUN = [Entry(LONG, -150, -150), Entry(LONG, -150, 295)]
OUTAGE = {"harms_no_task": True, "starts": [*RUNS, LONG_RUN[0]], "successes": [*RUNS, *LONG_RUN]}
CALLS = [replace(run, job=UNSCHEDULED) for run in RUNS]
QUIET = {"due": Due.NOTHING, "successes": CALLS}


def statements(sent_at: float, left_out: int = 0) -> list[Entry]:
    return [Entry(PER_TENANT, sent_at, sent_at + 5, tenant) for tenant in TENANTS[left_out:]]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        NO_SPARE,
        {"has_sender": False, "messages": []},
        EARLY_ALARM | {"successes": RUNS[1:]},
        {"brief": None},
        OUTAGE,
        QUIET,
        {"successes": [*RUNS, *statements(-1, left_out=3), *statements(240)]},
        {"successes": [*RUNS, *statements(210, 1), *statements(240)], "looks": [*GOOD.looks, LISTS_DROPPED]},
    ],
)
def test_a_kept_promise_passes(changes: dict[str, Any]) -> None:
    assert list(violations(replace(GOOD, **changes))) == []


BROKEN: dict[str, dict[str, Any]] = {
    "no alarm came": {"messages": [replace(ALARM, at=181), RECOVERED]},
    "no alarm came within": NO_SPARE | {"messages": []},
    "the heartbeat did not stop": {"has_sender": False, "heartbeats": [90, 210]},
    "status passed": {"looks": [replace(PASSES, at=90), FAILS, PASSES]},
    "fired no alert": {"looks": [replace(FAILS, alerts=[]), PASSES]},
    "fired several rules": {"looks": [replace(FAILS, alerts=["Broke", "Late"]), PASSES]},
    "although a person must act": NO_SPARE | {"looks": [replace(PASSES, at=190), PASSES]},
    "before the repair": {"messages": [ALARM, replace(RECOVERED, at=90)]},
    "jobs did not resume": {"successes": [run for run in RUNS if run.at < 0]},
    "the heartbeat did not resume": {"heartbeats": [-30]},
    "no Recovered": {"messages": [ALARM]},
    "status still failed": {"looks": [FAILS, replace(FAILS, at=300)]},
    "started 2 times": {"starts": [*RUNS, RUNS[0]]},
    "sent 6 messages": {"messages": [*[ALARM] * 5, RECOVERED]},
    "cost no run, but sent": EARLY_ALARM,
    "did no harm, but sent": {"harm": Harm.NONE, "successes": ALL_RUNS, "messages": [RECOVERED]},
    "a healthy task was stopped while": OUTAGE | {"starts": [*RUNS, *LONG_RUN]},
    "a healthy task was stopped": OUTAGE | {"successes": [*RUNS, LONG_RUN[0]]},
    "3 tenants were left out": {"successes": [*RUNS, *statements(-1, left_out=3)]},
    "1 tenants were left out": {"successes": [*RUNS, *statements(210, left_out=1), *statements(240)]},
    "2 tenants were left out": {
        "successes": [*RUNS, *statements(210, left_out=2), *statements(240)],
        "looks": [*GOOD.looks, LISTS_DROPPED],
    },
    "loses data": {
        "messages": [replace(ALARM, text="jobguard store recover --force-new-cluster"), RECOVERED]
    },
    "while no run was due": QUIET | {"heartbeats": [190, 210]},
    "does not show that jobs stop": {"successes": ALL_RUNS, "messages": []},
}


@pytest.mark.parametrize("words", BROKEN)
def test_a_broken_promise_is_found(words: str) -> None:
    (violation,) = violations(replace(GOOD, **BROKEN[words]))
    assert words in violation
