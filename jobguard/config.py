"""Live configuration: change a value once, and every host sees it without a restart.

Values are stored as JSON. Anything else, such as bare text written with `etcdctl`, is read as text. A name
may be a path such as "db/host".
"""

from collections.abc import Callable, Iterator, MutableMapping
from typing import Any
from urllib.parse import unquote

import msgspec

from jobguard.client import Client, shared
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import segment
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.harmful_text import TooDeep, encode_json, read_json
from jobguard.mirror import Mirror
from jobguard.typed_config import read_value, root_key, trimmed_prefix

OnChange = Callable[[str, Any], None]


class Config(MutableMapping[str, Any]):
    """The configuration values below `prefix`, as a dict. It connects at its first use.

    Reads come from memory, also while the store cannot be reached. When a write returns, later reads in this
    process see the new value.
    """

    def __init__(self, prefix: str, client: Client | None = None) -> None:
        self.prefix = trimmed_prefix(prefix)
        self._given_client = client
        # Mirrors are kept by their key prefix, which depends on the client's namespace.
        self._mirrors: dict[str, Mirror] = {}

    def __repr__(self) -> str:
        return f"Config({self.prefix!r})"

    @property
    def client(self) -> Client:
        """The client that was passed in, or else `jobguard.client()`."""
        return self._given_client or shared()

    def key(self, name: str) -> str:
        """Return the store's key for the value called `name`."""
        return self._root() + "/".join(segment(part) for part in name.split("/"))

    def __getitem__(self, name: str) -> Any:
        try:
            return read_value(self._live()[self.key(name).encode()].value)
        except KeyError:
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        """Write a value. After Unavailable or OutcomeUnknown it is safe to write the same again."""
        if not name:
            raise KeyError("a configuration value needs a name")
        mirror = self._live()
        answer = self.client.put(self.key(name), write_value(value))
        mirror.wait_for(answer.revision, self.client.timeout)

    def __delitem__(self, name: str) -> None:
        mirror = self._live()
        answer = self.client.delete(self.key(name))
        if not answer.deleted:
            raise KeyError(name)
        mirror.wait_for(answer.revision, self.client.timeout)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._name(key) for key in self._live().snapshot()))

    def __len__(self) -> int:
        return len(self._live())

    def on_change(self, callback: OnChange) -> OnChange:
        """Call `callback(name, value)` after each change by any host. The value is None if it was deleted.

        One thread makes all the calls, one after the other. A forked child makes them, too.
        `on_change` can be used as a decorator.
        """

        def changed(key: bytes, kv: KeyValue | None) -> None:
            callback(self._name(key), None if kv is None else read_value(kv.value))

        self._live().on_change(changed)
        return callback

    def close(self) -> None:
        """Stop following the store until the next use."""
        for mirror in self._mirrors.values():
            mirror.close()

    def _live(self) -> Mirror:
        root = self._root()
        if root not in self._mirrors:
            self._mirrors.setdefault(root, Mirror(self.client, root))
        return self._mirrors[root]

    def _root(self) -> str:
        return root_key(self.client, self.prefix)

    def _name(self, key: bytes) -> str:
        return unquote(key.decode(errors="replace").removeprefix(self._root()))


def write_value(value: Any) -> bytes:
    """Encode a value for the store. Raises TypeError if JSON cannot express it."""
    return encode_json(value)


def editable_text(value: Any) -> str:
    """Return a value as text that a person can edit, and that `read_value` turns back into the same value.

    A string has quotes only if it would otherwise be read as another value, as "5" or " a " would.
    """
    text = value.strip().replace("\r", "") if isinstance(value, str) else ""
    if text and text == value == read_value(text.encode()):
        return text
    return msgspec.json.format(write_value(value), indent=2).decode()


def typed_value(text: str) -> Any:
    """Read a value that an operator has typed. What is not JSON is text. Raises ConfigurationError."""
    try:
        return read_json(text.encode())
    except UnicodeEncodeError:
        raise ConfigurationError("the value must be valid UTF-8: check your terminal's encoding") from None
    except msgspec.DecodeError:
        return text


def operators_value(stored: bytes) -> Any:
    """Decode a stored value for operators. A value that is nested too deeply for that is shown as text."""
    try:
        return read_json(stored)
    except (msgspec.DecodeError, UnicodeDecodeError, TooDeep):
        return stored.decode(errors="replace")
