"""Read what is missing to tell the phase of each open run, for the lists of runs and of locks."""

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from jobguard.etcd.wire import KeyValue
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Occurrence
from jobguard.runs.state import RunState, states_of


def run_states(
    reader: Reader, opened: Iterable[KeyValue], running: Iterable[KeyValue], active: Iterable[KeyValue] = ()
) -> dict[Occurrence, RunState]:
    """Return the states of the runs with these keys. If a record is unreadable, its state has no `open`."""
    states = states_of(reader.keys, opened, running, active, unreadable=lambda *_: None)
    # If a run has no claim now, only its attempt says whether it waits or has lapsed.
    unclear = {run: key for run, state in states.items() if (key := state.missing_attempt(reader.keys))}
    for run, attempt in zip(unclear, reader.read_each(unclear.values()), strict=True):
        with suppress(msgspec.DecodeError):
            states[run] = states[run].with_attempt(next(iter(attempt), None))
    return states
