"""Say where the store keeps a configuration's values, and how large a change may be."""

from collections.abc import Iterator
from contextlib import contextmanager

from jobguard.errors import ConfigurationError, ServerError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.runs.keys import Keys

VALUES_MAX = 64
"""A transaction has 128 operations by default, and each value needs a second one for its audit entry."""

_TOO_MANY = f"one change can have {VALUES_MAX} values, and a type that uses `update` 127 fields"
_TOO_LARGE = (
    "the values of one change can have about 450 kB, because the history keeps the old and the new ones. "
    "jobguard.Config keeps no history, and can write or delete a value of 1.5 MB"
)
# The store's refusals have no codes of their own. Their texts are part of etcd's API.
_LIMITS = {
    "etcdserver: too many operations": _TOO_MANY,
    "etcdserver: request is too large": _TOO_LARGE,
    "message larger than max": _TOO_LARGE,
}


@contextmanager
def explained_limits(what: str, advice: str = "") -> Iterator[None]:
    """Explain why a change is too large. The store decides that, because its limits can be raised."""
    try:
        yield
    except ServerError as error:
        for refusal, limit in _LIMITS.items():
            if refusal in error.text:
                then = advice or ("Change fewer at a time" if limit is _TOO_MANY else "")
                raise ServerError(
                    error.code, f"{what} was not changed: {limit}{then and '. '}{then}"
                ) from error
        raise


def trimmed_prefix(prefix: str) -> str:
    """Return the prefix without slashes around it. Raises ConfigurationError if it is no text."""
    if not isinstance(prefix, str):
        raise ConfigurationError(f"the prefix of a configuration must be a string, not {prefix!r}")
    return prefix.strip("/")


def root_key(client: EtcdClient, prefix: str) -> str:
    """Return what the keys of all values below `prefix` begin with."""
    return client.key("config", *(prefix.split("/") if prefix else ())) + "/"


def config_key(keys: Keys, key: str) -> bytes:
    return keys.key("config", *key.split("/"))


def group_key(keys: Keys, prefix: str) -> bytes:
    """Return what the keys of all values below `prefix` begin with."""
    return config_key(keys, f"{prefix}/") if prefix else keys.prefix("config")


def config_name(keys: Keys, kv: KeyValue) -> str:
    return "/".join(keys.parts(kv.key)[1:])
