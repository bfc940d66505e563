"""Keep a configuration's values if the store is replaced by an empty one.

The store's volume is lost, and it starts again without `db/host`. No operator has asked for the default, so
a running program keeps `db2` until that key is set or deleted. A restored backup is different: its values
are the wanted ones, also where it has none.

The key `config-origin` tells the two apart. The first reader of a store writes a random text there, which
every backup then has. A backup from before that is recognised by a value that is the same in all details.

A key that the store does not have cannot be deleted. So its deletion is written below `config-deleted`, where
a process looks for as long as it keeps any value.
"""

import logging
import secrets
from collections.abc import Iterable
from enum import Enum, auto

from jobguard.errors import JobguardError, NotPermitted
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import compare_absent, get_op, keys_read, name_of, put_op
from jobguard.etcd.wire import RangeResponse
from jobguard.live_config.callbacks import Items
from jobguard.postgres.config_readers import as_reader
from jobguard.runs.keys import Keys

log = logging.getLogger("jobguard.config")

_NAMES_LOGGED = 10


class _Store(Enum):
    """How the answering store is related to the store that this process read before."""

    SAME = auto()
    RESTORED = auto()
    EMPTIED = auto()


class KeptValues:
    """The values that one process has from a former store. `parent` has those from before a fork."""

    def __init__(self, keys: Keys, parent: KeptValues | None) -> None:
        self._keys = keys
        # This is replaced and never changed, because other threads read it.
        self.items: Items = parent.items if parent else {}
        self.cluster: int = parent.cluster if parent else 0
        self._origin: bytes = parent._origin if parent else b""
        self._former_origins: frozenset[bytes] = parent._former_origins if parent else frozenset()

    @property
    def names(self) -> tuple[str, ...]:
        root = self._keys.prefix("config")
        return tuple(sorted(name_of(key.removeprefix(root).decode(errors="replace")) for key in self.items))

    def note_origin(self, client: EtcdClient) -> None:
        """Read the store's origin, and write one if it has none."""
        if self._origin:
            return
        key = self._keys.config_origin()
        answer = client.range(key)
        cluster = answer.cluster_id
        origin = answer.kvs[0].value if answer.kvs else b""
        if not origin:
            new = secrets.token_hex(16).encode()
            written = client.txn([compare_absent(key)], [put_op(key, new)], [get_op(key)])
            (other,) = keys_read(written)
            cluster = written.cluster_id
            origin = other.value if other else new
        # The store may have been replaced since the values were read.
        if cluster == self.cluster:
            self._origin = origin

    def merged(self, client: EtcdClient, answer: RangeResponse, before: Items, revision: int) -> Items:
        """Return the values of `answer`, and those to keep of the ones that were there at `revision`."""
        stored = {kv.key: kv for kv in answer.kvs}
        if revision and isolation.CLUSTER_ID not in (self.cluster, answer.cluster_id):
            is_continued = answer.cluster_id == self.cluster and answer.revision >= revision
            self._keep_missing(client, stored, before, is_continued=is_continued)
        else:
            self.items = {}
        self.cluster = answer.cluster_id
        return self.items | stored

    def _keep_missing(self, client: EtcdClient, stored: Items, before: Items, *, is_continued: bool) -> None:
        missing = before.keys() - self.items.keys() - stored.keys()
        if is_continued and not missing:
            self.forget(stored)
            return
        origin = self._read_origin(client)
        match self._which_store(origin, stored, before, is_continued=is_continued):
            case _Store.SAME:
                self.forget(stored)
            case _Store.RESTORED:
                self.items = {}
            case _Store.EMPTIED:
                self.items = {key: kv for key, kv in before.items() if key not in stored}
                self._warn()
        if self._origin:
            self._former_origins |= {self._origin}
        self._origin = origin

    def _which_store(self, origin: bytes, stored: Items, before: Items, *, is_continued: bool) -> _Store:
        """`is_continued` says that the store has the same cluster id, and no older revision."""
        is_same = origin == self._origin if self._origin else is_continued
        if is_same:
            return _Store.SAME
        has_known_value = any(before.get(key) == kv for key, kv in stored.items())
        if origin in self._former_origins or has_known_value:
            return _Store.RESTORED
        return _Store.EMPTIED

    def _read_origin(self, client: EtcdClient) -> bytes:
        try:
            origin = client.get(self._keys.config_origin())
        except NotPermitted:
            return b""
        return origin.value if origin else b""

    def _warn(self) -> None:
        if names := self.names:
            log.warning(
                "the store was replaced by an empty one. This process keeps its values of %s%s until they "
                "are set or deleted, but new processes get the defaults",
                ", ".join(names[:_NAMES_LOGGED]),
                " and others" if names[_NAMES_LOGGED:] else "",
            )

    def forget(self, keys: Iterable[bytes]) -> None:
        """Stop keeping these keys, because they have been set or deleted."""
        if self.items:
            gone = set(keys)
            self.items = {key: kv for key, kv in self.items.items() if key not in gone}

    def deleted(self, client: EtcdClient) -> list[bytes]:
        """Return the kept keys that have been deleted since."""
        if not self.items:
            return []
        try:
            with as_reader(in_background=True):
                answer = client.prefix(self._keys.prefix("config-deleted"), keys_only=True)
        except JobguardError as error:
            log.debug("it is unknown whether kept values were deleted: %s", error)
            return []
        notes = {kv.key for kv in answer.kvs}
        return [key for key in self.items if self._keys.config_deleted(key) in notes]
