"""Turn records into the bytes in the store, and back.

Invariant: older and newer code read the same records. So a record begins with its version, and a field is
only ever added, with a default.

Invariant: a record that cannot be read hides no other. Code that only looks at records uses `readable`. Code
that would overwrite one uses `decode`, which raises, because an unreadable record is not a missing one.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime

import msgspec

from jobguard.etcd.wire import KeyValue


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="v", tag=1):
    """A record in the store, which is a JSON object that begins with "v":1."""


def encode(record: Record) -> bytes:
    return msgspec.json.encode(record, enc_hook=_date_as_text)


def _date_as_text(value: object) -> str:
    """Encode a subclass of datetime, such as freezegun's. msgspec knows only the class itself."""
    if not isinstance(value, datetime):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return value.isoformat()


def decode[R: msgspec.Struct](value: bytes, kind: type[R]) -> R:
    """Read a record. Raises ValidationError for an unknown version, and DecodeError for broken JSON."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from None


def decode_if_readable[R: msgspec.Struct](value: bytes, kind: type[R]) -> R | None:
    """Read a record. Return None if it is damaged, or if newer code has written it."""
    try:
        return decode(value, kind)
    except msgspec.DecodeError:
        return None


def readable[R: msgspec.Struct](kvs: Iterable[KeyValue | None], kind: type[R]) -> Iterator[R]:
    """Yield the records of these keys, except those that are missing or cannot be read."""
    return (record for kv in kvs if kv and (record := decode_if_readable(kv.value, kind)) is not None)


def first_readable[R: msgspec.Struct](kvs: Iterable[KeyValue | None], kind: type[R]) -> R | None:
    return next(readable(kvs, kind), None)
