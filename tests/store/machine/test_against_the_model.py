"""The state machine gives the same answers as a simple list of all versions."""

from collections.abc import Callable
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from jobguard_store.machine import keyspace
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import (
    Command,
    Compact,
    DeleteRange,
    Origin,
    Put,
    Range,
    SortOrder,
    SortTarget,
    Txn,
    decode,
    encode,
)
from jobguard_store.machine.txn import writes
from tests.store.machine.commands import TERM, commands, histories, ranges, txns
from tests.store.machine.digest import digest_of
from tests.store.machine.model import Model, plain

pytestmark = pytest.mark.slow


@settings(max_examples=400, deadline=None)
@given(histories)
def test_answers_and_events_equal_the_models(history: list[Command]) -> None:
    machine, model = Machine(), Model()
    for command in history:
        before = model.revision
        applied = machine.apply(command, TERM)
        assert plain(applied.result) == plain(model.apply(command, TERM))
        assert (applied.revision, machine.compact_revision) == (model.revision, model.compact_revision)
        assert list(applied.events) == model.events(before + 1, model.revision)
        for lease in model.leases:
            assert machine.leases.keys(lease) == model.lease_keys(lease)
    assert list(machine.keys) == list(model.state().values())
    assert {lease: machine.leases.ttl(lease) for lease in machine.leases.ids()} == model.leases


@settings(max_examples=200, deadline=None)
@example(
    [Txn(success=(Put(b"a", b"1"), Put(b"a", b"2")))], [Range(key=b"a", range_end=b"b", min_mod_revision=2)]
)
@given(histories, st.lists(ranges, min_size=5, max_size=10))
def test_ranges_of_the_newest_state_equal_the_models(history: list[Command], asked: list[Range]) -> None:
    machine, model = Machine(), Model()
    for command in history:
        machine.apply(command, TERM)
        model.apply(command, TERM)
    for ask in asked:
        newest = msgspec.structs.replace(ask, revision=0)
        assert plain(machine.range(newest)) == plain(model.range(newest, model.revision))


@settings(max_examples=100, deadline=None)
@given(histories, ranges, txns)
def test_a_read_gives_the_same_answer_with_and_without_the_log(
    history: list[Command], ask: Range, txn: Txn
) -> None:
    machine = Machine()
    for command in history:
        machine.apply(command, TERM)
    state = digest_of(machine)
    if not machine.compact_revision <= ask.revision <= machine.revision:
        ask = Range(ask.key, ask.range_end)
    assert plain(machine.range(ask)) == plain(machine.apply(ask, TERM).result)
    if not writes(txn):
        logged = machine.apply(txn, TERM).result
        if not isinstance(logged, Exception):
            assert plain(machine.read_txn(txn)) == plain(logged)
    assert digest_of(machine) == state


@settings(max_examples=50, deadline=None)
@given(histories)
def test_two_nodes_end_in_the_same_state(history: list[Command]) -> None:
    """The second node reads the commands from the bytes of the log, refused ones included."""
    one, other = Machine(), Machine()
    for command in history:
        one.apply(command, TERM)
        other.apply(decode(encode(Origin(1, 1, 1), command))[1], TERM)
    assert digest_of(one) == digest_of(other)


@settings(max_examples=300, deadline=None)
@given(commands)
def test_a_command_survives_the_log(command: Command) -> None:
    origin = Origin(member=2**64 - 1, boot=7, sequence=2**40)
    assert decode(encode(origin, command)) == (origin, command)


def restarted(machine: Machine) -> Machine:
    """Load the records in key order, as a node does from its data file or from a snapshot."""
    return Machine.restore(
        revision=machine.revision,
        compact_revision=machine.compact_revision,
        records=iter(machine.keys),
        leases={lease: machine.leases.ttl(lease) or 0 for lease in machine.leases.ids()},
        alarms=machine.alarms,
        auth=machine.auth,
    )


many_keys = st.integers(0, 40).map(lambda number: b"%02d" % number)
many_puts = st.builds(Put, key=many_keys)
revisions = st.just(0) | st.integers(1, 60)
steps = st.one_of(
    many_puts,
    st.builds(Txn, success=st.lists(many_puts, max_size=6, unique_by=lambda put: put.key).map(tuple)),
    st.builds(DeleteRange, key=many_keys, range_end=st.just(b"")),
    st.builds(Compact, revision=revisions),
    st.sampled_from([restarted, Machine.copy]),
)
latest_first = st.builds(
    Range,
    key=st.sampled_from([b"\0", b"05", b"2"]),
    range_end=st.sampled_from([b"\0", b"35"]),
    limit=st.integers(0, 5),
    sort_order=st.just(SortOrder.DESCEND),
    sort_target=st.just(SortTarget.MOD),
    min_mod_revision=revisions,
    max_mod_revision=revisions,
    min_create_revision=st.sampled_from([0, 0, 10]),
)


@settings(max_examples=200, deadline=None)
@given(st.lists(steps, min_size=20, max_size=60), st.lists(latest_first, min_size=5, max_size=10))
def test_the_latest_records_equal_the_models_across_restarts_snapshots_and_compactions(
    history: list[Command | Callable[[Machine], Machine]], asked: list[Range]
) -> None:
    machine, model = Machine(), Model()
    with patch.object(keyspace, "CHUNK_KEYS", 7):
        for step in history:
            if callable(step):
                machine = step(machine)
            else:
                machine.apply(step, TERM)
                model.apply(step, TERM)
    for ask in asked:
        assert plain(machine.range(ask)) == plain(model.range(ask, model.revision))
