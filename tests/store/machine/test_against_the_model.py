"""The state machine gives the same answers as a simple list of all versions."""

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from jobguard_store.machine.apply import Machine
from jobguard_store.machine.commands import Command, Origin, Put, Range, Txn, decode, encode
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
