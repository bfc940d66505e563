"""How much of the log stays for peers that lag, and how much memory it may take."""

from jobguard_store.node import compaction_and_quota
from jobguard_store.node.compaction_and_quota import LogTrimming
from jobguard_store.raft.messages import Entry, EntryKind

ALL = 1 << 60


def entries(first: int, last: int, size: int = 0) -> list[Entry]:
    return [Entry(index, 1, EntryKind.NORMAL, bytes(size)) for index in range(first, last + 1)]


def one_by_one(trimming: LogTrimming, first: int, last: int, size: int = 0) -> None:
    for entry in entries(first, last, size):
        trimming.applied([entry])


def test_half_of_the_entries_stay() -> None:
    trimming = LogTrimming(10, 0, entries(1, 5))
    one_by_one(trimming, 6, 10)
    assert trimming.take(10, ALL) is None
    one_by_one(trimming, 11, 11)
    assert trimming.take(11, ALL) == 6
    assert trimming.take(11, ALL) is None
    one_by_one(trimming, 12, 17)
    assert trimming.take(17, ALL) == 12


def test_only_entries_that_the_file_holds_applied_are_forgotten() -> None:
    trimming = LogTrimming(10, 0, [])
    one_by_one(trimming, 1, 100)
    assert trimming.take(9, ALL) is None
    assert trimming.take(20, ALL) == 15
    assert trimming.take(20, ALL) is None


def test_entries_stay_for_a_peer_that_catches_up_within_limits() -> None:
    trimming = LogTrimming(10, 0, [])
    one_by_one(trimming, 1, 30)
    assert trimming.take(30, 3) == 3
    assert trimming.take(30, 3) is None
    one_by_one(trimming, 31, 170, 1 << 20)
    goal = trimming.take(170, 3)
    assert goal is not None
    assert 30 < goal < 170, "as much as memory bears, and no more"


def test_large_entries_are_forgotten_sooner() -> None:
    heavy = LogTrimming(1000, 0, [])
    size = 1 << 20
    one_by_one(heavy, 1, 30, size)
    assert heavy.take(30, ALL) is None
    one_by_one(heavy, 31, 70, size)
    kept = compaction_and_quota.LOG_WEIGHT_KEPT // (size + compaction_and_quota.ENTRY_WEIGHT)
    assert heavy.take(70, ALL) == 70 - kept - 1


def test_the_count_begins_again_after_a_snapshot() -> None:
    trimming = LogTrimming(10, 0, entries(1, 9))
    trimming.begin(1000)
    one_by_one(trimming, 1001, 1010)
    assert trimming.take(1010, ALL) is None
    one_by_one(trimming, 1011, 1011)
    assert trimming.take(1011, ALL) == 1006
