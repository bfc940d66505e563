"""Give each answer the present date, because clients compare their clocks to it.

Uvicorn renews the date with a timer. After a pause of the process, its first answers would have an old one.
"""

import time
from email.utils import formatdate
from functools import lru_cache

from uvicorn.server import ServerState


class DatedState(ServerState):
    """The state of uvicorn's server, from which each request takes the headers that all answers have."""

    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        return _headers(int(time.time()))

    @default_headers.setter
    def default_headers(self, _: object) -> None: ...


@lru_cache(maxsize=1)
def _headers(second: int) -> list[tuple[bytes, bytes]]:
    return [(b"date", formatdate(second, usegmt=True).encode())]
