"""Which history is compacted, by its age and by the number of revisions."""

import pytest

from jobguard_store.node.compaction_and_quota import NOTES, PRESSED_EVERY_S, HistoryRetention

pytestmark = pytest.mark.covers("E9")


def test_only_revisions_beyond_the_age_limit_are_compacted() -> None:
    retention = HistoryRetention(age_s=60.0, revisions=0)
    compacted = -1
    for second in range(300):  # ten revisions a second
        retention.note(float(second), 10 * second)
        goal = retention.take(float(second), 10 * second, compacted, pressed=False)
        if goal is not None:
            compacted = goal
        assert compacted <= max(10 * (second - 60), -1)
        if second > 62:
            assert compacted >= 10 * (second - 60 - 60 // NOTES - 1)


def test_an_idle_store_is_compacted_once() -> None:
    retention = HistoryRetention(age_s=60.0, revisions=0)
    taken = []
    for second in range(300):
        retention.note(float(second), 500)
        taken.append(retention.take(float(second), 500, -1, pressed=False))
    assert [goal for goal in taken if goal is not None] == [500]


def test_revisions_beyond_the_limit_are_compacted_a_tenth_at_a_time() -> None:
    retention = HistoryRetention(age_s=0.0, revisions=1000)
    compacted, goals = -1, []
    for revision in range(1, 5000):
        retention.note(0.0, revision)
        goal = retention.take(0.0, revision, compacted, pressed=False)
        if goal is not None:
            compacted = goal
            goals.append(goal)
        assert revision - compacted <= 1101
        assert compacted <= max(revision - 1000, -1)
    assert len(goals) == 39


def test_without_limits_nothing_is_compacted() -> None:
    retention = HistoryRetention(age_s=0.0, revisions=0)
    for revision in range(1, 100_000, 1000):
        retention.note(float(revision), revision)
        assert retention.take(float(revision), revision, -1, pressed=False) is None


def test_short_of_space_all_history_is_compacted_once_a_second_at_most() -> None:
    retention = HistoryRetention(age_s=3600.0, revisions=1_000_000)
    assert retention.take(0.0, 700, -1, pressed=True) == 700
    assert retention.take(PRESSED_EVERY_S / 2, 701, 700, pressed=True) is None
    assert retention.take(PRESSED_EVERY_S, 702, 700, pressed=True) == 702
    assert retention.take(PRESSED_EVERY_S * 2, 702, 702, pressed=True) is None


def test_above_half_of_the_quota_only_recent_history_stays() -> None:
    retention = HistoryRetention(age_s=3600.0, revisions=1_000_000, crowded_s=60.0)
    for second in range(150):
        retention.note(float(second), 10 * second)
    assert retention.take(150.0, 1500, -1, pressed=False) is None
    retention.crowded = True
    assert retention.take(150.0, 1500, -1, pressed=False) == 600
    assert retention.take(151.0, 1510, 600, pressed=False) is None


def test_a_new_leader_does_not_know_the_age_of_history_and_keeps_it() -> None:
    retention = HistoryRetention(age_s=60.0, revisions=0)
    retention.note(1000.0, 5000)
    assert retention.take(1000.0, 5000, 10, pressed=False) is None
    retention.note(1060.0, 6000)
    assert retention.take(1060.0, 6000, 10, pressed=False) == 5000
