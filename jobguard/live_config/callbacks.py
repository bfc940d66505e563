"""Call a mirror's callbacks, and remember which items they have heard of.

A follower can miss changes, as between a fork and the child's first read. It then compares its items with the
remembered ones, and the callbacks get one call for each key that differs.
"""

import logging
import threading
from collections.abc import Callable

from jobguard.etcd.wire import KeyValue

log = logging.getLogger("jobguard.mirror")

Items = dict[bytes, KeyValue]
OnChange = Callable[[bytes, KeyValue | None], object]


class ChangeCallbacks:
    """The callbacks as one process sees them.

    - `functions` is the mirror's own list, so it also has the callbacks that are added later.
    - `reported` has the items of the latest calls, which may still be running.
    - `finished` has the items of the latest calls that have returned. `changed` is notified of them.
    """

    def __init__(self, functions: list[OnChange], reported: Items, changed: threading.Condition) -> None:
        self.functions = functions
        self.reported = reported
        self.finished: Items | None = None
        self._changed = changed

    def report_differences(self, items: Items) -> None:
        gone = [(key, None) for key in self.reported if key not in items]
        new = [(key, kv) for key, kv in items.items() if self.reported.get(key) != kv]
        self.report([*gone, *new], items)

    def report(self, changes: list[tuple[bytes, KeyValue | None]], items: Items) -> None:
        """Call the callbacks for the `changes` that have led to `items`."""
        self.reported = items
        for key, kv in changes:
            for callback in list(self.functions):
                try:
                    callback(key, kv)
                except BaseException:
                    # Catch SystemExit too, which would silently end this thread alone.
                    log.exception("a callback for the change of %r failed", key)
        with self._changed:
            self.finished = self.reported
            self._changed.notify_all()
