"""Keep a test away from the real store, and let it play the other servers.

A process has one test store, which is emptied when an isolation begins and when it ends. Objects that were
made at import outlive the tests. So they also forget their values, and lose what they still hold.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Self
from weakref import WeakValueDictionary

from jobguard.client import Client, shared
from jobguard.config import Config
from jobguard.errors import NotHolder
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.inputs.django_tests import TEST_PREFIX
from jobguard.live_config.values import write_value
from jobguard.locking.lock_queue import Contender, Kind, Place, root
from jobguard.mirror import Mirror, followed_mirrors
from jobguard.session import Session, close_spare, end_lease, renewed_sessions
from jobguard.testing import app_callbacks
from jobguard.testing.frozen_time import running_timeouts
from jobguard.testing.store import the_store
from jobguard.typed_config import forget_values

_OTHER_SERVER = "another-server"
# A pause in a debugger must not end what the other server holds.
_OTHER_SERVERS_TTL_S = 3600.0

_active: list[Isolation] = []
_switch = ExitStack()
# These mirrors have callbacks, and follow the test store again when the next isolation begins.
_paused: WeakValueDictionary[int, Mirror] = WeakValueDictionary()


class Isolation:
    """The time in which a test has the test store, as a `with` block or from `start` to `stop`."""

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> Self:
        """Begin with an empty store. Raises ConfigurationError if the extra `testing` is not installed."""
        the_store()
        if not _active:
            _switch.enter_context(_switched_on())
        _active.append(self)
        app_callbacks.remove_ended(_active)
        _empty_store()
        return self

    def stop(self) -> None:
        """Empty the store. Clients return to their real store, unless another isolation is active."""
        if self not in _active:
            return
        _active.remove(self)
        try:
            _empty_store()
        finally:
            app_callbacks.remove_ended(_active)
            if not _active:
                _switch.close()

    def set_config(self, name: str, value: object) -> None:
        """Set a value such as "flags/checkout", as an operator would, and wait for its callbacks."""
        for client in self._clients():
            client.put(Config("", client).key(name.strip("/")), write_value(value))
        for mirror in followed_mirrors(_is_isolated):
            mirror._wait_for_callbacks()

    def hold_lock(self, name: str) -> Session:
        """Let another server hold a lock, or one place of a semaphore, until the result is closed.

        If your code holds it now, the other server is next.
        """
        return self._queue_up("lock", name)

    def hold_lead(self, name: str) -> Session:
        """Let another server lead an election until the result is closed. If your code leads, it is next."""
        return self._queue_up("election", name)

    def lose_lock(self, name: str) -> None:
        """Make your code lose a lock or a semaphore at once. Raises NotHolder if it does not hold it."""
        self._take_away("lock", name)

    def lose_lead(self, name: str) -> None:
        """Make your code lose the lead of an election at once. Raises NotHolder if it does not lead."""
        self._take_away("election", name)

    def _clients(self) -> list[Client]:
        """Return a client for each namespace, because the app's objects may be older than the settings."""
        if self not in _active:
            raise RuntimeError("this isolation is not active: use it inside `with isolated() as isolation`")
        clients = [shared(), *isolation.clients.copy().values()]
        # The test store takes test_shop for shop.
        return list({client.namespace.removeprefix(TEST_PREFIX): client for client in clients}.values())

    def _queue_up(self, kind: Kind, name: str) -> Session:
        client, *others = self._clients()
        contender = Contender(kind=kind, name=name, host=_OTHER_SERVER, nonce=_OTHER_SERVER)
        place = Place.enter(client, root(client, kind, name), contender, _OTHER_SERVERS_TTL_S)
        assert place is not None
        (written,) = client.range(place.key).kvs
        for other in others:
            key = root(other, kind, name) + place.key.removeprefix(root(client, kind, name))
            other.put(key, written.value, written.lease)
        return place.session

    def _take_away(self, kind: Kind, name: str) -> None:
        in_queue = {
            kv.lease for client in self._clients() for kv in client.prefix(f"{root(client, kind, name)}/").kvs
        }
        holders = [
            session
            for session in renewed_sessions(_is_isolated)
            if session.lease_id in in_queue and session._holders_key is not None
        ]
        if not holders:
            raise NotHolder(f"your code does not hold the {kind} {name!r}: wait until it does")
        for session in holders:
            end_lease(session)


def isolated() -> Isolation:
    """Give a test an empty store in its own process, in place of the store that the settings name.

        def setUp(self):
            self.isolation = self.enterContext(jobguard.testing.isolated())

    That includes clients, locks and configurations that were made earlier. A client with explicit endpoints
    keeps them.
    """
    return Isolation()


def is_active() -> bool:
    return bool(_active)


def _note_callback(remove: Callable[[], None]) -> None:
    if _active:
        app_callbacks.note(_active[-1], remove)


def _is_isolated(client: EtcdClient) -> bool:
    return client.urls in ((isolation.URL,), (isolation.DJANGO_URL,))


@contextmanager
def _switched_on() -> Iterator[None]:
    was_on = isolation.is_on
    isolation.is_on = True
    isolation.on_new_callback = _note_callback
    os.environ[isolation.VARIABLE] = "1"
    try:
        with running_timeouts():
            while _paused:
                _, mirror = _paused.popitem()
                mirror.start()
            yield
            for mirror in followed_mirrors(_is_isolated):
                _paused[id(mirror)] = mirror
                mirror.close()
            forget_values(_is_isolated)
    finally:
        isolation.is_on = was_on
        if not was_on:
            os.environ.pop(isolation.VARIABLE, None)


def _empty_store() -> None:
    with ExitStack() as interrupted:
        for mirror in followed_mirrors(_is_isolated):
            interrupted.enter_context(mirror._interrupted())
        forget_values(_is_isolated)
        for client in {session.client for session in renewed_sessions(_is_isolated)}:
            close_spare(client)
        sessions = renewed_sessions(_is_isolated)
        # All keys go at once, so that no waiter of the last test gets its turn.
        with the_store().node() as node:
            node.clear()
        for session in sessions:
            end_lease(session)
