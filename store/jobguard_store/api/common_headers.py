"""Give each answer the present date, and the addresses of the cluster's members.

Clients compare their clocks to the date. Uvicorn renews it with a timer, so after a pause of the process its
first answers would have an old one. Clients turn to the members when all their own endpoints fail.
"""

import time
from email.utils import formatdate
from urllib.parse import quote

from uvicorn.server import ServerState

from jobguard_store.node.node import Node


class CommonHeaders(ServerState):
    """The state of uvicorn's server, from which each request takes the headers that all answers have."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node
        self._second = 0
        self._headers: list[tuple[bytes, bytes]] = []

    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        if (second := int(time.time())) != self._second:
            date = formatdate(second, usegmt=True).encode()
            self._second, self._headers = second, [(b"date", date), (b"jobguard-members", self._members())]
        return self._headers

    @default_headers.setter
    def default_headers(self, _: object) -> None: ...

    def _members(self) -> bytes:
        members = self._node.members()
        # A lone node has no other member to offer.
        urls = [
            quote(url, safe=":/[]%") for member in members for url in member.client_urls if len(members) > 1
        ]
        return " ".join([f"{self._node.header().cluster_id:x}", *urls]).encode()
