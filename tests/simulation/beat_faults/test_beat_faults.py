"""A beat makes way when it cannot work, and `status`, `health` and the heartbeat say so. See table.py.

`python -m tests.simulation.beat_faults NAME` plays one scene, and shows its log.
"""

import json
import subprocess
import sys

import pytest

from tests.harness.forked import ROOT
from tests.simulation.beat_faults.table import CASES

OF_EACH_CALL = [name for name in CASES if name.endswith(("-hangs-in-a", "-refuses-in-ab"))]


def play(*scenes: str) -> None:
    command = [sys.executable, "-m", "tests.simulation.beat_faults", *scenes]
    out = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    assert dict(map(json.loads, out.splitlines())) == dict.fromkeys(scenes, "")


@pytest.mark.covers("B3", "B8", "P5")
@pytest.mark.release
def test_each_call_hangs_in_the_leader_or_refuses_both_beats() -> None:
    play(*OF_EACH_CALL)


@pytest.mark.release
@pytest.mark.parametrize("faulty", ["a", "ab"])
def test_the_other_cases_of_the_table(faulty: str) -> None:
    play(*(name for name, (row, _) in CASES.items() if row.faulty == faulty and name not in OF_EACH_CALL))


@pytest.mark.promise
@pytest.mark.covers("B8", "P5")
def test_a_beat_keeps_the_lead_by_working() -> None:
    play(
        "only_the_third_beat_reaches_the_broker",
        "a_refused_login_shows_in_a_single_job",
        "a_beat_is_no_candidate_while_its_tick_hangs",
        "only_finished_ticks_count",
        "a_beat_starts_while_its_questions_to_the_workers_hang",
    )


@pytest.mark.promise
@pytest.mark.covers("B3", "B5")
def test_a_beat_needs_one_store_and_its_time() -> None:
    play(
        "a_wrong_clock_is_logged_once",
        "a_missing_store_is_logged_once",
        "a_store_that_only_reads_is_one_outage",
        "a_former_leader_sends_without_the_store_only_until_that_answers",
        "runs_that_were_sent_without_the_store_are_planned_by_a_new_beat",
        "a_leader_that_loses_the_store_while_it_reads_the_schedule_again_still_sends",
        "a_request_for_a_successor_from_newer_code_stops_nothing",
        "a_follower_forgets_an_outage",
        "two_stores_behind_the_endpoints_need_a_restart",
    )


@pytest.mark.promise
def test_an_idle_beat_and_worker_write_nothing_and_ask_little() -> None:
    play("an_idle_minute")


@pytest.mark.slow
@pytest.mark.covers("B8", "P5")
def test_a_beat_of_django_leads_again_when_its_database_is_back() -> None:
    play("a_beat_whose_database_is_back_takes_over_again")


@pytest.mark.slow
@pytest.mark.covers("B8", "P5")
def test_a_slow_takeover_is_not_taken_for_a_hang() -> None:
    play("a_new_leader_may_take_long_to_read_many_jobs")
