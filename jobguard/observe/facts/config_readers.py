"""Read which processes follow the live configuration, and judge whether they have its values.

An operator has set `db/host` at revision 70. A reader of `db` that reports revision 70 or later has it. A
frozen reader still reports revision 61, so it has not confirmed the change.

A deletion leaves no revision behind. So a report also has the number of its values. If no value was written
after the report's revision, and the numbers are equal, then none was deleted either.

Invariant: silence is never a success. Only a reader's own report makes it count as having applied a change.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from difflib import get_close_matches
from enum import StrEnum
from itertools import groupby, islice
from typing import Self

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, int64
from jobguard.observe.facts.config import config_name, group_key
from jobguard.observe.reader import Reader, last_written, under
from jobguard.observe.wording import named
from jobguard.runs.records.config_readers import ReaderReport
from jobguard.runs.records.encoding import decode_if_readable
from jobguard.runs.transaction_parts import TOGETHER

# The status looks for typos among this many keys of each typed configuration, and names this many.
_KEYS_CHECKED = 300
_UNKNOWN_NAMED = 20


class ReaderState(StrEnum):
    """Whether a reader has the values. One that `keeps-lost-values` has some that the store has lost."""

    APPLIED = "applied"
    REJECTED = "rejected"
    NOT_CONFIRMED = "not-confirmed"
    KEEPS_LOST_VALUES = "keeps-lost-values"


class ReaderStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A process that follows the values below `prefix`. `type` is empty for `jobguard.Config`.

    `why` explains its `state`. Without callbacks, a process may still use connections that it has opened with
    older values.
    """

    id: str
    pid: int
    prefix: str
    type: str
    state: ReaderState
    why: str
    has_callbacks: bool
    reported_at: datetime


class HostReaders(msgspec.Struct, frozen=True, kw_only=True):
    """The readers on one host."""

    host: str
    readers: list[ReaderStatus]


class UnknownKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key below a typed configuration that is none of its fields. `nearest` is the most similar field."""

    key: str
    type: str
    nearest: str

    @property
    def text(self) -> str:
        hint = f" Did you mean {self.nearest}?" if self.nearest else ""
        return f"{self.key} is no field of the type {self.type}, so its readers cannot use it.{hint}"


class ConfigStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Who follows the live configuration. It `is_applied` if there is a reader, and all have its values."""

    is_applied: bool
    hosts: list[HostReaders]
    unknown_keys: list[UnknownKey] = []

    @property
    def readers(self) -> list[tuple[str, ReaderStatus]]:
        return [(host.host, reader) for host in self.hosts for reader in host.readers]

    @property
    def lacking(self) -> list[tuple[str, ReaderStatus]]:
        return [(host, reader) for host, reader in self.readers if reader.state is not ReaderState.APPLIED]


# --- facts ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StoredReport:
    """A reader's report, and its key in the store."""

    kv: KeyValue
    record: ReaderReport

    @classmethod
    def of(cls, kv: KeyValue) -> Self | None:
        """Return None if the report was withdrawn."""
        record = decode_if_readable(kv.value, ReaderReport)
        return cls(kv, record) if record else None

    @property
    def id(self) -> str:
        return self.kv.key.rpartition(b"/")[2].decode(errors="replace")


@dataclass(frozen=True, slots=True)
class StoredValues:
    """The values below one prefix at `revision`: how many there were, and when the last one was written."""

    cluster: int
    revision: int
    count: int
    written_at: int


@dataclass(frozen=True, slots=True)
class Scope:
    """The keys that a question is about. With `below`, each name also stands for the group below it."""

    names: tuple[str, ...]
    below: bool = False

    @classmethod
    def group(cls, prefix: str) -> Self:
        return cls((prefix.strip("/"),), below=True)

    def has(self, key: str) -> bool:
        return key in self.names or (self.below and any(_is_below(key, name) for name in self.names))

    def is_read_by(self, reader: ReaderReport) -> bool:
        return (self.below and self.has(reader.prefix)) or any(self._reads(reader, key) for key in self.names)

    def _reads(self, reader: ReaderReport, key: str) -> bool:
        if not _is_below(key, reader.prefix):
            return False
        name = _within(key, reader.prefix)
        return (
            reader.fields is None or name in reader.fields or (reader.forbids_other_keys and "/" not in name)
        )


def _is_below(key: str, prefix: str) -> bool:
    return not prefix or key.startswith(f"{prefix}/")


def _within(key: str, prefix: str) -> str:
    return key.removeprefix(f"{prefix}/") if prefix else key


def read_reports(reader: Reader) -> list[StoredReport]:
    return [
        report for kv in reader.read_one(reader.part("config-readers")) if (report := StoredReport.of(kv))
    ]


def read_stored(reader: Reader, prefixes: Iterable[str]) -> dict[str, StoredValues]:
    """Read the state of each prefix, without its keys and values."""
    wanted = sorted(set(prefixes))
    stored = {}
    for position in range(0, len(wanted), TOGETHER):
        part = wanted[position : position + TOGETHER]
        newest = (last_written(group_key(reader.keys, prefix), 1, keys_only=True) for prefix in part)
        answer = reader.read(*(msgspec.structs.replace(request, uncounted=False) for request in newest))
        for prefix, last, count in zip(part, answer.ranges, answer.counts, strict=True):
            written_at = int(last[0].mod_revision) if last else 0
            stored[prefix] = StoredValues(answer.cluster, answer.revision, count, written_at)
    return stored


