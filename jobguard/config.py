"""Live configuration: change a value once, and every host sees it without a restart.

Values are stored as JSON. Anything else, such as bare text written with `etcdctl`, is read as text. A name
may be a path such as "db/host".
"""

from collections.abc import Callable, Hashable, ItemsView, Iterator, MutableMapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from jobguard.client import Client, shared
from jobguard.etcd.txn import segment
from jobguard.etcd.wire import KeyValue
from jobguard.live_config.config_mirror import ConfigMirror
from jobguard.live_config.outcomes import Topic
from jobguard.live_config.reader import Subscription
from jobguard.live_config.storage import explained_limits, root_key, trimmed_prefix
from jobguard.live_config.values import read_value, write_value
from jobguard.locking.late_settings import store_choice
from jobguard.runs.keys import Keys


@dataclass(frozen=True, slots=True)
class _Values:
    """A configuration's values in one store and namespace. Their keys begin with `root`."""

    root: str
    mirror: ConfigMirror

    def key(self, name: str) -> str:
        return self.root + "/".join(segment(part) for part in name.split("/"))

    def name(self, key: bytes) -> str:
        return unquote(key.decode(errors="replace").removeprefix(self.root))


class Config(MutableMapping[str, Any]):
    """The configuration values below `prefix`, as a dict. It connects at its first use.

    Reads come from memory, also while the store cannot be reached. When a write returns, later reads in this
    process see the new value.
    """

    def __init__(self, prefix: str, client: Client | None = None) -> None:
        self.prefix = trimmed_prefix(prefix)
        self._given_client = client
        self._by_store_and_root: dict[tuple[tuple[str, ...], str], _Values] = {}
        # This spares each read the reading of all settings.
        self._by_choice: dict[Hashable, _Values] = {}

    def __repr__(self) -> str:
        return f"Config({self.prefix!r})"

    def __getstate__(self) -> dict[str, Any]:
        """A copy in another process follows the store by itself, and has no callbacks."""
        return vars(self) | {"_by_store_and_root": {}, "_by_choice": {}}

    @property
    def client(self) -> Client:
        """The client that was passed in, or else `jobguard.client()`."""
        return self._given_client or shared()

    def key(self, name: str) -> str:
        """Return the store's key for the value called `name`."""
        return self._values().key(name)

    def __getitem__(self, name: str) -> Any:
        try:
            return read_value(self._values().mirror[self.key(name).encode()].value)
        except KeyError:
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        """Write a value. After Unavailable or OutcomeUnknown it is safe to write the same again."""
        if not name:
            raise KeyError("a configuration value needs a name")
        client, values = self._look_up()
        with explained_limits(f"{self.prefix}/{name}".lstrip("/")):
            answer = client.put(self.key(name), write_value(value))
        values.mirror.wait_for(answer.revision, client.timeout)

    def __delitem__(self, name: str) -> None:
        client, values = self._look_up()
        key = self.key(name).encode()
        answer = client.delete(key)
        if answer.deleted:
            values.mirror.wait_for(answer.revision, client.timeout)
        elif values.mirror.is_kept(key):
            client.put(Keys(client.namespace).config_deleted(key), b"")
            values.mirror.wait_until_deleted(key, client.timeout)
        else:
            raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        values = self._values()
        return iter(sorted(map(values.name, values.mirror.snapshot())))

    def __len__(self) -> int:
        return len(self._values().mirror)

    def items(self) -> ItemsView[str, Any]:
        """Return the names and values. A loop over them sees one revision, so never half of a change."""
        return _Items(self)

    def on_change[OnChange: Callable[[str, Any], object]](self, callback: OnChange) -> OnChange:
        """Call `callback(name, value)` after each change by any host. The value is None if it was deleted.

        One thread makes all the calls, one after the other. A forked child makes them, too. An `async def`
        runs on the event loop that added it. `on_change` can be used as a decorator.
        """
        values = self._values()
        awaited = values.mirror.reported(callback)

        def changed(key: bytes, kv: KeyValue | None) -> None:
            topic = Topic(awaited, values.mirror.whole_key(key))
            values.mirror.call(topic, values.name(key), None if kv is None else read_value(kv.value))

        values.mirror.on_change(changed)
        return callback

    def close(self) -> None:
        """Stop following the store until the next use."""
        self._by_choice.clear()
        for values in self._by_store_and_root.values():
            values.mirror.close()

    def _choice(self) -> Hashable:
        # A subclass may choose the client itself, for example by tenant, and a test may patch it.
        if self._given_client is None and type(self).client is _CLIENT_OF_SETTINGS:
            return self.prefix, store_choice()
        client = self.client
        return self.prefix, client.urls, client.namespace

    def _values(self) -> _Values:
        return self._by_choice.get(self._choice()) or self._look_up()[1]

    def _look_up(self) -> tuple[Client, _Values]:
        """Read all settings, and have later reads use the store and the namespace that they name."""
        # The choice comes first, so that a change by another thread is noticed at the next read.
        choice = self._choice()
        client = self.client
        root = root_key(client, self.prefix)
        where = (client.urls, root)
        if where not in self._by_store_and_root:
            mirror = ConfigMirror(client, root, Subscription(self.prefix))
            self._by_store_and_root.setdefault(where, _Values(root, mirror))
        self._by_choice[choice] = values = self._by_store_and_root[where]
        return client, values


_CLIENT_OF_SETTINGS = Config.client


class _Items(ItemsView[str, Any]):
    _mapping: Config

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        # A subclass may convert or decrypt what it reads.
        if type(self._mapping).__getitem__ is not Config.__getitem__:
            return super().__iter__()
        values = self._mapping._values()
        stored = {values.name(key): kv for key, kv in values.mirror.snapshot().items()}
        return ((name, read_value(stored[name].value)) for name in sorted(stored))
