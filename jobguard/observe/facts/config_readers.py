"""Read which processes follow the live configuration, and judge whether they have its values.

An operator has set `db/host` at revision 70. A reader of `db` that reports revision 70 or later has it. A
frozen reader still reports revision 61, so it has not confirmed the change.

A deletion leaves no revision behind. So a report also has the number of its values. If no value was written
after the report's revision, and the numbers are equal, then none was deleted either.

Invariant: silence is never a success. Only a reader's own report makes it count as having applied a change.
Invariant: a key that no known reader reads is never called applied.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from difflib import get_close_matches
from enum import StrEnum
from itertools import batched, groupby, islice
from typing import Self

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest, int64
from jobguard.live_config.storage import config_key, config_name, group_key
from jobguard.observe.reader import Reader, last_written, under
from jobguard.observe.wording import named
from jobguard.runs.records.config_readers import ReaderReport
from jobguard.runs.records.encoding import decode_if_readable
from jobguard.runs.transaction_parts import TOGETHER

# The status looks for unread keys among this many keys of each group, and names this many.
_KEYS_CHECKED = 300
_UNKNOWN_NAMED = 20


class ReaderState(StrEnum):
    """Whether a reader has the values.

    One that `keeps-lost-values` has some that the store has lost. One `uses-defaults` if the group has
    values, but no reader reads any of them.
    """

    APPLIED = "applied"
    REJECTED = "rejected"
    NOT_CONFIRMED = "not-confirmed"
    KEEPS_LOST_VALUES = "keeps-lost-values"
    USES_DEFAULTS = "uses-defaults"


class ReaderStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A process that follows the values below `prefix`. `type` is empty for `jobguard.Config`.

    `why` explains its `state`. Without callbacks, a process may still use connections that it has opened with
    older values. `revision` is that of its report.
    """

    id: str
    pid: int
    prefix: str
    type: str
    state: ReaderState
    why: str
    has_callbacks: bool
    reported_at: datetime
    revision: int


class HostReaders(msgspec.Struct, frozen=True, kw_only=True):
    """The readers on one host."""

    host: str
    readers: list[ReaderStatus]


class KeyMistake(StrEnum):
    """A key is no `field` of a type, names a type's whole `group`, or has a leading `slash`."""

    FIELD = "field"
    GROUP = "group"
    SLASH = "slash"


class UnknownKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key that was probably meant for a reader which does not read it. `nearest` is a key that it reads."""

    key: str
    type: str
    nearest: str
    mistake: KeyMistake = KeyMistake.FIELD

    @property
    def reason(self) -> str:
        match self.mistake:
            case KeyMistake.FIELD:
                return f"{self.key} is no field of the type {self.type}, so its readers cannot use it"
            case KeyMistake.GROUP:
                return f"no program reads {self.key} itself, because each field of {self.type} has a key"
            case KeyMistake.SLASH:
                return f"no program reads {self.key}, because it begins with a slash"

    @property
    def text(self) -> str:
        return f"{self.reason}. Did you mean {self.nearest}?" if self.nearest else f"{self.reason}."


class ConfigStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Who follows the live configuration. It `is_applied` if there is a reader, and all have its values.

    That says nothing about the `unread_keys`, which no known reader reads.
    """

    is_applied: bool
    hosts: list[HostReaders]
    unknown_keys: list[UnknownKey] = []
    unread_keys: list[str] = []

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
        return cls((prefix.rstrip("/"),), below=True)

    def has(self, key: str) -> bool:
        return key in self.names or (self.below and any(_is_below(key, name) for name in self.names))

    def is_read_by(self, reader: ReaderReport) -> bool:
        return (self.below and self.has(reader.prefix)) or any(_reads(reader, key) for key in self.names)


@dataclass(frozen=True, slots=True)
class ScopeKeys:
    """The keys of a scope. Of a large group, these are only the first."""

    names: Sequence[str]
    is_whole: bool = True


