"""A live copy of a prefix of the store, as a read-only mapping.

The first read loads the prefix and starts a thread that follows it. While the store cannot be reached, the
mapping keeps its last state. If the store has compacted changes that were missed, the prefix is read again,
and the callbacks are called for each key that differs.

If the first read finds the store down, the next ones fail at once, until a thread has seen it answer again.

A forked child begins with its parent's copy, and catches up in the same way. It does so at its first read, or
by itself if the program has added callbacks.

uWSGI without Python's fork hooks is a special case. While it loads a site, no thread may follow the store.
Each read then asks the store, once a second at most, and the callbacks are left to the workers. The master's
copy gets old, so the workers keep theirs in shared memory. A new worker begins with that copy, which matters
if the store is down. If the copy differs from the master's, the worker waits briefly for its callbacks before
it serves.

Invariant: the mapping always shows one revision, never half of a transaction. Each change makes a new dict,
so readers need no lock.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from weakref import WeakValueDictionary, finalize

from jobguard.errors import Compacted, JobguardError, Unavailable
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.etcd.workers_copy import WorkersCopy
from jobguard.system import uwsgi
from jobguard.system.event_loops import AwaitedCallback
from jobguard.system.forks import PerProcess, after_fork, this_process
from jobguard.system.threads import call_later, is_half_green, write_log
from jobguard.watch import Batch, PulsedWatch, Watch

log = logging.getLogger("jobguard.mirror")

RETRY_S = 1.0
"""The pause after an error of the store."""
_PROBE_S = 0.1
"""The pause between two tries to reach the store, while reads fail at once."""
_ABANDONED_S = 10.0
"""How long a thread may follow the store after its mirror was garbage-collected."""
_CATCH_UP_S = 1.0
"""How long a forked child waits for a silent store in all."""
_CALLBACKS_S = 1.0
"""How long a new uWSGI worker then waits for its callbacks."""
_AFTER_FORK_S = 1.0
"""How long a forked child leaves the store alone. A daemon first closes all files, and many children exit."""

OnChange = Callable[[bytes, KeyValue | None], object]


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
        _all[id(self)] = self

    def start(self) -> None:
        """Load the prefix and follow it, unless this process already does. Raises Unavailable."""
        self._follower()

    def on_change(self, callback: OnChange) -> None:
        """Call `callback(key, record)` in a thread after each change. The record of a deleted key is None."""
        _with_callbacks[id(self)] = self
        if uwsgi.is_loading_site():
            uwsgi.call_in_workers(_start_uwsgi_worker)
        self._while_followed(AwaitedCallback(callback))

    def _while_followed(self, callback: OnChange) -> None:
        """Add a callback for which a forked child need not follow the store before it reads."""
        self._callbacks.append(callback)
        self.start()

    def close(self) -> None:
        """Stop following the store until the next read."""
        follower = self._followers.get(this_process())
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
        # The store has just made this revision, so it is back.
        self._own_follower().outage = ""
        return self._follower().wait_for(revision, timeout)

    def _follower(self) -> "_Follower":
        follower = self._own_follower()
        follower.start()
        return follower

    def _own_follower(self) -> "_Follower":
        """Return this process's follower, without starting it."""
        follower = self._followers.get(this_process())
        if follower is None:
            parents = next(reversed(list(self._followers.values())), None)
            new = _Follower(self._client, self._prefix, self._callbacks, parents)
            follower = self._followers.setdefault(this_process(), new)
        return follower

    # --- for isolated tests ---

    @contextmanager
    def _interrupted(self) -> Iterator[None]:
        """Drop the copy. After the block, the program's callbacks hear of each key that differs from it."""
        former = self._own_follower()
        self.close()
        yield
        if id(self) in _with_callbacks:
            self._followers[this_process()] = _Follower(self._client, self._prefix, self._callbacks, former)
            self._wait_for_callbacks()

    def _wait_for_callbacks(self) -> None:
        """Wait until the copy has all that the store has now, and the callbacks have returned."""
        follower = self._follower()
        stored = self._client.prefix(self._prefix)
        follower.wait_for_callbacks({kv.key: kv for kv in stored.kvs}, stored.revision)


# A mapping cannot be hashed, so the mirrors are kept by their ids.
_with_callbacks: WeakValueDictionary[int, Mirror] = WeakValueDictionary()
_all: WeakValueDictionary[int, Mirror] = WeakValueDictionary()


