"""Keep one reader's report in the store, from a thread of its own, so that the program never waits for it.

The first report waits a second, unless it has a failure, so a brief reader writes nothing. After that, a
report is written only when it changes. Its lease lasts a day, so a frozen process stays listed. A process
that stops following, or ends in an orderly way, withdraws its report. One that dies of a signal cannot, so
the other readers of its host do that for it, whenever they have reported.

An operator may dismiss a reader that is still running. So a reader watches its report, and writes it again.

Invariant: no report is written after its withdrawal. A report needs its lease, which the withdrawal revokes.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from jobguard.errors import JobguardError, LeaseNotFound, NotPermitted, ServerError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import put_op
from jobguard.postgres.config_readers import as_reader
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import FIRST_REPORT_S, READER_TTL_S, WITHDRAWN, ReaderReport
from jobguard.runs.records.encoding import encode
from jobguard.system.clock import boottime
from jobguard.system.forks import PerProcess, this_process
from jobguard.system.neighbours import has_ended, pid_space
from jobguard.system.process_end import call_before_end
from jobguard.system.threads import has_green_sockets, write_log
from jobguard.watch import PulsedWatch, Watch

log = logging.getLogger("jobguard.config")

RENEW_S = READER_TTL_S / 4
BETWEEN_REPORTS_S = 0.2
"""A burst of changes gets one report in this time."""
WITHDRAW_S = 1.0
"""How long an ending process waits for each answer of the store."""
_LOOK_S = 2.0
"""How often the thread takes what its watch has received."""
_RETRY_MIN_S = 0.5
_RETRY_MAX_S = 30.0
_PERMISSION_DENIED = 7
_UNKNOWN_PID_SPACE = "unknown"

_active: PerProcess[set[Reporter]] = PerProcess(set)
# For each store and namespace, this has the revision at which the process last looked for dead readers.
_swept: PerProcess[dict[tuple[tuple[str, ...], str], int]] = PerProcess(dict)


class Reporter:
    """Writes what `describe` returns. Its thread calls `prepare` before each write.

    `since` is the time from which the process counts as following.
    """

    def __init__(
        self, describe: Callable[[], ReaderReport], prepare: Callable[[EtcdClient], None], since: float
    ) -> None:
        self._describe = describe
        self._prepare = prepare
        self._due_at = since + FIRST_REPORT_S
        self._pid = this_process()
        self._pid_space = pid_space()
        self._client: EtcdClient | None = None
        self._is_followed: Callable[[], bool] = lambda: True
        self._thread: threading.Thread | None = None
        self._news = threading.Event()
        self._has_ended = False
        self._is_outdated = False
        # The other attributes are set only by the thread.
        self._is_granting = False
        self._was_listed = False
        self._lease = 0
        self._renew_at = 0.0
        self._written: ReaderReport | None = None
        self._written_at = 0
        self._watch: Watch | None = None

    def start(self, client: EtcdClient, is_followed: Callable[[], bool]) -> None:
        if self._client is None and not self._has_ended:
            self._client = client
            self._is_followed = is_followed
            _active.get().add(self)
            call_before_end(_withdraw_active)
            thread = threading.Thread(target=self._run, args=(client,), name="jobguard-reader", daemon=True)
            thread.start()
            self._thread = thread

    def notify(self) -> None:
        """Have the report written if it has changed."""
        self._news.set()

    def doubt(self) -> None:
        """Have the next report written even if it is the same, because the store may have lost it."""
        self._is_outdated = True

    def close(self) -> None:
        """Withdraw the report, and end the thread."""
        close_together([self])

    def _withdraw(self) -> bool:
        """Delete the report. Returns False if the store did not answer. A signal handler may call this."""
        if self._is_granting and (thread := self._thread):
            # The thread revokes the lease that it is waiting for.
            thread.join(WITHDRAW_S)
            if thread.is_alive():
                return False
        try:
            if self._client is not None and (lease := self._lease):
                with as_reader(in_background=False), _in_this_thread(self._client) as client:
                    _delete(client, self._key(client, lease), lease)
        except JobguardError as error:
            write_log(log.info, "this process stays listed as a reader of the configuration: %s", error)
            return False
        return True

    def _key(self, client: EtcdClient, lease: int) -> bytes:
        return Keys(client.namespace).config_reader(self._pid_space or _UNKNOWN_PID_SPACE, self._pid, lease)

    # --- in the thread ---

    @property
    def _is_wanted(self) -> bool:
        # Under gevent, the parent's thread is a greenlet, which survives a fork.
        return not self._has_ended and self._pid == this_process() and self._is_followed()

    def _run(self, shared: EtcdClient) -> None:
        self._await_first_report()
        with as_reader(in_background=True), _in_this_thread(shared) as client:
            try:
                self._keep_reporting(client)
            finally:
                self._end_watch()

    def _await_first_report(self) -> None:
        while (left_s := self._due_at - time.monotonic()) > 0:
            self._news.clear()
            if not self._is_wanted or self._describe().failure:
                return
            self._news.wait(left_s)

    def _keep_reporting(self, client: EtcdClient) -> None:
        retry_s = _RETRY_MIN_S
        while self._is_wanted:
            self._news.clear()
            try:
                self._report(client)
                self._await_news()
                retry_s = _RETRY_MIN_S
            except JobguardError as error:
                # A listed reader never gives up, because it would vanish with whatever it lacks.
                if _is_denied(error) and not self._was_listed:
                    log.info("this process is not listed as a reader of the configuration: %s", error)
                    _withdraw_together([self])
                    return
                log.debug("the report of a configuration's reader is postponed: %s", error)
                self._written = None
                self._end_watch()
                self._pause(retry_s)
                retry_s = min(2 * retry_s, _RETRY_MAX_S)

    def _await_news(self) -> None:
        """Wait until the report has changed, has been removed, or needs a renewal."""
        while self._is_wanted and not self._pause(_LOOK_S) and boottime() < self._renew_at:
            if self._was_removed():
                self._written = None
                return

    def _pause(self, longest_s: float) -> bool:
        """Wait for news, but for `BETWEEN_REPORTS_S` at least. Returns whether there is any."""
        earliest = time.monotonic() + BETWEEN_REPORTS_S
        has_news = self._is_wanted and self._news.wait(longest_s)
        while has_news and (left_s := earliest - time.monotonic()) > 0:
            self._news.clear()
            if not self._is_wanted:
                break
            self._news.wait(left_s)
        return has_news

    def _was_removed(self) -> bool:
        """Whether another process has changed the report since this one wrote it."""
        while self._is_wanted and self._watch and (batch := self._watch.poll(0)):
            if batch.revision > self._written_at:
                return True
        return False

    def _end_watch(self) -> None:
        if self._watch:
            self._watch.close()
            self._watch = None

    def _report(self, client: EtcdClient) -> None:
        if self._is_outdated:
            self._is_outdated = False
            self._written = None
        if self._lease and boottime() >= self._renew_at:
            if not client.keepalive(self._lease):
                self._lease = 0
            self._renew_at = boottime() + RENEW_S
        if self._lease and self._describe() == self._written:
            return
        self._prepare(client)
        try:
            self._write(client)
        except LeaseNotFound:
            # The lease has expired, or belongs to a former store.
            self._lease = 0
            self._write(client)
        if self._pid_space and self._written and self._is_wanted:
            _withdraw_dead(client, self._pid_space, self._written.revision)

    def _write(self, client: EtcdClient) -> None:
        if not self._lease:
            self._end_watch()
            self._grant(client)
        if (lease := self._lease) and self._is_wanted:
            report = self._describe()
            stored = encode(replace(report, at=datetime.now(UTC)))
            key = self._key(client, lease)
            self._written_at = client.put(key, stored, lease).revision
            self._written = report
            self._was_listed = True
            if self._watch is None:
                self._watch = PulsedWatch(client, key, prefix=False, start_revision=self._written_at + 1)

    def _grant(self, client: EtcdClient) -> None:
        # A withdrawal sets its flag and then reads this one, so one of the two threads sees the other.
        self._is_granting = True
        try:
            if self._is_wanted:
                self._lease = lease = client.grant(READER_TTL_S).id
                self._renew_at = boottime() + RENEW_S
                if not self._is_wanted and self._pid == this_process():
                    client.revoke(lease)
                    self._lease = 0
        finally:
            self._is_granting = False


def _is_denied(error: JobguardError) -> bool:
    """Whether the user may not write. Unlike a wrong password, that does not pass."""
    return isinstance(error, ServerError) and error.code == _PERMISSION_DENIED


def _withdraw_dead(client: EtcdClient, space: str, revision: int) -> None:
    """Withdraw the reports of this host's processes that have ended. One reader of a process does it."""
    swept = _swept.get()
    if swept.get((client.urls, client.namespace)) == revision:
        return
    swept[client.urls, client.namespace] = revision
    keys = Keys(client.namespace)
    for report in client.prefix(keys.prefix("config-readers", space), keys_only=True).kvs:
        if has_ended(keys.pid_of_config_reader(report.key)):
            _delete(client, report.key, report.lease)


