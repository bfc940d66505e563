"""Remember which calls of a configuration's callbacks are running, and which have failed.

A callback that reconnects to `db/host` raises. A later call for `db/timeout` succeeds, but the program is
still connected to the old host. So a failure stays until the same callback succeeds for the same key.
"""

from collections.abc import Callable
from typing import NamedTuple

from jobguard.system.event_loops import AwaitedCallback, Ended

_FAILURE_MAX = 500
_FORKED = "it was forked while an on_change callback was running"


class Topic(NamedTuple):
    """What a call is about. `key` is empty for a typed configuration, whose callbacks get all values."""

    callback: AwaitedCallback
    key: str


class Outcomes:
    """The calls in one process. A forked child has the state that its `parent`'s callbacks have left."""

    def __init__(self, parent: Outcomes | None, notify: Callable[[], None]) -> None:
        self._notify = notify
        self._running: dict[object, Topic] = {}
        self._failures: dict[Topic, str] = {}
        if parent is not None:
            self._failures = parent._failures | dict.fromkeys(list(parent._running.values()), _FORKED)

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    @property
    def failures(self) -> dict[str, str]:
        """For each key, the oldest failure that no success has made up for."""
        by_key: dict[str, str] = {}
        for topic, failure in self._failures.copy().items():
            by_key.setdefault(topic.key, failure)
        return by_key

    def has_failed(self, topic: Topic) -> bool:
        return topic in self._failures

    def begin(self, topic: Topic, text_of: Callable[[BaseException], str]) -> Ended:
        """Note that a call begins. Returns the function that notes its end."""
        call = object()
        self._running[call] = topic

        def ended(error: BaseException | None) -> None:
            if error is None:
                self._failures.pop(topic, None)
            else:
                self._failures[topic] = f"an on_change callback raised {text_of(error)}"[:_FAILURE_MAX]
            # This comes last, so that a call never looks ended before its failure is known.
            del self._running[call]
            self._notify()

        return ended