def followed_mirrors(is_meant: Callable[[EtcdClient], bool]) -> list[Mirror]:
    """Return the mirrors of these clients that have been read, and not closed since."""
    return [mirror for mirror in list(_all.values()) if mirror._followers and is_meant(mirror._client)]


def _start_uwsgi_worker() -> None:
    """Let the callbacks catch up, or the first requests would get the values of the site's start."""
    if uwsgi.will_patch_for_gevent():
        # A follower that was made before the patch would have locks that block all greenlets.
        _follow_soon()
        return
    followers = [mirror._own_follower() for mirror in list(_with_callbacks.values()) if mirror._followers]
    starting = threading.Thread(target=_follow_in_child, name="jobguard-mirror-start", daemon=True)
    starting.start()
    if all(follower.has_caught_up.is_set() for follower in followers):
        return
    starting.join(_CATCH_UP_S)
    deadline = time.monotonic() + _CALLBACKS_S
    for follower in followers:
        follower.has_caught_up.wait(max(deadline - time.monotonic(), 0.0))


@after_fork
def _follow_soon() -> None:
    if any(mirror._followers for mirror in list(_with_callbacks.values())):
        call_later(_AFTER_FORK_S, _follow_in_child, if_impossible=_warn_of_late_gevent)


def _warn_of_late_gevent() -> None:
    write_log(
        log.warning,
        "gevent has patched this process after its fork, so on_change callbacks begin only at the first "
        "read. Call gevent.monkey.patch_all() before the site loads",
    )


def _follow_in_child() -> None:
    for mirror in list(_with_callbacks.values()):
        try:
            if mirror._followers:
                mirror.start()
        # This happens only if the parent had no copy either.
        except JobguardError as error:
            log.warning("mirror of %r is not followed until its next read: %s", mirror._prefix, error)


def _abandon(followers: dict[int, "_Follower"]) -> None:
    # The garbage collector may call this in any thread, at any line, so it takes no lock and does not wait.
    for follower in followers.values():
        follower.abandoned = True


def _answers(client: EtcdClient, key: str | bytes) -> bool:
    """Whether the store answers a read, if only with a refusal."""
    try:
        client.get(key)
    except JobguardError as error:
        return not isinstance(error, Unavailable)
    return True


def _is_silent(client: EtcdClient, key: str | bytes, wait_s: float) -> bool:
    """Whether a read takes longer than `wait_s`. The read continues, so a slow connection is not given up."""
    read = threading.Thread(target=_answers, args=(client, key), name="jobguard-mirror-probe", daemon=True)
    read.start()
    read.join(wait_s)
    return read.is_alive()


# For each store, this has the follower that began a forked child's wait for it, and the end of that wait.
_first_waits: PerProcess[dict[tuple[str, ...], tuple["_Follower", float]]] = PerProcess(dict)


