"""Build keys, and the compares and operations of the transactions that `Client.txn` sends."""

from functools import lru_cache
from urllib.parse import quote, unquote

from jobguard.errors import ConfigurationError
from jobguard.etcd import wire
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, TxnResponse, int64


def compare_created(key: str | bytes, revision: int) -> Compare:
    """Require that the key was created at `revision`, and not deleted or recreated since."""
    return Compare(target="CREATE", key=to_bytes(key), create_revision=int64(revision))


def compare_mod(key: str | bytes, revision: int) -> Compare:
    """Require that the key has not changed since `revision`."""
    return Compare(target="MOD", key=to_bytes(key), mod_revision=int64(revision))


def compare_value(key: str | bytes, value: str | bytes) -> Compare:
    """Require that the key exists and has this value."""
    return Compare(target="VALUE", key=to_bytes(key), value=to_bytes(value))


def compare_absent(key: str | bytes) -> Compare:
    """Require that the key does not exist."""
    return compare_created(key, 0)


def compare_present(key: str | bytes) -> Compare:
    """Require that the key exists."""
    return Compare(target="CREATE", result="GREATER", key=to_bytes(key))


def compare_none(first: str | bytes, end: str | bytes) -> Compare:
    """Require that no key exists from `first` up to `end`."""
    # The store requires create_revision 0 of each key in the range, which is false for a key that exists.
    return Compare(target="CREATE", key=to_bytes(first), range_end=to_bytes(end))


def put_op(key: str | bytes, value: str | bytes, lease: int = 0) -> RequestOp:
    """Return the operation that writes `key`, and attaches it to `lease` unless that is 0."""
    return RequestOp(
        request_put=wire.PutRequest(key=to_bytes(key), value=to_bytes(value), lease=int64(lease))
    )


def get_op(key: str | bytes, range_end: str | bytes = b"", limit: int = 0) -> RequestOp:
    """Return the operation that reads `key`, or all keys from `key` up to `range_end`."""
    return RequestOp(
        request_range=wire.RangeRequest(key=to_bytes(key), range_end=to_bytes(range_end), limit=int64(limit))
    )


def get_prefix_op(prefix: str | bytes, limit: int = 0) -> RequestOp:
    return get_op(prefix, prefix_end(prefix), limit)


def delete_op(key: str | bytes, range_end: str | bytes = b"") -> RequestOp:
    """Return the operation that deletes `key`, or all keys from `key` up to `range_end`."""
    return RequestOp(
        request_delete_range=wire.DeleteRangeRequest(key=to_bytes(key), range_end=to_bytes(range_end))
    )


def delete_prefix_op(prefix: str | bytes) -> RequestOp:
    return delete_op(prefix, prefix_end(prefix))


# The transactions of a task, or of sixty planned runs, name each key several times.
@lru_cache(maxsize=1024)
def namespaced_key(namespace: str, *parts: str) -> str:
    """Make a key in a namespace. The parts are percent-encoded, so they may hold slashes."""
    return "/".join(("/jobguard", segment(namespace), *map(segment, parts)))


@lru_cache(maxsize=1024)
def segment(name: str) -> str:
    """Percent-encode a name, so it can be one part of a key."""
    return quote(name, safe=":")


@lru_cache(maxsize=1024)
def name_of(segment: str) -> str:
    """Return the name that `segment` has encoded."""
    return unquote(segment)


def prefix_end(prefix: str | bytes) -> bytes:
    """Return the range_end for all keys that begin with `prefix`."""
    stem = to_bytes(prefix).rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def to_bytes(text: str | bytes) -> bytes:
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        return text.encode()
    # Without this check, None would be written as an empty value.
    if not isinstance(text, bytes | bytearray | memoryview):
        raise ConfigurationError(f"a key or value must be a string or bytes, not {type(text).__name__}")
    return bytes(text)


def ranges_read(answer: TxnResponse) -> list[tuple[KeyValue, ...]]:
    """Return the keys that each operation of a transaction has read. A write has read none."""
    return [part.response_range.kvs if part.response_range else () for part in answer.responses]


def keys_read(answer: TxnResponse) -> list[KeyValue | None]:
    """Return the key that each operation of a transaction has read, or None if it has found none."""
    return [only(kvs) for kvs in ranges_read(answer)]


def only(kvs: tuple[KeyValue, ...]) -> KeyValue | None:
    """Return the result of a read of one key."""
    return kvs[0] if kvs else None
