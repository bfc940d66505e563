"""A minute of trouble that is the same every time; `make chaos SECONDS=600` makes a new one."""

import pytest

from tests.harness.gateway import b64
from tests.harness.linearizable import Operation, Put, Read
from tests.harness.releases import LATEST
from tests.processes import chaos_postgres
from tests.processes.chaos import not_linearizable, run, wrong_events, wrong_revisions
from tests.processes.load import KEYS, TWINS, Event, Record, Written, names

pytestmark = pytest.mark.covers("E22")

KEY = KEYS[0]


@pytest.mark.covers("R25", "S1", "S11", "E4")
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("on_disk")
@pytest.mark.release
def test_what_clients_were_told_holds_through_a_minute_of_faults() -> None:
    report = run(seconds=60, seed=1, faults_min=8, answers_min=1001)
    print(report)
    assert report.violations == [], str(report)
    assert report.faults.total() >= 8
    assert report.faults["replace"] >= 1
    assert report.faults["fill"] >= 1
    assert report.outcomes["ok"] > 1000


@pytest.mark.timeout(600)
@pytest.mark.release
def test_what_clients_got_holds_through_each_fault_of_postgresql_and_pgbouncer() -> None:
    report = chaos_postgres.run(seconds=0, seed=1, pooled=True, release=LATEST)
    assert report.violations == [], str(report)
    assert len(report.faults) == 6
    assert report.outcomes["ok"] > 400


# --- the judge sees what is wrong -----------------------------------------------------------------


def test_a_lost_write_is_told_with_what_speaks_of_it() -> None:
    record = Record()
    record.operations[KEY] = [Operation(Put("a"), 0, 1), Operation(Read(None), 2, 3)]
    (violation,) = not_linearizable(record)
    assert f"{KEY} is not linearizable: after 1 operations it holds 'a'" in violation


@pytest.mark.covers("S2")
def test_revisions_are_unique_ordered_and_belong_to_one_value() -> None:
    first, second = Written(2, KEY, "a", 0, 1), Written(3, KEY, "b", 2, 3)
    assert wrong_revisions(Record(written=[second, first])) == []
    assert wrong_revisions(Record(written=[first, Written(2, KEY, "b", 2, 3)]))
    assert wrong_revisions(Record(written=[Written(4, KEY, "a", 0, 1), second]))
    assert wrong_revisions(Record(written=[first], sightings={(KEY, "a", 2)})) == []
    assert wrong_revisions(Record(written=[first], sightings={(KEY, "a", 3)})), "applied twice"
    assert wrong_revisions(Record(sightings={(KEY, "a", 2), (KEY, "a", 3)}))


@pytest.mark.covers("S5")
def test_every_change_is_seen_once_in_order_by_all() -> None:
    events = [Event(2, KEY, "a"), Event(3, KEY, None)]
    record = Record(written=[Written(2, KEY, "a", 0, 1), Written(3, KEY, None, 2, 3)])
    assert wrong_events(record, [events, events]) == []
    assert wrong_events(record, [events, events[:1]])
    assert wrong_events(record, [events[1:], events[1:]]), "missed"
    assert wrong_events(record, [events[::-1], events[::-1]])
    assert wrong_events(record, [events[:1] * 2 + events[1:]] * 2), "doubled"
    assert wrong_events(Record(written=[Written(3, KEY, "b", 2, 3)]), [events, events])


@pytest.mark.covers("S3")
def test_of_a_transaction_all_is_seen_or_nothing() -> None:
    def pair(name: str, value: str, revision: int) -> dict[str, object]:
        return {"key": b64(name), "value": b64(value), "mod_revision": str(revision)}

    one, other = names(TWINS)
    whole = [pair(one, "a", 2), pair(other, "a", 2)]
    record = Record()
    assert record.found(TWINS, []) is None
    assert record.found(TWINS, whole) == "a"
    assert list(record.changes([{"kv": each} for each in whole])) == [Event(2, TWINS, "a")]
    assert record.surprises == []

    torn = [whole[:1], [whole[0], pair(other, "b", 2)], [whole[0], pair(other, "a", 3)]]
    for number, pairs in enumerate(torn, 1):
        record.found(TWINS, pairs)
        assert len(record.surprises) == number, "by a reader"
    for pairs in torn:
        seen = Record()
        list(seen.changes([{"kv": each} for each in pairs]))
        assert seen.surprises, "by a watcher"