class _Follower:
    """One process's copy of the prefix, and the thread that keeps it up to date."""

    def __init__(
        self, client: EtcdClient, prefix: str | bytes, callbacks: list[OnChange], parents: "_Follower | None"
    ) -> None:
        self.items: dict[bytes, KeyValue] = parents.items if parents else {}
        self._workers_copy: WorkersCopy | None = parents._workers_copy if parents else None
        if self._workers_copy is None and uwsgi.is_loading_site():
            self._workers_copy = WorkersCopy()
        if self._workers_copy and (newer := self._workers_copy.read()) is not None:
            self.items = newer
        # The callbacks have heard of all changes up to these items.
        self._reported: dict[bytes, KeyValue] = parents._reported if parents else {}
        self._dealt_with: dict[bytes, KeyValue] | None = None
        # This is set once the callbacks know the items with which this process began, or newer ones.
        self.has_caught_up = threading.Event()
        if self._reported == self.items:
            self.has_caught_up.set()
        # This says why the first read has failed, for as long as the store stays silent.
        self.outage = ""
        self._next_look_at = 0.0
        self._client = client
        self._prefix = prefix
        self._callbacks = callbacks
        self._revision: int = parents._revision if parents else 0
        self._pid = this_process()
        # This is set once the copy is this process's own.
        self._has_loaded = threading.Event()
        self._changed = threading.Condition()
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
    def _callbacks_lag(self) -> bool:
        return bool(self._callbacks) and not self.has_caught_up.is_set()

    def start(self) -> None:
        if self._thread is not None:
            return
        uwsgi.warn_if_threads_are_off()
        timeout = self._client.timeout + _CATCH_UP_S
        if not self._starting.acquire(timeout=timeout):
            raise Unavailable(f"{self._prefix!r} was not read within {timeout:g} s")
        try:
            if uwsgi.is_loading_site():
                self._look()
            elif self._thread is None:
                self._start_thread()
        finally:
            self._starting.release()

    def _start_thread(self) -> None:
        if not self._revision:
            self._load_or_fail_fast()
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
            until = time.monotonic() + _CATCH_UP_S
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
                while self.outage and self._is_wanted and not _answers(client, self._prefix):
                    self._closed.wait(_PROBE_S)
        finally:
            self.outage = ""

    def _look(self) -> None:
        """Read the prefix without a thread and without callbacks, unless that has just been done."""
        if time.monotonic() < self._next_look_at:
            return
        try:
            self._read_all()
        except JobguardError as error:
            if not self._revision:
                raise
            log.warning("mirror of %r cannot be read: %s", self._prefix, error)
        self._next_look_at = time.monotonic() + RETRY_S

    def close(self) -> None:
        self._closed.set()
        if (watch := self._watch) is not None:
            watch.close()
        if (thread := self._thread) is not None and thread is not threading.current_thread():
            thread.join(timeout=5.0)

    def wait_for(self, revision: int, timeout: float) -> bool:
        if uwsgi.is_loading_site() and self._thread is None:
            self._next_look_at = 0.0
            self.start()
            return self._revision >= revision
        # A callback must not wait, because its own thread applies the next change.
        if threading.current_thread() is self._thread:
            return self._revision >= revision
        with self._changed:
            return self._changed.wait_for(lambda: self._revision >= revision, timeout)

    def wait_for_callbacks(self, items: dict[bytes, KeyValue], revision: int) -> None:
        """Wait until the callbacks have dealt with the `items` of `revision`, or with newer ones."""

        def is_done() -> bool:
            return self._dealt_with is self.items and (self.items == items or self._revision >= revision)

        with self._changed:
            self._changed.wait_for(is_done, self._client.timeout)

    def _follow(self, catch_up_s: float) -> None:
        if is_half_green():
            # This is a real thread, which cannot use the sockets of the program's greenlets.
            self._client = self._client.at(self._client.urls)
        elif self._callbacks_lag and _is_silent(self._client, self._prefix, catch_up_s):
            # Reads now return the workers' copy, so the callbacks must not wait for the store either.
            self._report_differences()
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
            if (batch := watch.poll(_ABANDONED_S)) is not None and self._pid == this_process():
                self._apply(batch)

    def _reload(self) -> None:
        while self._is_wanted:
            try:
                self._load()
                return
            except JobguardError as error:
                log.warning("mirror of %r cannot be read: %s", self._prefix, error)
                # A new worker of uWSGI may have begun with newer items than its callbacks know.
                self._report_differences()
                self._closed.wait(RETRY_S)

    def _read_all(self) -> None:
        answer = self._client.prefix(self._prefix)
        items = {kv.key: kv for kv in answer.kvs}
        if not (self._revision and self._callbacks):
            self._reported = items
        self._publish(items, answer.revision)

    def _load(self) -> None:
        self._read_all()
        self._has_loaded.set()
        self._report_differences()

    def _report_differences(self) -> None:
        gone = [(key, None) for key in self._reported if key not in self.items]
        new = [(key, kv) for key, kv in self.items.items() if self._reported.get(key) != kv]
        self._call_back([*gone, *new])
        self.has_caught_up.set()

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
        if self._workers_copy:
            self._workers_copy.keep(items)
        with self._changed:
            self.items = items
            self._revision = revision
            self._changed.notify_all()

    def _call_back(self, changes: list[tuple[bytes, KeyValue | None]]) -> None:
        self._reported = self.items
        for key, kv in changes:
            for callback in list(self._callbacks):
                try:
                    callback(key, kv)
                except BaseException:
                    # Catch SystemExit too, which would silently end this thread alone.
                    log.exception("a callback for the change of %r failed", key)
        with self._changed:
            self._dealt_with = self._reported
            self._changed.notify_all()
