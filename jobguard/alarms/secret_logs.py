"""Keep secret URLs out of the logs of the libraries that call them.

At the level DEBUG, urllib3 logs the path of each request, and Apprise logs URLs and payloads. Their records
are dropped while jobguard calls them. The application's own use of these libraries is logged as usual.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_OURS = "jobguard"
_dropped: ContextVar[list[logging.LogRecord] | None] = ContextVar("dropped log records", default=None)


@contextmanager
def libraries_silenced() -> Iterator[list[logging.LogRecord]]:
    """Drop what libraries log in this thread, and yield the list that collects those records."""
    # A filter does not apply to a logger's children. And Apprise's plugins use many other libraries.
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.partition(".")[0] != _OURS:
            logger.addFilter(_unless_silenced)
    dropped: list[logging.LogRecord] = []
    token = _dropped.set(dropped)
    try:
        yield dropped
    finally:
        _dropped.reset(token)


def _unless_silenced(record: logging.LogRecord) -> bool:
    dropped = _dropped.get()
    if dropped is not None:
        dropped.append(record)
    return dropped is None