# --- decisions ------------------------------------------------------------------------------------


def has_followed(report: StoredReport, stored: StoredValues) -> bool:
    """Whether the report is about the stored values, or later ones."""
    record = report.record
    # After a restore or a rollback, a report may name a revision of the former store.
    is_of_this_store = record.cluster == stored.cluster and record.revision <= report.kv.mod_revision
    has_same_values = record.revision >= stored.written_at and record.count == stored.count
    return is_of_this_store and (record.revision >= stored.revision or has_same_values)


def judge(report: StoredReport, stored: StoredValues, scope: Scope) -> tuple[ReaderState, str]:
    """Return a reader's state, and the reason for it."""
    if not has_followed(report, stored):
        return ReaderState.NOT_CONFIRMED, ""
    if report.record.failure:
        return ReaderState.REJECTED, report.record.failure
    if kept := [key for key in report.record.kept if scope.has(key)]:
        why = f"the store was emptied, so new processes get the defaults. Set or delete {named(kept)}"
        return ReaderState.KEEPS_LOST_VALUES, why
    return ReaderState.APPLIED, ""


def status_of(
    reports: Iterable[StoredReport], stored: Mapping[str, StoredValues], scope: Scope
) -> ConfigStatus:
    """Judge these reports, and group them by host."""

    def shown(report: StoredReport) -> ReaderStatus:
        record = report.record
        state, why = judge(report, stored[record.prefix], scope)
        return ReaderStatus(
            id=report.id,
            pid=record.pid,
            prefix=record.prefix,
            type=record.type,
            state=state,
            why=why,
            has_callbacks=record.has_callbacks,
            reported_at=record.at,
        )

    in_order = sorted(
        reports, key=lambda report: (report.record.host, report.record.pid, report.record.prefix)
    )
    hosts = [
        HostReaders(host=host, readers=list(map(shown, of_host)))
        for host, of_host in groupby(in_order, key=lambda report: report.record.host)
    ]
    states = {reader.state for host in hosts for reader in host.readers}
    return ConfigStatus(is_applied=states == {ReaderState.APPLIED}, hosts=hosts)


def _unknown_keys(keys: Iterable[str], reports: Sequence[StoredReport]) -> Iterator[UnknownKey]:
    """Yield the keys that match no field. Only the readers with the longest prefix above a key decide."""
    typed: dict[str, dict[str, set[str]]] = {report.record.prefix: {} for report in reports}
    for record in (report.record for report in reports):
        if record.fields is not None:
            typed[record.prefix].setdefault(record.type, set()).update(record.fields)
    for key in keys:
        prefix = max((prefix for prefix in typed if _is_below(key, prefix)), key=len, default=None)
        if prefix is None or not typed[prefix]:
            continue
        fields = set[str]().union(*typed[prefix].values())
        name = _within(key, prefix)
        if name not in fields:
            similar = get_close_matches(name, sorted(fields), n=1, cutoff=0.5)
            nearest = key.removesuffix(name) + similar[0] if similar else ""
            yield UnknownKey(key=key, type=" or ".join(sorted(typed[prefix])), nearest=nearest)


# --- what commands, pages and the REST API show ---------------------------------------------------


def config_status(client: Client, prefix: str = "", *, stale: bool = False) -> ConfigStatus:
    """Return the readers of the key `prefix` and of all keys below it, and whether they have its values."""
    reader = Reader(client, stale)
    scope = Scope.group(prefix)
    reports = read_reports(reader)
    concerned = [report for report in reports if scope.is_read_by(report.record)]
    status = status_of(concerned, read_stored(reader, (report.record.prefix for report in concerned)), scope)
    unknown = _unknown_keys(_keys_of_types(reader, reports, scope), reports)
    return msgspec.structs.replace(status, unknown_keys=list(islice(unknown, _UNKNOWN_NAMED)))


def _keys_of_types(reader: Reader, reports: Sequence[StoredReport], scope: Scope) -> list[str]:
    """Return the keys of the scope that lie below a typed configuration."""
    (asked,) = scope.names
    typed = {report.record.prefix for report in reports if report.record.fields is not None}
    related = [prefix for prefix in typed if scope.has(prefix) or _is_below(asked, prefix)]
    ranges = (
        under(group_key(reader.keys, prefix), keys_only=True, limit=int64(_KEYS_CHECKED), uncounted=True)
        for prefix in related
    )
    names = {config_name(reader.keys, kv) for kvs in reader.read_each(ranges) for kv in kvs}
    return sorted(filter(scope.has, names))


def unknown_key(client: Client, key: str) -> UnknownKey | None:
    """Say whether `key` looks like a typo to the typed configurations that running programs follow."""
    return next(_unknown_keys([key], read_reports(Reader(client))), None)
