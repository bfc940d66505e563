"""Put a server at a distance: a relay on loopback that delays TCP, and can fail as a firewall does."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from tests.harness.patience import PATIENCE_S
from tests.harness.ports import free_ports

_ACCEPT_ROUNDS = 10


@dataclass(eq=False)
class _Connection:
    """A connection that `is_forgotten` stays open, and carries nothing."""

    ends: list[asyncio.StreamWriter]
    is_forgotten: bool


class Distance:
    """Leads from `port` to a server's port. A round trip takes `round_trip_s`, and so does connecting.

    While the server refuses connections, so does the relay. Without `admits_new`, each new connection is
    forgotten at once. `opened` counts the connections.
    """

    def __init__(self, target: int, round_trip_s: float) -> None:
        self.round_trip_s = round_trip_s
        self.admits_new = True
        self.opened = 0
        self._target = target
        self._connections: set[_Connection] = set()
        self._loop = asyncio.new_event_loop()
        (self.port,) = free_ports(1)
        self._loop.run_until_complete(self._listen())
        self._thread = threading.Thread(target=self._loop.run_forever, name="distance", daemon=True)
        self._thread.start()

    def url(self, near: str) -> str:
        return near.replace(f":{self._target}", f":{self.port}")

    def forget(self) -> None:
        """Carry nothing more on the present connections, and close none of them."""
        for connection in list(self._connections):
            connection.is_forgotten = True

    def cut(self, *, only_forgotten: bool = False) -> None:
        asyncio.run_coroutine_threadsafe(self._cut(only_forgotten), self._loop).result(PATIENCE_S)

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(PATIENCE_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(PATIENCE_S)
        self._loop.close()

    # --- on the loop ---

    async def _listen(self) -> None:
        self._server = await asyncio.start_server(self._carry, "127.0.0.1", self.port)

    async def _connect(
        self, client: asyncio.StreamWriter
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            return await asyncio.open_connection("127.0.0.1", self._target)
        except ConnectionRefusedError:
            client.transport.abort()
            if self._server.is_serving():
                self._server.close()
                await self._wait_for_server()
                await self._listen()
            raise

    async def _wait_for_server(self) -> None:
        while True:
            with suppress(OSError):
                _, server = await asyncio.open_connection("127.0.0.1", self._target)
                server.transport.abort()
                return
            await asyncio.sleep(0.2)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.opened += 1
        connection = _Connection([writer], is_forgotten=not self.admits_new)
        self._connections.add(connection)
        try:
            with suppress(OSError, asyncio.CancelledError):
                await asyncio.sleep(self.round_trip_s)
                replies, server = await self._connect(writer)
                connection.ends.append(server)
                await asyncio.gather(
                    self._delay(reader, server, connection), self._delay(replies, writer, connection)
                )
        finally:
            self._connections.discard(connection)
            for end in connection.ends:
                end.transport.abort()

    async def _delay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: _Connection
    ) -> None:
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(1000)

        async def take() -> None:
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    await under_way.put((self._loop.time() + self.round_trip_s / 2, data))
            await under_way.put((self._loop.time() + self.round_trip_s / 2, b""))

        async def hand_over() -> None:
            while True:
                due, data = await under_way.get()
                await asyncio.sleep(due - self._loop.time())
                if not data:
                    break
                if not (connection.is_forgotten or writer.is_closing()):
                    writer.write(data)
            if not connection.is_forgotten:
                writer.close()

        await asyncio.gather(take(), hand_over())

    async def _cut(self, only_forgotten: bool) -> None:
        for connection in self._connections:
            if connection.is_forgotten or not only_forgotten:
                for end in connection.ends:
                    end.transport.abort()

    async def _close(self) -> None:
        # asyncio leaks a connection that it has accepted, unless `_carry` gets it. That takes a few rounds.
        for listener in self._server.sockets:
            self._loop.remove_reader(listener.fileno())
        for _ in range(_ACCEPT_ROUNDS):
            await asyncio.sleep(0)
        self._server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextmanager
def distant(url: str, round_trip_s: float) -> Iterator[Distance]:
    """Put the server of this URL at a distance."""
    port = urlsplit(url).port
    assert port, url
    distance = Distance(port, round_trip_s)
    try:
        yield distance
    finally:
        distance.close()
