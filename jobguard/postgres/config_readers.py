"""Mark the requests of a configuration's reader, which must cost the application's database little.

A reader never creates the schema, which would make a restore fail. And what readers do in the background
takes turns on one connection, because all of a site's processes do it at the same moment, after a change.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

is_of_reader = ContextVar("request of a reader", default=False)
is_in_background = ContextVar("request that no program waits for", default=False)


@contextmanager
def as_reader(*, in_background: bool) -> Iterator[None]:
    """Mark this thread's requests. The block must not call the program's code, which may want to write."""
    with is_of_reader.set(True), is_in_background.set(in_background):
        yield
