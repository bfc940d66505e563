"""Wait until all readers of the live configuration have a change, and dismiss those that never will.

A wait reads the readers' reports, and then watches them. A process that ends, and an operator who dismisses
one, first overwrite its report with `WITHDRAWN`. A report that goes without that has expired.

A new reader reports only after a second. So a wait first outlasts those that began before it.

Invariant: a wait stops counting a reader only if its report is withdrawn, and not if that report expires.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress

from jobguard.client import Client
from jobguard.errors import Compacted, JobguardError, Unavailable
from jobguard.etcd.txn import compare_mod, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.live_config.storage import config_key
from jobguard.observe.facts.config_readers import (
    ConfigStatus,
    Scope,
    ScopeKeys,
    StoredReport,
    StoredValues,
    has_followed,
    read_keys,
    read_reports,
    read_stored,
    status_of,
)
from jobguard.observe.ids import NotFound
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.operate.audited import Actor, commit
from jobguard.runs.records.config_readers import FIRST_REPORT_S, WITHDRAWN, ReaderReport
from jobguard.runs.transaction_parts import TOGETHER
from jobguard.watch import PulsedWatch

SHORTEST_WAIT_S = FIRST_REPORT_S + 1.0
"""By this time, a reader that was new when the wait began has written its first report."""
_RETRY_S = 0.2
_HAS_REPORTED = "nothing was dismissed, because the reader has reported again meanwhile"


class NotApplied(JobguardError):
    """The wait has ended before all readers had the values."""


class Superseded(JobguardError):
    """A value or a report has changed since the operator saw or wrote it."""


class _KnownReaders:
    """The readers that one wait has seen, judged by the values that were stored when it began."""

    def __init__(self, reader: Reader, scope: Scope) -> None:
        self._reader = reader
        self._scope = scope
        self._reports: dict[bytes, StoredReport] = {}
        self._revisions: dict[bytes, int] = {}
        self._withdrawn: set[bytes] = set()
        self._stored: dict[str, StoredValues] = {}
        self._keys: ScopeKeys | None = None

    def read_all(self) -> int:
        """Read all reports. Returns the store's revision."""
        answer = self._reader.read_parts("config-readers")
        for kv in answer.ranges[0]:
            self.note_write(kv)
        return answer.revision

    def note_write(self, kv: KeyValue) -> None:
        if kv.value == WITHDRAWN:
            self._withdrawn.add(kv.key)
        # The watch may lag behind `read_all`.
        if kv.mod_revision <= self._revisions.get(kv.key, 0):
            return
        self._revisions[kv.key] = kv.mod_revision
        report = StoredReport.of(kv)
        if report and self._scope.is_read_by(report.record):
            self._reports[kv.key] = report
        elif kv.value == WITHDRAWN:
            self._reports.pop(kv.key, None)

    def note_deletion(self, key: bytes) -> None:
        # An ending process may have written one more report after its withdrawal.
        if key in self._withdrawn:
            self._reports.pop(key, None)

    def status(self) -> ConfigStatus:
        prefixes = {report.record.prefix for report in self._reports.values()}
        self._stored |= read_stored(self._reader, prefixes - self._stored.keys())
        self._keys = self._keys or read_keys(self._reader, self._scope)
        return status_of(self._reports.values(), self._stored, self._scope, self._keys)


def is_enough(status: ConfigStatus, min_hosts: int) -> bool:
    return status.is_applied and len(status.hosts) >= min_hosts


def await_readers(client: Client, scope: Scope, *, timeout_s: float, min_hosts: int = 1) -> ConfigStatus:
    """Return the status once it `is_enough`, or else after `timeout_s`. It takes `SHORTEST_WAIT_S`."""
    earliest = time.monotonic() + SHORTEST_WAIT_S
    deadline = max(time.monotonic() + timeout_s, earliest)
    known = _KnownReaders(Reader(client), scope)
    while True:
        try:
            # After a compaction, begin again with the readers that are known.
            with suppress(Compacted):
                return _follow(client, known, earliest, deadline, min_hosts)
        except Unavailable:
            if time.monotonic() >= deadline:
                raise
            time.sleep(_RETRY_S)


