"""Decide to which node of the broker this process connects, if `broker_url` lists several.

The nodes are tried in the order of `broker_url`, but a node that has just failed comes last.

A beat must also send where the workers listen, because the nodes may be Redis servers that share no data. If
a server cuts its connections, the workers move to the next one, and stay there. If it only stalls, they wait
for it. So a beat keeps a *home* node, which it leaves as they do. Whenever it may be wrong about that, it
looks for the workers (beat/send/scout.py).
"""

import math
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

_SET_BACK_S = 60.0


class BrokerNodes:
    """What this process knows about the nodes of one broker. All threads share it.

    `is_followed` is set in a process that looks for the workers. `are_workers_in_doubt` says that it should.
    """

    def __init__(self, urls: Sequence[str], *, share_data: bool) -> None:
        self.urls = urls
        self.home = urls[0]
        self.is_followed = False
        self.are_workers_in_doubt = False
        self._share_data = share_data
        self._failed_at: dict[str, float] = {}
        self._stalled: set[str] = set()
        self._left_by_workers: set[str] = set()

    def candidates(self) -> Iterator[str]:
        """Yield the nodes to try. The caller notes each failure before it asks for the next node."""
        for url in sorted(self.urls, key=self._rank):
            if url == self.home or not self._waits_for_home():
                yield url

    def should_leave(self, url: str) -> bool:
        """Return whether a working connection to this node should move to the home node."""
        return self.is_followed and url != self.home

    def may_have_workers(self, url: str) -> bool:
        """Return whether workers would use this node if it works. This is for lack of remote control."""
        return url == self.home or url not in self._left_by_workers

    @property
    def data_at(self) -> str:
        """Where this process's messages lie: at the home node, or at no particular one."""
        return "" if self._share_data else self.home

    def note_failure(self, url: str, *, has_stalled: bool) -> None:
        self._failed_at[url] = time.monotonic()
        if has_stalled:
            self._stalled.add(url)
        else:
            self._stalled.discard(url)
            self._left_by_workers.add(url)
        self.are_workers_in_doubt = True

    def note_success(self, url: str) -> None:
        self._failed_at.pop(url, None)
        self._stalled.discard(url)

    def move_home(self, url: str) -> None:
        if self.is_followed:
            self.home = url
            self._left_by_workers.discard(url)

    def _rank(self, url: str) -> tuple[float, bool]:
        failed_at = self._failed_at.get(url, -math.inf)
        is_set_back = time.monotonic() - failed_at < _SET_BACK_S
        return failed_at if is_set_back else -math.inf, url != self.home

    def _waits_for_home(self) -> bool:
        return self.is_followed and self.home in self._stalled and not self._share_data


_known: dict[tuple[str, ...], BrokerNodes] = {}


def nodes_of(connection: Any) -> BrokerNodes:
    """Return the nodes of a new kombu connection, in the order of `broker_failover_strategy`.

    A lone node's URL is empty.
    """
    urls = connection.alt
    # Sentinel's URLs are not nodes of the broker, and its client tries them all by itself.
    if len(urls) < 2 or connection.transport_cls == "sentinel":
        return BrokerNodes([""], share_data=True)
    ordered = list(dict.fromkeys([urls[0], *islice(connection.cycle, len(urls)), *urls]))
    nodes = BrokerNodes(ordered, share_data=connection.transport.driver_type != "redis")
    return _known.setdefault(tuple(urls), nodes)
