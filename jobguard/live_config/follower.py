"""Keep one process's copy of a prefix up to date.

The first read loads the prefix, and starts a thread that watches it. After an error, the thread reads the
whole prefix again. Until that succeeds, the copy keeps its last state.

What happens if the store is down at the first read depends on whether there is a copy:

- A new process has none. Its read raises Unavailable after the client's timeout. Later reads raise at once,
  until a probe has seen the store answer.
- A forked child has its parent's copy. Its read waits a second for the store, and then returns that copy.
  The thread keeps trying. When the store is back, the callbacks hear of each key that differs.

Invariant: `items` always shows one revision, never half of a transaction. Each change makes a new dict, so
readers need no lock.
"""

import logging
import threading
import time
from collections.abc import Callable

from jobguard.errors import Compacted, JobguardError, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.live_config.callbacks import ChangeCallbacks, Items, OnChange
from jobguard.live_config.reader import ConfigReader
from jobguard.postgres.config_readers import as_reader
from jobguard.system.forks import PerProcess, this_process
from jobguard.system.threads import is_half_green
from jobguard.watch import Batch, PulsedWatch, Watch

log = logging.getLogger("jobguard.mirror")

RETRY_S = 1.0
"""The pause after an error of the store."""
_PROBE_S = 0.1
"""The pause between two tries to reach the store, while reads fail at once."""
_ABANDONED_S = 10.0
"""How long a thread may follow the store after its mirror was garbage-collected."""
CATCH_UP_S = 1.0
"""How long a forked child waits for a silent store in all."""


def answers(client: EtcdClient, key: str | bytes) -> bool:
    """Whether the store answers a read, if only with a refusal."""
    try:
        with as_reader(in_background=False):
            client.get(key)
    except JobguardError as error:
        return not isinstance(error, Unavailable)
    return True


# For each store, this has the follower that began a forked child's wait for it, and the end of that wait.
_first_waits: PerProcess[dict[tuple[str, ...], tuple[Follower, float]]] = PerProcess(dict)


