"""Read jobguard's records from the state of the simulated store."""

from jobguard.runs.keys import Keys
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import Record

KEYS = Keys("default")


STAGING = "staging"
"""The namespace of workers that share our queues by mistake."""


def kind_of(key: bytes) -> str:
    """Return the kind of a record in any namespace, such as "done"."""
    return key.decode().split("/")[3]


def records(state: Machine, kind: str) -> list[Record]:
    """Return the records of one kind, such as "done" or "schedules"."""
    prefix = KEYS.prefix(kind)
    return list(state.keys.records_in(prefix, prefix + b"\xff"))
