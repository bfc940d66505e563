"""The test store of this process, and the connections on which clients reach it without a socket."""

from __future__ import annotations

import re
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING

from jobguard.errors import ConfigurationError
from jobguard.etcd import isolation, wire
from jobguard.etcd.http import HttpAnswer
from jobguard.etcd.txn import namespaced_key
from jobguard.inputs.django_tests import TEST_PREFIX
from jobguard.system.extras import install_command
from jobguard.system.forks import PerProcess, no_fork
from jobguard.testing.frozen_time import real_monotonic

if TYPE_CHECKING:
    from jobguard_store.in_memory import MemoryNode

FIRST_TOKEN = time.time_ns() // 1000
"""A test database may outlive this process, so fencing tokens must exceed those of all earlier test runs."""

# The store has no thread of its own. So a waiting watcher looks this often for leases that have expired.
_EXPIRY_LOOK_S = 0.1
_KEY = re.compile(rb'("(?:key|range_end)":")([^"]+)')
_DJANGO_ROOT = namespaced_key(TEST_PREFIX).encode()
_ROOT = _DJANGO_ROOT.removesuffix(TEST_PREFIX.encode())


class SharedNode:
    """A node that all threads share. A forked child continues with a copy."""

    def __init__(self, node: MemoryNode) -> None:
        self._node = node
        self.changed = PerProcess(threading.Condition)

    @contextmanager
    def node(self) -> Iterator[MemoryNode]:
        """Give the caller the node for itself, and wake the watchers if a key has changed."""
        with self.changed.get(), no_fork():
            before = self._node.machine.revision
            self._node.expire_leases()
            yield self._node
            if self._node.machine.revision != before:
                self.changed.get().notify_all()

    def next_token(self) -> int:
        """Use up a revision, as the claim of a run would."""
        with self.node() as node:
            node.machine.revision += 1
            return node.machine.revision

    def connect(self, url: str) -> DirectConnection:
        return DjangoConnection(self) if url == isolation.DJANGO_URL else DirectConnection(self)


@cache
def the_store() -> SharedNode:
    """Return this process's test store, which answers at `isolation.URL`. Raises ConfigurationError."""
    if find_spec("sortedcontainers") is None:
        raise ConfigurationError(f"isolated tests need the extra testing: {install_command('testing')}")
    from jobguard_store.in_memory import MemoryNode

    node = MemoryNode(isolation.CLUSTER_ID, isolation.URL, real_monotonic)
    node.machine.revision = FIRST_TOKEN
    store = SharedNode(node)
    isolation.connect = store.connect
    return store


class DirectConnection:
    """A `Transport` whose requests the calling thread carries out itself."""

    reusable = True

    def __init__(self, store: SharedNode) -> None:
        self._store = store
        self._is_open = True
        self._watch = wire.WatchCreateRequest()
        self._next_revision = 0
        self._unread = b""

    def still_open(self) -> bool:
        return self._is_open

    def exchange(self, request: bytes, deadline: float) -> HttpAnswer:
        path, body = _path_and_body(request)
        with self._store.node() as node:
            status, answer = node.handle(path, body)
        return HttpAnswer(status, date=b"", body=answer)

    def open_stream(self, request: bytes, deadline: float) -> None:
        _, body = _path_and_body(request)
        watch = wire.decode_request(body, wire.WatchRequest).create_request
        assert watch is not None, "a client's only stream is a watch"
        self._watch = watch
        self._next_revision = watch.start_revision
        with self._store.node() as node:
            self._unread = node.watch_created()

    def chunk(self, deadline: float) -> bytes | None:
        changed = self._store.changed.get()
        with changed:
            while self._is_open:
                if line := self._unread or self._changes():
                    self._unread = b""
                    return line
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    raise TimeoutError("timed out")
                changed.wait(min(left_s, _EXPIRY_LOOK_S))
        return None

    def _changes(self) -> bytes:
        with self._store.node() as node:
            line = node.watch_line(self._watch, self._next_revision)
            self._next_revision = max(self._next_revision, node.machine.revision + 1)
        return line

    def interrupt(self) -> None:
        self.close()
        with self._store.changed.get():
            self._store.changed.get().notify_all()

    def close(self) -> None:
        self._is_open = False


class DjangoConnection(DirectConnection):
    """A connection on which the namespace `test_shop` is the namespace `shop`.

    Django imports the models before its tests begin, and the views afterwards. So only the views' clients
    get the prefix. They must still share their locks and values with the models' clients.
    """

    def exchange(self, request: bytes, deadline: float) -> HttpAnswer:
        answer = super().exchange(_moved(request, _DJANGO_ROOT, _ROOT), deadline)
        return answer._replace(body=_moved(answer.body, _ROOT, _DJANGO_ROOT))

    def open_stream(self, request: bytes, deadline: float) -> None:
        super().open_stream(_moved(request, _DJANGO_ROOT, _ROOT), deadline)

    def chunk(self, deadline: float) -> bytes | None:
        line = super().chunk(deadline)
        return line and _moved(line, _ROOT, _DJANGO_ROOT)


def _moved(message: bytes, old: bytes, new: bytes) -> bytes:
    """Replace the beginning of each key in a message of the API."""

    def move(field: re.Match[bytes]) -> bytes:
        key = b64decode(field[2])
        return field[1] + b64encode(new + key.removeprefix(old)) if key.startswith(old) else field[0]

    return _KEY.sub(move, message)


def _path_and_body(request: bytes) -> tuple[str, bytes]:
    head, _, body = request.partition(b"\r\n\r\n")
    return head.split(b" ", 2)[1].decode(), body