class Follower:
    """One process's copy of the prefix, and its thread. `parent` is the follower from before a fork.

    Only a follower of the live configuration has a `reader`.
    """

    def __init__(
        self,
        client: EtcdClient,
        prefix: str | bytes,
        callbacks: list[OnChange],
        parent: Follower | None,
        reader: ConfigReader | None = None,
    ) -> None:
        self.reader = reader
        self._client = client
        self._prefix = prefix

        self.items: Items = parent.items if parent else {}
        # The revision is 0 while there is no copy.
        self._revision: int = parent._revision if parent else 0
        # This is False of a PostgreSQL database without our schema, which answers as an empty store.
        self._store_exists = True
        # This says why the first read has failed, for as long as the store stays silent.
        self.outage = ""
        # This is set once the copy is this process's own.
        self._has_loaded = threading.Event()
        self._changed = threading.Condition()
        reported = parent._callbacks.reported if parent else {}
        self._callbacks: ChangeCallbacks = ChangeCallbacks(callbacks, reported, self._changed)

        self._pid = this_process()
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None
        self._watch: Watch | None = None
        self._closed = threading.Event()
        self.abandoned = False

    @property
    def _is_wanted(self) -> bool:
        # Under gevent, the parent's thread is a greenlet, which survives a fork.
        return not (self._closed.is_set() or self.abandoned) and self._pid == this_process()

    @property
    def former_items(self) -> Items:
        """During the callbacks for a change, the items from before it."""
        return self._callbacks.finished or {}

    def start(self) -> None:
        if self._thread is not None:
            return
        timeout = self._client.timeout + CATCH_UP_S
        if not self._starting.acquire(timeout=timeout):
            raise Unavailable(f"{self._prefix!r} was not read within {timeout:g} s")
        try:
            self._begin()
        finally:
            self._starting.release()

    def _begin(self) -> None:
        if self._thread is not None:
            return
        if not self._revision:
            self._load_or_fail_fast()
        # This thread does it, because a forked child is listed while its callbacks catch up.
        self._announce()
        catch_up_s = self._catch_up_s()
        thread = threading.Thread(
            target=self._follow, args=(catch_up_s,), name="jobguard-mirror", daemon=True
        )
        thread.start()
        if not self._has_loaded.wait(catch_up_s):
            log.warning(
                "mirror of %r has the values from before the fork, until the store answers", self._prefix
            )
        self._thread = thread

    def _catch_up_s(self) -> float:
        """Return how long to wait for the store. All mirrors share one wait, until the store answers."""
        if self._has_loaded.is_set():
            return 0.0
        waits = _first_waits.get()
        first, until = waits.get(self._client.urls, (None, 0.0))
        if first is None or first._has_loaded.is_set() or not first._is_wanted:
            until = time.monotonic() + CATCH_UP_S
            waits[self._client.urls] = self, until
        return max(until - time.monotonic(), 0.0)

    def _load_or_fail_fast(self) -> None:
        if outage := self.outage:
            raise Unavailable(outage)
        try:
            self._load()
        except Unavailable as error:
            self.outage = str(error)
            threading.Thread(target=self._end_outage, name="jobguard-mirror-probe", daemon=True).start()
            raise

    def _end_outage(self) -> None:
        """Wait until the store answers. The next read then loads the prefix."""
        try:
            with self._client.at(self._client.urls) as client:
                while self.outage and self._is_wanted and not answers(client, self._prefix):
                    self._closed.wait(_PROBE_S)
        finally:
            self.outage = ""

    def close(self) -> None:
        self._closed.set()
        if (watch := self._watch) is not None:
            watch.close()
        if self.reader:
            self.reader.reporter.close()
        if (thread := self._thread) is not None and thread is not threading.current_thread():
            thread.join(timeout=5.0)

    def wait_for(self, revision: int, timeout: float) -> bool:
        return self.wait_until(lambda: self._revision >= revision, timeout)

    def wait_until(self, is_done: Callable[[], bool], timeout: float) -> bool:
        # A callback must not wait, because its own thread applies the next change.
        if threading.current_thread() is self._thread:
            return is_done()
        with self._changed:
            return self._changed.wait_for(is_done, timeout)

    def wait_for_callbacks(self, items: Items, revision: int) -> None:
        """Wait until the callbacks have dealt with the `items` of `revision`, or with newer ones."""

        def is_done() -> bool:
            is_current = self.items == items or self._revision >= revision
            return is_current and self._callbacks.finished is self.items

        with self._changed:
            self._changed.wait_for(is_done, self._client.timeout)

    # --- in the thread ---

    def _follow(self, catch_up_s: float) -> None:
        """Follow the store until this is closed. The first read waits `catch_up_s` for this thread."""
        if is_half_green():
            # This is a real thread, which cannot use the sockets of the program's greenlets.
            self._client = self._client.at(self._client.urls)
        if not self._has_loaded.is_set():
            self._reload()
        while self._is_wanted:
            self._note_progress()
            self._announce()
            if not self._store_exists:
                # A watch would replay the history of a backup that is restored meanwhile.
                self._closed.wait(RETRY_S)
                self._reload()
                continue
            with PulsedWatch(self._client, self._prefix, start_revision=self._revision + 1) as watch:
                self._watch = watch
                try:
                    self._read(watch)
                    continue
                except Compacted:
                    log.info("mirror of %r: its revision was compacted, reading all again", self._prefix)
                except JobguardError as error:
                    log.warning("mirror of %r: %s", self._prefix, error)
                    self._closed.wait(RETRY_S)
            self._reload()
        if self.reader and self.abandoned and self._pid == this_process():
            self.reader.reporter.close()

    def _announce(self) -> None:
        if self.reader and self._store_exists:
            self.reader.announce(self._client, lambda: self._is_wanted)

    def _note_progress(self) -> None:
        if self.reader and self._is_wanted:
            self.reader.note_progress(self._revision, lambda: self.items)

    def _read(self, watch: Watch) -> None:
        while self._is_wanted:
            kept = self.reader.kept if self.reader and self.reader.kept.items else None
            with as_reader(in_background=True):
                batch = watch.poll(RETRY_S if kept else _ABANDONED_S)
            if batch is not None and self._pid == this_process():
                self._apply(_changes_of(batch), batch.revision)
            if kept and self._is_wanted and (deleted := kept.deleted(self._client)):
                self._apply([(key, None) for key in deleted], self._revision)

    def _reload(self) -> None:
        while self._is_wanted:
            try:
                self._load()
                return
            except JobguardError as error:
                log.warning("mirror of %r cannot be read: %s", self._prefix, error)
                # This process may have begun with newer items than its callbacks know.
                self._report_differences()
                self._closed.wait(RETRY_S)

    def _read_all(self) -> None:
        with as_reader(in_background=self._has_loaded.is_set()):
            answer = self._client.prefix(self._prefix)
            if self.reader:
                items = self.reader.kept.merged(self._client, answer, self.items, self._revision)
                self.reader.reporter.doubt()
            else:
                items = {kv.key: kv for kv in answer.kvs}
        self._store_exists = bool(answer.cluster_id)
        if not (self._revision and self._callbacks.functions):
            self._callbacks.reported = items
        self._publish(items, answer.revision)

    def _load(self) -> None:
        self._read_all()
        self._has_loaded.set()
        self._report_differences()

    def _report_differences(self) -> None:
        self._callbacks.report_differences(self.items)

    def _apply(self, changes: list[tuple[bytes, KeyValue | None]], revision: int) -> None:
        items = dict(self.items)
        for key, kv in changes:
            if kv is None:
                items.pop(key, None)
            else:
                items[key] = kv
        if self.reader:
            self.reader.kept.forget(key for key, _ in changes)
        self._publish(items, revision)
        self._callbacks.report(changes, items)
        self._note_progress()

    def _publish(self, items: Items, revision: int) -> None:
        with self._changed:
            self.items = items
            self._revision = revision
            self._changed.notify_all()


def _changes_of(batch: Batch) -> list[tuple[bytes, KeyValue | None]]:
    changes: list[tuple[bytes, KeyValue | None]] = []
    for event in batch.events:
        assert event.kv is not None
        changes.append((event.kv.key, None if event.type == "DELETE" else event.kv))
    return changes