def _follow(
    client: Client, known: _KnownReaders, earliest: float, deadline: float, min_hosts: int
) -> ConfigStatus:
    reports = Reader(client).keys.prefix("config-readers")
    with PulsedWatch(client, reports, start_revision=known.read_all() + 1) as watch:
        while True:
            now = time.monotonic()
            is_early = now < earliest
            left_s = (earliest if is_early else deadline) - now
            if (is_enough(known.status(), min_hosts) and not is_early) or left_s <= 0:
                # The watch may not have told of a new reader yet, or may be cut off.
                known.read_all()
                status = known.status()
                if is_enough(status, min_hosts) or left_s <= 0:
                    return status
            batch = watch.poll(left_s)
            while batch is not None:
                for event in batch.events:
                    assert event.kv is not None
                    if event.type == "DELETE":
                        known.note_deletion(event.kv.key)
                    else:
                        known.note_write(event.kv)
                batch = watch.poll(0) if time.monotonic() < deadline else None


def await_change(
    client: Client, written: Mapping[str, str], *, timeout_s: float, min_hosts: int = 1
) -> ConfigStatus:
    """Wait for the readers of the keys just `written`, whose stored texts are empty if they were deleted.

    Raises Superseded if one has changed since, because the readers may have confirmed the other value.
    """
    reader = Reader(client)
    keys = [config_key(reader.keys, name) for name in written]
    before = list(reader.read_each(keys))
    status = await_readers(client, Scope(tuple(written)), timeout_s=timeout_s, min_hosts=min_hosts)
    for (name, text), first, last in zip(written.items(), before, reader.read_each(keys), strict=True):
        if first != last or (last[0].value.decode(errors="replace") if last else "") != text:
            raise Superseded(f"{name} was changed again while this command waited for its readers")
    return status


def dismiss_host(client: Client, host: str, pid: int | None = None, *, actor: Actor) -> list[ReaderReport]:
    """Take the readers of a host, or of one of its processes, off the list. Raises NotFound.

    A reader that is still running lists itself again.
    """
    reports = read_reports(Reader(client))
    meant = [report for report in reports if report.record.host == host and pid in (None, report.record.pid)]
    if not meant:
        raise NotFound(f"no reader on {host}{'' if pid is None else f' with the pid {pid}'} is known")
    if not (dismissed := _dismiss(client, meant, actor)):
        raise Superseded(_HAS_REPORTED)
    return dismissed


def dismiss_reader(client: Client, id: str, *, actor: Actor, revision: int | None = None) -> ReaderReport:
    """Take one reader off the list. Raises NotFound, or Superseded if its report is not at `revision`."""
    report = next((report for report in read_reports(Reader(client)) if report.id == id), None)
    if report is None:
        raise NotFound("this reader is not listed")
    if revision not in (None, report.kv.mod_revision) or not _withdraw(client, [report], actor):
        raise Superseded(_HAS_REPORTED)
    return report.record


def dismiss_silent(client: Client, *, actor: Actor) -> list[ReaderReport]:
    """Take all readers off the list that have not confirmed the current values."""
    reader = Reader(client)
    reports = read_reports(reader)
    stored = read_stored(reader, (report.record.prefix for report in reports))
    silent = [report for report in reports if not has_followed(report, stored[report.record.prefix])]
    return _dismiss(client, silent, actor)


def _dismiss(client: Client, reports: list[StoredReport], actor: Actor) -> list[ReaderReport]:
    """Withdraw the reports that have not changed since they were read, and return them."""
    if not reports or (len(reports) <= TOGETHER and _withdraw(client, reports, actor)):
        return [report.record for report in reports]
    if len(reports) == 1:
        return []
    half = len(reports) // 2
    return _dismiss(client, reports[:half], actor) + _dismiss(client, reports[half:], actor)


def _withdraw(client: Client, reports: list[StoredReport], actor: Actor) -> bool:
    audit = actor.audit("dismiss", f"readers {processes(report.record for report in reports)}")
    unchanged = [compare_mod(report.kv.key, report.kv.mod_revision) for report in reports]
    writes = [put_op(report.kv.key, WITHDRAWN, report.kv.lease) for report in reports]
    return commit(client, audit, unchanged, writes)


def processes(reports: Iterable[ReaderReport]) -> str:
    return named({f"{report.host} pid {report.pid}" for report in reports})
