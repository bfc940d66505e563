"""A live copy of a prefix of the store, as a read-only mapping.

Threads do not survive a fork, so a `Mirror` has a follower for each process. A forked child's follower begins
with the parent's copy. It starts at the child's first read, or a second after the fork if the program has
added callbacks.

live_config/follower.py says how a follower keeps its copy, also in an outage.
live_config/uwsgi_follower.py has what differs under uWSGI.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from weakref import WeakValueDictionary, finalize

from jobguard.errors import JobguardError
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.live_config.callbacks import OnChange
from jobguard.live_config.follower import Follower
from jobguard.live_config.reader import ConfigReader
from jobguard.live_config.uwsgi_follower import UwsgiFollower, catch_up
from jobguard.system import uwsgi
from jobguard.system.event_loops import AwaitedCallback
from jobguard.system.forks import after_fork, this_process
from jobguard.system.threads import call_later, write_log

log = logging.getLogger("jobguard.mirror")

_AFTER_FORK_S = 1.0
"""How long a forked child leaves the store alone. A daemon first closes all files, and many children exit."""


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
        self._followers: dict[int, Follower] = {}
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
        awaited = AwaitedCallback(callback)
        self._while_followed(awaited)
        if isolation.on_new_callback:
            isolation.on_new_callback(partial(self._callbacks.remove, awaited))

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

    def _follower(self) -> Follower:
        follower = self._own_follower()
        follower.start()
        return follower

    def _own_follower(self) -> Follower:
        """Return this process's follower, without starting it."""
        follower = self._followers.get(this_process())
        if follower is None:
            parent = next(reversed(list(self._followers.values())), None)
            new = self._new_follower(parent)
            follower = self._followers.setdefault(this_process(), new)
        return follower

    def _new_follower(self, parent: Follower | None) -> Follower:
        kind = UwsgiFollower if uwsgi.is_server() else Follower
        return kind(self._client, self._prefix, self._callbacks, parent, self._new_reader(parent))

    def _new_reader(self, parent: Follower | None) -> ConfigReader | None:
        return None

    # --- for isolated tests ---

    @contextmanager
    def _interrupted(self) -> Iterator[None]:
        """Drop the copy. After the block, the program's callbacks hear of each key that differs from it."""
        former = self._own_follower()
        self.close()
        yield
        if id(self) in _with_callbacks:
            self._followers[this_process()] = self._new_follower(former)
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
    catch_up(followers, _follow_in_child)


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


def _abandon(followers: dict[int, Follower]) -> None:
    # The garbage collector may call this in any thread, at any line, so it takes no lock and does not wait.
    for follower in followers.values():
        follower.abandoned = True
