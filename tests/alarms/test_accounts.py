"""A job's account of a day is the same, however much of its history was trimmed."""

from collections import Counter
from datetime import timedelta
from functools import reduce
from random import Random

import pytest

from jobguard.observe.health.account import Account, account_of
from jobguard.runs.records.run import Done, Ground, Verdict
from jobguard.runs.summary.job_summary import JobSummary, add
from jobguard.runs.summary.setbacks import Setback, What
from jobguard.runs.summary.trimming import is_routine
from tests.runs.summary.verdicts import DAY, FAILED, HOUR, RAN, at, repeat, run

ENDS = {
    "worked": {"verdict": RAN},
    "failed": {"verdict": FAILED},
    "dropped": {"verdict": Verdict.LATE},
    "held": {"verdict": Verdict.SKIPPED, "ground": Ground.HELD},
    "overlapped": {"verdict": Verdict.SKIPPED, "ground": Ground.IN_THE_WAY},
}


def counts(account: Account) -> Counter[str]:
    undone = Counter({each.what: each.runs for each in account.setbacks})
    return undone + Counter(worked=account.worked, overlapped=account.overlapped)


@pytest.mark.parametrize("seed", range(3))
def test_trimming_changes_no_count(seed: int) -> None:
    draw, since, until = Random(seed), 9 * HOUR, DAY + 9 * HOUR
    fates = {minute: draw.choices([*ENDS], [20, 3, 1, 1, 2])[0] for minute in range(0, until, 5)}
    dones: list[Done] = [run(minute, **ENDS[fate]) for minute, fate in fates.items()]
    for minute in draw.sample([each for each in fates if fates[each] == "failed" and since <= each < DAY], 5):
        dones.append(repeat(minute + 3 * HOUR + 1, of=minute))
        fates[minute] = "worked"
    dones.sort(key=lambda each: each.finished)
    summary, expected = (
        reduce(add, dones, JobSummary()),
        Counter(fates[each] for each in fates if each >= since),
    )
    for oldest in (0, since + 7, since + 5 * HOUR + 33, until - 20, until):
        by_count = [each for each in dones if each.nominal >= at(oldest)]
        by_budget = [each for each in dones if each.nominal >= at(oldest) or not is_routine(each)]
        for kept in (by_count, by_budget):
            assert counts(account_of("poll", summary, (), kept, at(since), at(until))) == expected, oldest


def test_verdicts_divide_an_hour_and_need_no_summary() -> None:
    dones = [run(minute, FAILED if minute % 20 else RAN) for minute in range(0, 120, 10)]
    for summary in (reduce(add, dones, JobSummary()), JobSummary()):
        assert counts(account_of("poll", summary, (), dones, at(25), at(85))) == {"worked": 3, "failed": 3}


def test_a_backfill_makes_up_for_the_missed_runs_that_it_has_done() -> None:
    missed = run(60, Verdict.MISSED, nominal=at(0), until=at(50), count=6)
    backfill = (run(70 + minute, nominal=at(minute), trigger="backfill") for minute in (10, 20))
    dones = [missed, *backfill, repeat(95, of=10)]
    found = account_of("poll", reduce(add, dones, JobSummary()), (), dones, at(0), at(DAY))
    assert found.undone == 4


def test_a_run_whose_subtasks_have_failed_has_not_worked() -> None:
    dones = [run(minute) for minute in (0, 60, 120)]
    failed = [Setback(what=What.SUBTASKS, due=at(due), at=at(due) + timedelta(minutes=20)) for due in (0, 60)]
    assert counts(account_of("poll", JobSummary(), failed, dones, at(10), at(DAY))) == {
        "worked": 1,
        "subtasks": 2,
    }


@pytest.mark.parametrize("are_kept", [True, False], ids=["verdicts", "trimmed"])
def test_failed_subtasks_of_a_run_that_has_not_ended_cost_no_other_run_its_success(are_kept: bool) -> None:
    dones = [run(minute) for minute in (0, 60)]
    failed = [Setback(what=What.SUBTASKS, due=at(due), at=at(due + 5)) for due in (60, 120)]
    found = account_of("poll", reduce(add, dones, JobSummary()), failed, dones * are_kept, at(0), at(DAY))
    assert counts(found) == {"worked": 1, "subtasks": 2}
