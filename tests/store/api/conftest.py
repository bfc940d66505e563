"""Run a node inside the test's process, so that tests see what a client gets and what the node holds."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
import uvloop

from jobguard_store.api.server import Server, bind, serve
from jobguard_store.config import NodeConfig
from jobguard_store.node.node import Node
from tests.harness.gateway import Gateway
from tests.harness.patience import ANSWER_S
from tests.harness.ports import free_ports
from tests.harness.stores import eventually


class Inside:
    """A node and its server, on an event loop in a thread of its own."""

    def __init__(self, directory: Path) -> None:
        client, peer = free_ports(2)
        self.url = f"http://127.0.0.1:{client}"
        self.config = NodeConfig.from_flags(
            data_dir=directory,
            listen_client_urls=self.url,
            listen_peer_urls=f"http://127.0.0.1:{peer}",
            heartbeat_interval=40,
            election_timeout=400,
        )
        self.loop = uvloop.new_event_loop()
        self.surprises: list[Any] = []
        self.loop.set_exception_handler(lambda _, context: self.surprises.append(context))
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        self.node = self.run(Node.start(self.config))
        self.server: Server = self.run(serve(self.node, self.config, bind(self.config)))
        eventually(lambda: self.see(lambda: self.node.has_leader), what="a leader")

    def run[T](self, work: Coroutine[Any, Any, T], within: float = ANSWER_S) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(within)

    def see[T](self, look: Callable[[], T]) -> T:
        """Call `look` on the node's own loop."""

        async def looking() -> T:
            return look()

        return self.run(looking())

    def watchers(self) -> int:
        """Count the node's watch subscriptions."""
        return self.see(lambda: len(self.node._replica.state.watchers._all))

    def stop(self) -> None:
        try:
            try:
                self.run(self.server.stop())
            finally:  # or the node's threads would keep pytest from ending
                self.run(self.node.stop())
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(ANSWER_S)
        self.loop.close()  # only now, because it hangs while a server still listens
        assert self.surprises == []


@pytest.fixture(scope="module")
def inside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Inside]:
    node = Inside(tmp_path_factory.mktemp("node"))
    yield node
    node.stop()


@pytest.fixture
def gateway(inside: Inside) -> Iterator[Gateway]:
    """A client of the node, after all keys and leases have been deleted."""
    with Gateway(inside.url) as gateway:
        gateway.ok("/v3/kv/deleterange", {"key": "AA==", "range_end": "AA=="})
        for lease in gateway.ok("/v3/lease/leases").get("leases", ()):
            gateway.ok("/v3/lease/revoke", lease)
        yield gateway
