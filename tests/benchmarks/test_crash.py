"""How the runs are counted after a crash. The kill is at the time 100."""

from benchmarks.apps.scenario import Entry
from benchmarks.crash import Fate, fate, report
from benchmarks.plan import FULL
from benchmarks.systems import Records


def counted(ledger: str, records: Records, jobs: range = range(2)) -> Fate:
    words = (each.split() for each in ledger.split(", ") if each)
    return fate(jobs, [Entry(event, int(job), float(at)) for event, job, at in words], records, 100.0)


def line(fate: Fate) -> str:
    """Return the cells that the report has for it."""
    lines = report(FULL, {"it": (fate, fate)}).splitlines()
    return next(each for each in lines if each.startswith("| it | ")).removeprefix("| it ")


def test_a_run_that_is_repeated_after_its_worker_died_is_done_and_not_doubled() -> None:
    ledger = "began 0 50, began 1 50, began 0 115, ended 1 110, ended 0 120"
    assert line(counted(ledger, Records(held=()))) == "| 2 (1 began twice) | 0 | 0 | 0 | 15.0 s |"


def test_a_run_whose_body_ends_twice_is_doubled() -> None:
    ledger = "began 0 50, began 1 50, began 0 104, ended 0 110, ended 0 110, ended 1 110"
    assert line(counted(ledger, Records(held=()))) == "| 1 | 1 | 0 | 0 | 4.00 s |"


def test_unfinished_work_is_stuck_while_the_system_holds_it_and_otherwise_lost() -> None:
    ledger = "began 0 50, began 1 50"
    assert line(counted(ledger, Records(held={0, 2}), range(5))) == "| 0 | 0 | 2 | 3 | not recovered |"


def test_a_run_that_the_system_reports_as_lost_is_still_lost() -> None:
    found = counted("began 0 50, began 1 50, ended 1 110", Records(held=(), given_up={0: 130.0}))
    assert line(found) == "| 1 | 0 | 0 | 1 (1 reported after 30.0 s) | not recovered |"


def test_the_ledger_decides_whatever_the_system_says() -> None:
    found = counted(
        "began 0 50, began 1 50, ended 1 110", Records(held={1}, succeeded={0}, given_up={1: 105})
    )
    assert (found.done, found.stuck, found.lost, found.reported) == (1, 0, 1, 0)


def test_the_other_wave_does_not_count() -> None:
    found = counted("began 0 50, ended 0 110, began 1 150, ended 1 150", Records(held=()), range(1))
    assert (found.done, found.recovered_after_s) == (1, 0)
