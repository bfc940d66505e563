"""A command can be applied to a copy of the state machine, which then replaces the original."""

from collections.abc import Iterator

import pytest
from hypothesis import given, settings

from jobguard_store.errors import CorruptCluster
from jobguard_store.machine import keyspace
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import (
    AlarmKind,
    Command,
    Compare,
    DeleteRange,
    ExpireLease,
    GrantLease,
    Put,
    RaiseAlarm,
    Range,
    RevokeLease,
    Txn,
)
from jobguard_store.machine.keyspace import Keyspace
from jobguard_store.machine.results import Record
from tests.store.machine.commands import TERM, histories
from tests.store.machine.digest import digest_of
from tests.store.machine.model import plain

pytestmark = pytest.mark.covers("E11")


@pytest.fixture(autouse=True, scope="module")
def short_chunks() -> Iterator[None]:
    """Treat a few keys as if they were many."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keyspace, "CHUNK_KEYS", 2)
        patch.setattr(keyspace, "CHUNK_KEYS", 2)
        yield


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(histories)
def test_a_command_has_the_same_effect_on_a_copy(history: list[Command]) -> None:
    machine, beside = Machine(), Machine()
    for command in history:
        before = digest_of(beside)
        after, applied = beside.apply_to_copy(command, TERM)
        assert digest_of(beside) == before
        expected = machine.apply(command, TERM)
        assert (applied.rows, plain(applied.result)) == (expected.rows, plain(expected.result))
        beside.replace_with(after)
        assert digest_of(beside) == digest_of(machine)
        for lease in machine.leases.ids():
            assert beside.leases.keys(lease) == sorted(machine.leases.attached(lease))


def test_a_copy_of_many_keys_is_sound_and_independent() -> None:
    keys = [b"%05d" % each for each in range(10_000)]
    first = Keyspace(Record(key, b"", 1, 1, 1, 0) for key in keys)
    copy = first.copy()
    copy._keys._check()
    copy.remove(keys[10], keys[1000])
    copy.put(Record(b"00000+", b"", 2, 2, 1, 0))
    copy._keys._check()
    assert [record.key for record in copy] == [keys[0], b"00000+", *keys[1:10], *keys[1000:]]
    first._keys._check()
    assert [record.key for record in first] == keys


def test_a_refused_command_copies_no_keys() -> None:
    machine = Machine()
    machine.apply(Put(b"k"), TERM)
    assert machine.apply_to_copy(DeleteRange(b"a", b"z"), TERM)[0].keys is not machine.keys
    machine.apply(RaiseAlarm(1, AlarmKind.CORRUPT), TERM)
    after, applied = machine.apply_to_copy(DeleteRange(b"a", b"z"), TERM)
    assert after.keys is machine.keys
    assert isinstance(applied.result, CorruptCluster)


def test_how_many_keys_a_command_may_delete() -> None:
    machine = Machine()
    machine.apply(GrantLease(7, 60), TERM)
    for key in (b"a", b"b", b"c"):
        machine.apply(Put(key, lease=7), TERM)
    one, two, read = DeleteRange(b"a"), DeleteRange(b"a", b"c"), Range(b"a", b"\0")
    commands: dict[Command, int] = {
        Put(b"x"): 0,
        DeleteRange(b"x"): 0,
        two: 2,
        read: 0,
        RevokeLease(7): 3,
        ExpireLease(7, TERM): 3,
        RevokeLease(8): 0,
        Txn((Compare(b"a", b"\0"),), (one, read), (Txn((), (two, one), ()),)): 2 + 1,
    }
    assert {command: machine.deletions_at_most(command) for command in commands} == commands
