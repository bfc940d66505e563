"""A restart loads the same state that was written, whatever happened to it before."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobguard_store.errors import DatabaseDamaged
from jobguard_store.machine.commands import Command, Compact, DeleteRange, Put
from jobguard_store.machine.results import ChangeEvent, tombstone
from jobguard_store.storage import machine_state
from jobguard_store.storage.meta import Life
from jobguard_store.storage.write_batch import Batch
from tests.store.machine.commands import histories
from tests.store.machine.digest import digest_of
from tests.store.storage.member import Member, member_on_a_new_file

pytestmark = pytest.mark.covers("E2")


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(histories, st.data())
def test_a_restart_loads_the_state_that_was_in_memory(history: list[Command], data: st.DataObject) -> None:
    with member_on_a_new_file() as member:
        for command in history:
            member.do(command)
            if data.draw(st.integers(0, 4), label="flush, sweep or go on") == 0:
                member.flush()
                member.sweep()
        member.flush()
        before = member.machine
        member.restart()
        assert digest_of(member.machine) == digest_of(before)
        assert list(member.machine.keys) == list(before.keys)
        for lease in before.leases.ids():
            assert member.machine.leases.keys(lease) == before.leases.keys(lease)


@pytest.mark.covers("R3")
def test_what_was_not_written_is_replayed_from_the_log(member: Member) -> None:
    """The node crashed after storing an entry and before storing its rows. applied_index tells them apart."""
    member.put("a", "b")
    entries, member.batch.entries = member.batch.entries, []
    events, member.batch.events = member.batch.events, []
    assert events
    member.batch.append(entries)
    member.batch.applied_index = member.batch.revision = None
    member.flush()
    after = digest_of(member.machine)
    member.restart()
    assert (member.loaded.applied_index, len(member.loaded.entries), member.machine.revision) == (0, 2, 1)
    member.do(Put(b"a", b"value of a"), Put(b"b", b"value of b"))
    assert digest_of(member.machine) == after


def test_a_command_whose_rows_were_cut_off_is_applied_again(member: Member) -> None:
    """The rows of a large command are written in parts, and only the last part says that it is applied."""
    member.put("a", "b", "c")
    member.flush()
    before = digest_of(member.machine)

    def delete_but(parts: list[slice]) -> None:
        member.do(DeleteRange(b"a", b"d"))
        events = member.batch.events
        member.database.write(Batch(entries=member.batch.entries))
        for part in parts:
            member.database.write(Batch(events=events[part]))
        member.batch.entries, member.batch.events = [], events[2:]

    delete_but([slice(1), slice(1, 2)])
    member.restart()
    assert digest_of(member.machine) == before
    member.batch = Batch()
    delete_but([slice(2)])
    member.flush()
    after = digest_of(member.machine)
    member.restart()
    assert digest_of(member.machine) == after
    changes = member.database.changes(b"a", b"d", 5, 5)
    assert [event.record.key for event in changes.events] == [b"a", b"b", b"c"]


def test_a_start_needs_little_space_to_remove_what_was_cut_off(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full disk may have been the reason."""
    monkeypatch.setattr(machine_state, "FORGOTTEN_ROWS", 100)
    member.put("a")
    member.flush()
    member.do(DeleteRange(b"a"))
    gone = [ChangeEvent(tombstone(b"%01000d" % key, 3), None) for key in range(2000)]
    member.database.write(Batch(entries=member.batch.entries, events=gone))
    member.restart()
    assert member.path.with_name(f"{member.path.name}-wal").stat().st_size < 500_000
    assert member.machine.revision == 2


@pytest.mark.covers("S2")
def test_the_revision_stays_after_all_its_rows_are_deleted(member: Member) -> None:
    """Otherwise a restart after compaction would use a revision twice, and with it a fencing token."""
    member.put("k")
    member.do(DeleteRange(b"k"), Compact(3))
    member.put("k")
    member.do(DeleteRange(b"k"))
    member.do(Compact(5))
    member.flush()
    assert member.sweep()
    member.restart()
    assert (member.machine.revision, member.machine.compact_revision) == (5, 5)


def test_met_members_and_an_expulsion_survive_a_restart(member: Member) -> None:
    member.database.remember(2, Life(disk=5, boot=1, nonce=8))
    member.database.remember(1 << 62, Life(disk=6, boot=1, nonce=9))
    member.database.remember(2, Life(disk=5, boot=2, nonce=10))
    disk = member.loaded.disk
    member.restart()
    assert member.loaded.lives == {2: Life(5, 2, 10), 1 << 62: Life(6, 1, 9)}
    assert (member.loaded.disk, member.loaded.expelled) == (disk, None)
    member.database.expel("nobody wants it")
    member.restart()
    assert member.loaded.expelled == "nobody wants it"
    member.writer_sql("UPDATE lives SET boot = 7 WHERE member_id = '2'")
    with pytest.raises(DatabaseDamaged, match="member 2 has a wrong checksum"):
        member.restart()