def _reads(reader: ReaderReport, key: str) -> bool:
    if not _is_below(key, reader.prefix):
        return False
    name = _within(key, reader.prefix)
    return reader.fields is None or name in reader.fields or (reader.forbids_other_keys and "/" not in name)


def _is_below(key: str, prefix: str) -> bool:
    return not prefix or key.startswith(f"{prefix}/")


def _within(key: str, prefix: str) -> str:
    return key.removeprefix(f"{prefix}/") if prefix else key


def reports_in(kvs: Iterable[KeyValue]) -> list[StoredReport]:
    return [report for kv in kvs if (report := StoredReport.of(kv))]


def read_reports(reader: Reader) -> list[StoredReport]:
    return reports_in(reader.read_one(reader.part("config-readers")))


def read_keys(reader: Reader, scope: Scope) -> ScopeKeys:
    """Read the stored keys of a group, also those that a leading slash keeps out of it."""
    if not scope.below:
        return ScopeKeys(scope.names)
    groups = {spelling for name in scope.names for spelling in (name, name and f"/{name}")}
    own = [RangeRequest(key=config_key(reader.keys, name), keys_only=True) for name in groups if name]
    ranges = reader.read(*own, *(_first_keys(reader, name) for name in groups)).ranges
    names = sorted(config_name(reader.keys, kv) for kvs in ranges for kv in kvs)
    return ScopeKeys(names, is_whole=all(len(kvs) < _KEYS_CHECKED for kvs in ranges))


def _first_keys(reader: Reader, prefix: str) -> RangeRequest:
    return under(group_key(reader.keys, prefix), keys_only=True, limit=int64(_KEYS_CHECKED), uncounted=True)


def read_stored(reader: Reader, prefixes: Iterable[str]) -> dict[str, StoredValues]:
    """Read the state of each prefix, without its keys and values."""
    wanted = sorted(set(prefixes))
    stored = {}
    for part in batched(wanted, TOGETHER, strict=False):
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
    if failure := _failure_in(scope, report.record):
        return ReaderState.REJECTED, failure
    if kept := [key for key in report.record.kept if scope.has(key)]:
        why = f"the store was emptied, so new processes get the defaults. Set or delete {named(kept)}"
        return ReaderState.KEEPS_LOST_VALUES, why
    return ReaderState.APPLIED, ""


def _failure_in(scope: Scope, record: ReaderReport) -> str:
    if not record.failed_keys:
        return record.failure
    return next((failure for key, failure in record.failed_keys.items() if scope.has(key)), "")


def status_of(
    reports: Collection[StoredReport], stored: Mapping[str, StoredValues], scope: Scope, keys: ScopeKeys
) -> ConfigStatus:
    """Judge the reports of the scope's readers, and group them by host."""
    kinds = _kinds_of(reports)
    unread = [key for key in keys.names if not any(_reads(record, key) for record in kinds)]
    none_is_read = keys.is_whole and 0 < len(unread) == len(keys.names)

    def shown(report: StoredReport) -> ReaderStatus:
        record = report.record
        state, why = judge(report, stored[record.prefix], scope)
        if state is ReaderState.APPLIED and none_is_read:
            state = ReaderState.USES_DEFAULTS
            why = f"it does not read {named(unread)}"
        return ReaderStatus(
            id=report.id,
            pid=record.pid,
            prefix=record.prefix,
            type=record.type,
            state=state,
            why=why,
            has_callbacks=record.has_callbacks,
            reported_at=record.at,
            revision=int(report.kv.mod_revision),
        )

    in_order = sorted(
        reports, key=lambda report: (report.record.host, report.record.pid, report.record.prefix)
    )
    hosts = [
        HostReaders(host=host, readers=list(map(shown, of_host)))
        for host, of_host in groupby(in_order, key=lambda report: report.record.host)
    ]
    states = {reader.state for host in hosts for reader in host.readers}
    return ConfigStatus(
        is_applied=states == {ReaderState.APPLIED}, hosts=hosts, unread_keys=unread[:_KEYS_CHECKED]
    )


