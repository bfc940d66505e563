"""A live copy of a prefix of the store, as a read-only mapping.

The first read loads the prefix and starts a thread that follows it. While the store cannot be reached, the
mapping keeps its last state. If the store has compacted changes that were missed, the prefix is read again,
and the callbacks are called for each key that differs.

A forked child begins with its parent's copy, and catches up in the same way. It does so at its first read, or
by itself if the program has added callbacks.

Invariant: the mapping always shows one revision, never half of a transaction. Each change makes a new dict,
so readers need no lock.
"""

import _thread
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping
from threading import Condition, Event, Thread, current_thread
from threading import Lock as Mutex
from weakref import WeakValueDictionary, finalize

from jobguard.errors import Compacted, JobguardError, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.watch import Batch, PulsedWatch, Watch

log = logging.getLogger("jobguard.mirror")

RETRY_S = 1.0
"""The pause after an error of the store."""
_ABANDONED_S = 10.0
"""How long a thread may follow the store after its mirror was garbage-collected."""
_CATCH_UP_S = 1.0
"""How long the first read in a forked child waits for the store, before it uses the parent's copy."""
_AFTER_FORK_S = 1.0
"""How long a forked child leaves the store alone. A daemon first closes all files, and many children exit."""

OnChange = Callable[[bytes, KeyValue | None], None]


class Mirror(Mapping[bytes, KeyValue]):
    """The keys below `prefix`, with their values and revisions, as a read-only mapping.

    Each change copies the whole mapping, so use it for at most some 10,000 keys.

    >>> _ = client.put("servers/s1", "up")
    >>> servers = jobguard.Mirror(client, "servers/")
    >>> servers[b"servers/s1"].value
    b'up'
    >>> servers.close()
    """

    def __init__(self, client: EtcdClient, prefix: str | bytes) -> None:
        self._client = client
        self._prefix = prefix
        self._callbacks: list[OnChange] = []
        # Followers are kept by pid, because threads do not survive a fork.
        self._followers: dict[int, _Follower] = {}
        finalize(self, _abandon, self._followers).atexit = False

    def start(self) -> None:
        """Load the prefix and follow it, unless this process already does. Raises Unavailable."""
        self._follower()

    def on_change(self, callback: OnChange) -> None:
        """Call `callback(key, record)` in a thread after each change. The record of a deleted key is None."""
        _with_callbacks[id(self)] = self
        self._while_followed(callback)

    def _while_followed(self, callback: OnChange) -> None:
        """Add a callback for which a forked child need not follow the store before it reads."""
        self._callbacks.append(callback)
        self.start()

    def close(self) -> None:
        """Stop following the store until the next read."""
        follower = self._followers.get(os.getpid())
        # The copies of parent processes go, too.
        self._followers.clear()
        if follower is not None:
            follower.close()

    def __getitem__(self, key: bytes) -> KeyValue:
        return self._follower().items[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._follower().items)

    def __len__(self) -> int:
        return len(self._follower().items)

    def snapshot(self) -> Mapping[bytes, KeyValue]:
        """Return the mapping as of the latest revision. Later changes do not alter the result."""
        return self._follower().items

    def wait_for(self, revision: int, timeout: float) -> bool:
        """Wait until the mapping has the change made at `revision`. Returns False after `timeout` seconds.

        The change must be below the prefix, because the mapping learns of no others.
        """
        return self._follower().wait_for(revision, timeout)

    def _follower(self) -> "_Follower":
        found = self._followers.get(os.getpid())
        if found is None:
            parents = next(reversed(list(self._followers.values())), None)
            new = _Follower(self._client, self._prefix, self._callbacks, parents)
            found = self._followers.setdefault(os.getpid(), new)
        found.start()
        return found


# A mapping cannot be hashed, so the mirrors are kept by their ids.
_with_callbacks: WeakValueDictionary[int, Mirror] = WeakValueDictionary()


def _after_fork() -> None:
    if any(each._followers for each in _with_callbacks.values()):
        # `Thread.start` would wait for the thread, and so let gevent run other greenlets in mid-fork.
        _thread.start_new_thread(_follow_in_child, ())


def _follow_in_child() -> None:
    time.sleep(_AFTER_FORK_S)
    for mirror in list(_with_callbacks.values()):
        try:
            if mirror._followers:
                mirror.start()
        # This happens only if the parent had no copy either.
        except JobguardError as error:
            log.warning("mirror of %r is not followed until its next read: %s", mirror._prefix, error)


