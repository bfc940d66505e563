"""What a beat makes of a real scheduler's table over hours. table_scenes.py plays the scenes."""

import json
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from tests.harness import forked
from tests.harness.stores import Node

pytestmark = pytest.mark.slow

Played = Callable[[str], dict[str, Any]]
BOTH_TABLES = pytest.mark.parametrize("scheduler", ["django", "sqlalchemy"])


@pytest.fixture(scope="module")
def played(store: Node, tmp_path_factory: pytest.TempPathFactory) -> Played:
    @cache
    def play(scheduler: str) -> Any:
        database = tmp_path_factory.mktemp(scheduler) / "db.sqlite3"
        variables = {"JOBGUARD_ENDPOINTS": store.url, "TEST_DATABASE": str(database)}
        command = [sys.executable, "-m", "tests.celery.kept_scheduler.table_scenes", scheduler]
        return json.loads(forked.run(command, env=os.environ | variables, check=True, timeout=280).stdout)

    return play


def all_well(*runs: str) -> dict[str, list[str]]:
    return {"runs": list(runs), "verdicts": ["ran"], "problems": []}


@BOTH_TABLES
def test_switching_off_and_on_repeats_and_misses_no_run(played: Played, scheduler: str) -> None:
    """jobguard is back at 05:20. The interval then counts from the other beat's last run."""
    assert played(scheduler)["off_and_on"] == all_well(
        *("03:00 jobguard cron", "03:00 jobguard every"),
        *("04:10 stock cron", "04:10 stock every"),
        *("05:11 stock cron", "05:11 stock every"),
        *("06:00 jobguard cron", "06:11 jobguard every"),
    )


@BOTH_TABLES
def test_a_run_that_the_other_beat_did_not_send_is_caught_up(played: Played, scheduler: str) -> None:
    assert played(scheduler)["off_and_stopped_early"] == all_well(
        *("03:00 jobguard cron", "03:00 jobguard every"),
        *("04:01 stock cron", "04:01 stock every"),
        *("05:20 jobguard cron", "05:20 jobguard every"),
    )


def test_a_renamed_row_that_loses_its_policy_runs_and_is_reported(played: Played) -> None:
    seen = played("django")["renamed"]
    assert (seen["before"], seen["runs"]) == ([], ["03:00 jobguard hourly"])
    assert seen["problems"] == ["The policy for every belongs to no job", "every is gone from the schedule"]


def test_the_policy_of_a_disabled_or_finished_row_is_not_stale(played: Played) -> None:
    seen = played("django")["disabled_and_finished"]
    assert (seen["runs"], seen["problems"]) == (["02:05 jobguard once"], [])


@BOTH_TABLES
def test_a_row_that_is_disabled_from_the_start_is_named_until_it_is_a_job(
    played: Played, scheduler: str
) -> None:
    seen = played(scheduler)["disabled_from_the_start"]
    assert (seen["named"], seen["runs"], seen["problems"]) == ([["off"], [], []], [], [])


@pytest.mark.parametrize(("scene", "args"), [("left_alone", "[]"), ("edited", "[2]")])
def test_a_one_off_that_has_run_is_disabled_and_reset(played: Played, scene: str, args: str) -> None:
    assert played("django")[scene] == {"rows": [[False, 0, False, args]], "saved": 1}


@pytest.mark.parametrize(
    ("scene", "rows"),
    [("deleted", []), ("deleted_with_its_schedule", []), ("put_off", [[True, 0, True, "[]"]])],
)
def test_a_row_that_its_task_has_changed_is_not_written_back(played: Played, scene: str, rows: Any) -> None:
    assert played("django")[scene] == {"rows": rows, "saved": 0}


def test_a_receiver_may_save_the_row_that_the_beat_disables(played: Played) -> None:
    assert played("django")["saved_by_a_receiver"] == {"rows": [[False, 0, False, "[3]"]], "saved": 2}


def test_a_leader_obeys_conn_max_age(played: Played) -> None:
    assert played("django")["connections"] == {"0": 5, "60": 2, "None": 1}


def test_edits_take_effect_although_the_old_connection_has_gone_silent(played: Played) -> None:
    assert played("django")["silent_connection"] == ["new"]
