"""Keys and values that uWSGI's workers pass on to the workers that replace them.

A new worker is forked from the master, which knows only the values of the site's start.
"""

from collections.abc import Mapping

from jobguard.etcd.wire import KeyValue, RangeResponse, decode, encode
from jobguard.system.shared_bytes import SharedBytes

_SHARED_BYTES_MAX = 4 * 2**20
"""The largest copy that uWSGI's workers share. Only the pages that it fills take memory."""


class WorkersCopy:
    """The items that any of uWSGI's workers has kept last. Create it before they are forked."""

    def __init__(self) -> None:
        self._shared = SharedBytes(_SHARED_BYTES_MAX)

    def keep(self, items: Mapping[bytes, KeyValue]) -> None:
        # All workers write a change at about the same time. Sorting lets them write the same bytes.
        self._shared.write(encode(RangeResponse(kvs=tuple(items[key] for key in sorted(items)))))

    def read(self) -> dict[bytes, KeyValue] | None:
        kept = self._shared.read()
        return {kv.key: kv for kv in decode(kept, RangeResponse).kvs} if kept else None