def _kinds_of(reports: Iterable[StoredReport]) -> list[ReaderReport]:
    """Return one report of each kind of reader, because a site's processes all read the same keys."""
    records = (report.record for report in reports)
    by_kind = {
        (record.prefix, record.type, record.fields, record.forbids_other_keys): record for record in records
    }
    return list(by_kind.values())


def unknown_keys(keys: Iterable[str], reports: Iterable[StoredReport]) -> Iterator[UnknownKey]:
    """Yield the keys that look like mistakes to the readers that are known."""
    kinds = _kinds_of(reports)
    for key in keys:
        if unknown := _misplaced(key, kinds) or _misspelt(key, kinds):
            yield unknown


def _misplaced(key: str, readers: list[ReaderReport]) -> UnknownKey | None:
    if any(_reads(reader, key) for reader in readers):
        return None
    bare = key.lstrip("/")
    for reader in readers:
        if _reads(reader, bare):
            return UnknownKey(key=key, type=reader.type, nearest=bare, mistake=KeyMistake.SLASH)
    for reader in readers:
        if reader.fields and reader.prefix and reader.prefix == bare.rstrip("/"):
            nearest = f"{reader.prefix}/{reader.fields[0]}"
            return UnknownKey(key=key, type=reader.type, nearest=nearest, mistake=KeyMistake.GROUP)
    return None


def _misspelt(key: str, readers: list[ReaderReport]) -> UnknownKey | None:
    """Only the readers with the longest prefix above a key decide."""
    prefix = max((reader.prefix for reader in readers if _is_below(key, reader.prefix)), key=len, default="")
    typed = [reader for reader in readers if reader.prefix == prefix and reader.fields is not None]
    fields = {field for reader in typed for field in reader.fields or ()}
    name = _within(key, prefix)
    if not typed or name in fields:
        return None
    similar = get_close_matches(name, sorted(fields), n=1, cutoff=0.5)
    nearest = key.removesuffix(name) + similar[0] if similar else ""
    return UnknownKey(key=key, type=" or ".join(sorted({reader.type for reader in typed})), nearest=nearest)


# --- what commands, pages and the REST API show ---------------------------------------------------


def config_status(client: Client, prefix: str = "", *, stale: bool = False) -> ConfigStatus:
    """Return the readers of the key `prefix` and of all keys below it, and whether they have its values."""
    return _status(Reader(client, stale), Scope.group(prefix))


def keys_status(client: Client, *keys: str, stale: bool = False) -> ConfigStatus:
    """Return the readers of exactly these keys, and whether they have their values."""
    return _status(Reader(client, stale), Scope(keys))


def _status(reader: Reader, scope: Scope) -> ConfigStatus:
    reports = read_reports(reader)
    concerned = [report for report in reports if scope.is_read_by(report.record)]
    stored = read_stored(reader, (report.record.prefix for report in concerned))
    keys = read_keys(reader, scope)
    checked = keys.names if keys.is_whole else sorted({*keys.names, *_keys_of_types(reader, reports, scope)})
    unknown = list(islice(unknown_keys(checked, reports), _UNKNOWN_NAMED))
    return msgspec.structs.replace(status_of(concerned, stored, scope, keys), unknown_keys=unknown)


def _keys_of_types(reader: Reader, reports: Sequence[StoredReport], scope: Scope) -> list[str]:
    """Return the keys of the scope's typed configurations, which may lie beyond a large group's first."""
    typed = {report.record.prefix for report in reports if report.record.fields is not None}
    ranges = (_first_keys(reader, prefix) for prefix in typed if scope.has(prefix))
    return [config_name(reader.keys, kv) for kvs in reader.read_each(ranges) for kv in kvs]


def troubled_reports(reader: Reader, kvs: Iterable[KeyValue]) -> list[ReaderReport]:
    """Return the reports about the current values that have a failure or lost values."""
    troubled = [report for report in reports_in(kvs) if report.record.failure or report.record.kept]
    stored = read_stored(reader, (report.record.prefix for report in troubled))
    return [report.record for report in troubled if has_followed(report, stored[report.record.prefix])]
