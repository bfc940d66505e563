"""Remember which calls of a configuration's callbacks are running, and which have failed.

A callback that reconnects to `db/host` raises. A later call for `db/timeout` succeeds, but the program is
still connected to the old host. So a failure stays until the same callback succeeds for the same topic.
"""

from collections.abc import Callable, Hashable

from jobguard.inputs.masking import error_text
from jobguard.system.event_loops import Ended

_FAILURE_MAX = 500
_FORKED = "it was forked while an on_change callback was running"


class Outcomes:
    """The calls in one process. A forked child has the state that its `parent`'s callbacks have left."""

    def __init__(self, parent: Outcomes | None, notify: Callable[[], None]) -> None:
        self._notify = notify
        self._running: dict[object, Hashable] = {}
        self._failures: dict[Hashable, str] = {}
        if parent is not None:
            self._failures = parent._failures | dict.fromkeys(list(parent._running.values()), _FORKED)

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    @property
    def failure(self) -> str:
        """The oldest failure that no success has made up for, or nothing."""
        return next(iter(list(self._failures.values())), "")

    def begin(self, topic: Hashable) -> Ended:
        """Note that a call begins. Returns the function that notes its end."""
        call = object()
        self._running[call] = topic

        def ended(error: BaseException | None) -> None:
            if error is None:
                self._failures.pop(topic, None)
            else:
                self._failures[topic] = f"an on_change callback raised {error_text(error)}"[:_FAILURE_MAX]
            # This comes last, so that a call never looks ended before its failure is known.
            del self._running[call]
            self._notify()

        return ended