os.register_at_fork(after_in_child=_after_fork)


def _abandon(followers: dict[int, "_Follower"]) -> None:
    # The garbage collector may call this in any thread, at any line, so it takes no lock and does not wait.
    for follower in followers.values():
        follower.abandoned = True


class _Follower:
    """One process's copy of the prefix, and the thread that keeps it up to date."""

    def __init__(
        self, client: EtcdClient, prefix: str | bytes, callbacks: list[OnChange], parents: "_Follower | None"
    ) -> None:
        self.items: dict[bytes, KeyValue] = parents.items if parents else {}
        self._client = client
        self._prefix = prefix
        self._callbacks = callbacks
        self._revision: int = parents._revision if parents else 0
        self._pid = os.getpid()
        # This is set once the copy is this process's own.
        self._has_loaded = Event()
        self._changed = Condition()
        self._starting = Mutex()
        self._thread: Thread | None = None
        self._watch: Watch | None = None
        self._closed = Event()
        self.abandoned = False

    @property
    def _is_wanted(self) -> bool:
        # Under gevent, the parent's thread is a greenlet, which survives a fork.
        return not (self._closed.is_set() or self.abandoned) and self._pid == os.getpid()

    def start(self) -> None:
        if self._thread is not None:
            return
        timeout = self._client.timeout + _CATCH_UP_S
        if not self._starting.acquire(timeout=timeout):
            raise Unavailable(f"{self._prefix!r} was not read within {timeout:g} s")
        try:
            if self._thread is None:
                if not self._revision:
                    self._load()
                thread = Thread(target=self._follow, name="jobguard-mirror", daemon=True)
                thread.start()
                self._has_loaded.wait(_CATCH_UP_S)
                self._thread = thread
        finally:
            self._starting.release()

    def close(self) -> None:
        self._closed.set()
        if (watch := self._watch) is not None:
            watch.close()
        if (thread := self._thread) is not None and thread is not current_thread():
            thread.join(timeout=5.0)

    def wait_for(self, revision: int, timeout: float) -> bool:
        # A callback must not wait, because its own thread applies the next change.
        if current_thread() is self._thread:
            return self._revision >= revision
        with self._changed:
            return self._changed.wait_for(lambda: self._revision >= revision, timeout)

    def _follow(self) -> None:
        if not self._has_loaded.is_set():
            self._reload()
        while self._is_wanted:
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

    def _read(self, watch: Watch) -> None:
        while self._is_wanted:
            if (batch := watch.poll(_ABANDONED_S)) is not None and self._pid == os.getpid():
                self._apply(batch)

    def _reload(self) -> None:
        while self._is_wanted:
            try:
                self._load()
                return
            except JobguardError as error:
                log.warning("mirror of %r cannot be read: %s", self._prefix, error)
                self._closed.wait(RETRY_S)

    def _load(self) -> None:
        answer = self._client.prefix(self._prefix)
        first = self._revision == 0
        before = self.items
        now = {kv.key: kv for kv in answer.kvs}
        self._publish(now, answer.revision)
        self._has_loaded.set()
        if not first:
            gone = [(key, None) for key in before if key not in now]
            new = [(key, kv) for key, kv in now.items() if before.get(key) != kv]
            self._call_back([*gone, *new])

    def _apply(self, batch: Batch) -> None:
        items = dict(self.items)
        changes: list[tuple[bytes, KeyValue | None]] = []
        for event in batch.events:
            assert event.kv is not None
            if event.type == "DELETE":
                items.pop(event.kv.key, None)
                changes.append((event.kv.key, None))
            else:
                items[event.kv.key] = event.kv
                changes.append((event.kv.key, event.kv))
        self._publish(items, batch.revision)
        self._call_back(changes)

    def _publish(self, items: dict[bytes, KeyValue], revision: int) -> None:
        with self._changed:
            self.items = items
            self._revision = revision
            self._changed.notify_all()

    def _call_back(self, changes: list[tuple[bytes, KeyValue | None]]) -> None:
        for key, kv in changes:
            for callback in list(self._callbacks):
                try:
                    callback(key, kv)
                except BaseException:
                    # Catch SystemExit too, which would silently end this thread alone.
                    log.exception("a callback for the change of %r failed", key)
