"""Turn records into the bytes in the store, and back.

Invariant: older and newer code read the same records. So a record begins with its version, and a field is
only ever added, with a default.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TypeVar

import msgspec

R = TypeVar("R", bound=msgspec.Struct)


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="v", tag=1):
    """A record in the store, which is a JSON object that begins with "v":1."""


def encode(record: Record) -> bytes:
    return msgspec.json.encode(record)


def decode(value: bytes, kind: type[R]) -> R:
    """Read a record. Raises ValidationError for an unknown version, and DecodeError for broken JSON."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from None


def decode_known(values: Iterable[bytes], kind: type[R]) -> Iterator[R]:
    """Read records, and leave out those that newer code has written."""
    for value in values:
        with suppress(msgspec.DecodeError):
            yield decode(value, kind)