def _delete(client: EtcdClient, key: bytes, lease: int) -> None:
    # Without its lease or the permission, the process has no report.
    with suppress(LeaseNotFound, NotPermitted):
        client.txn((), [put_op(key, WITHDRAWN, lease)], timeout=WITHDRAW_S)
    client.revoke(lease, timeout=WITHDRAW_S)


@contextmanager
def _in_this_thread(client: EtcdClient) -> Iterator[EtcdClient]:
    """Under gevent, a socket works only in the real thread that has opened it."""
    if has_green_sockets():
        with client.at(client.urls) as own:
            yield own
    else:
        yield client


def close_together(reporters: Sequence[Reporter]) -> None:
    """Withdraw these reports, and end their threads. A silent store delays this only once."""
    threads = [reporter._thread for reporter in reporters if reporter._thread and not reporter._has_ended]
    _withdraw_together(reporters)
    for reporter in reporters:
        reporter.notify()
    deadline = time.monotonic() + WITHDRAW_S
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0.0))


def _withdraw_together(reporters: Sequence[Reporter]) -> None:
    for reporter in reporters:
        reporter._has_ended = True
    silent_stores = set()
    for reporter in _active.get().intersection(reporters):
        assert reporter._client is not None
        if reporter._client.urls not in silent_stores and not reporter._withdraw():
            silent_stores.add(reporter._client.urls)
        reporter._lease = 0
        _active.get().discard(reporter)


def _withdraw_active() -> None:
    _withdraw_together(list(_active.get()))
