"""Reject peer messages that no correct member can have sent, whatever its state.

Entries from an accepted message go into the log, and from there into every member's file. An entry that
cannot be read again would stop all members, now and at every start.

These checks do not ask whether a message is true. What members say of their own state is for Raft to judge.
"""

import dataclasses

import msgspec

from jobguard_store.addresses import parse_urls
from jobguard_store.cluster.members import about
from jobguard_store.cluster.messages import (
    CODES,
    AskReply,
    Forward,
    MemberStep,
    Reconfigure,
    Roster,
    SnapshotHello,
)
from jobguard_store.errors import StartupError
from jobguard_store.machine.commands import UnknownCommand, decode
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.messages import (
    AppendEntries,
    AppendRefusal,
    EntryId,
    EntryKind,
    PreVoteRequest,
    Snapshot,
    SnapshotOffer,
    VoteRequest,
)

# This is the largest integer that a column of SQLite holds.
NUMBER_MAX = 2**63 - 1
_NUMBERS = {
    kind: [field.name for field in dataclasses.fields(kind) if field.type in ("int", int)]
    for kind in CODES.values()
}


def flaw(message: object) -> str | None:
    """Return what is wrong with a message, or None if it is valid."""
    # In an AskReply, -1 means REFUSED, or is the remaining time of an unknown lease.
    least = -1 if isinstance(message, AskReply) else 0
    for name in _NUMBERS[type(message)]:
        if not least <= getattr(message, name) <= NUMBER_MAX:
            return f"a {name} of {getattr(message, name)}"
    match message:
        case AppendEntries():
            return _flaw_of_append(message)
        case Forward():
            return _flaw_of_forward(message)
        case AppendRefusal():
            return _flaw_of_place(message.hint)
        case PreVoteRequest() | VoteRequest():
            return _flaw_of_place(message.last)
        case SnapshotOffer():
            return _flaw_of_snapshot(message.snapshot)
        case SnapshotHello():
            return flaw(message.hello) or flaw(message.offer)
        case Roster():
            return _flaw_of_bytes(message.configuration)
        case Reconfigure() if message.step in (MemberStep.ADD, MemberStep.ADD_LEARNER, MemberStep.MOVE):
            return _flaw_of_urls(message.peer_urls)
    return None


def _flaw_of_append(append: AppendEntries) -> str | None:
    term = append.previous.term
    for index, entry in enumerate(append.entries, append.previous.index + 1):
        if entry.index != index or not term <= entry.term <= append.term:
            return f"entry {entry.index} of term {entry.term} in the place of entry {index}"
        term = entry.term
        if entry.kind is EntryKind.CONFIG and (problem := _flaw_of_bytes(entry.data)):
            return problem
    last = append.entries[-1].id if append.entries else append.previous
    return _flaw_of_place(append.previous) or _flaw_of_place(last)


def _flaw_of_forward(forward: Forward) -> str | None:
    if len(forward.sequences) != len(forward.commands):
        return f"{len(forward.sequences)} names for {len(forward.commands)} commands"
    try:
        for command in forward.commands:
            decode(command)
    except UnknownCommand as unknown:
        return f"a command that cannot be read: {unknown}"
    return None


def _flaw_of_place(place: EntryId) -> str | None:
    inside = 0 <= place.index <= NUMBER_MAX and 0 <= place.term <= NUMBER_MAX
    return None if inside else f"a place of index {place.index} and term {place.term}"


def _flaw_of_snapshot(snapshot: Snapshot) -> str | None:
    return _flaw_of_place(snapshot.last) or _flaw_of_configuration(snapshot.configuration)


def _flaw_of_bytes(data: bytes) -> str | None:
    try:
        return _flaw_of_configuration(Configuration.decode(data))
    except ValueError as error:
        return f"a configuration that cannot be read: {error}"


def _flaw_of_configuration(configuration: Configuration) -> str | None:
    if not 0 < configuration.level <= NUMBER_MAX:
        return f"a configuration of level {configuration.level}"
    ids = configuration.ids
    if list(ids) != sorted(set(ids)) or not all(0 < member_id <= NUMBER_MAX for member_id in ids):
        return f"a configuration of the members {ids}"
    if ids and not configuration.voters:
        return "a configuration without a voter"
    try:
        described = [about(member) for member in configuration.members]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return f"a member whose data cannot be read: {error}"
    return next((problem for member in described if (problem := _flaw_of_urls(member.peer_urls))), None)


def _flaw_of_urls(urls: tuple[str, ...]) -> str | None:
    try:
        whole = all(parse_urls("its peer URL", url) == (url.rstrip("/"),) for url in urls)
    except StartupError as error:
        return f"an invalid address: {error}"
    return None if whole else f"several addresses in place of one: {urls}"
