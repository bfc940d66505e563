"""One simulated machine: a process that may die at any moment, and a folder that outlives it."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from jobguard_store.config import NEW, NodeConfig
from jobguard_store.errors import DatabaseDamaged, OutcomeUnknown, Removed, StartupError, StoreError
from jobguard_store.node.node import Node
from tests.simulation.invariants import Broken
from tests.simulation.whole.loop import Loop
from tests.simulation.whole.network import delay
from tests.simulation.whole.writer import Disk

if TYPE_CHECKING:
    from tests.simulation.whole.world import World


STARTS_AGAIN_S = 1.0


class Gone(Exception):
    """The process died before it answered, so it is unknown what it did."""


REFUSED = (StoreError, ConnectionRefusedError)  # the request was certainly not carried out
UNKNOWN = (OutcomeUnknown, Gone, TimeoutError)


class Host:
    def __init__(self, world: World, name: str, cluster: str, state: str = NEW) -> None:
        self.name = name
        self.disk = Disk()
        self.node: Node | None = None
        self.retired = False  # the cluster refuses it for good, for a known reason
        self.lost: int | None = None  # the id of the member whose data it has lost
        self._world = world
        self._flags = {"initial_cluster": cluster, "initial_cluster_state": state}
        self._loop: Loop | None = None
        self._starting: asyncio.Task[Node]
        self._life: asyncio.Task[None]
        self._stopping: list[asyncio.Task[None]] = []
        self._lives = 0
        self._asked: dict[asyncio.Future[Any], None] = {}

    @property
    def _folder(self) -> Any:
        return self._world.folder / f"{self.name}.{self._lives}"

    def start(self) -> None:
        if self._loop is None and not self.retired:
            self._world.note("start", self.name)
            self._loop = Loop(self._world, self.name)
            self._world.loops.append(self._loop)
            config = NodeConfig.from_flags(
                name=self.name,
                data_dir=self._folder,
                listen_peer_urls=f"http://{self.name}:2380",
                snapshot_count=self._world.temper.snapshot_count,
                **self._flags,
            )
            self._starting = self._loop.create_task(Node.start(config))
            self._life = self._loop.create_task(self._live(self._starting, self._lives))

    async def _live(self, starting: asyncio.Task[Node], life: int) -> None:
        try:
            node = await starting
            if life == self._lives:
                self.node = node
            error: BaseException = await node.failed()
        except Exception as failure:  # noqa: BLE001 - _ended judges it
            error = failure
        self._world.clients.call_soon(self._ended, error, life)

    def _ended(self, error: BaseException, life: int) -> None:
        """Check that the process had a good reason to end by itself."""
        if life != self._lives:
            return
        self._world.note("ends", self.name, repr(error).replace(str(self._world.folder), ""))
        self.retired = (
            isinstance(error, Removed)
            or "was removed from the cluster" in str(error)
            or (self.lost is not None and "with data that is gone" in str(error))
        )
        refused = isinstance(error, StartupError) and not isinstance(error, DatabaseDamaged)
        if not self.retired and (self.node is not None or not refused):
            raise Broken(f"{self.name} ended by itself") from error
        self.kill()
        self._world.clients.call_later(STARTS_AGAIN_S, self.start)

    def kill(self, *, silently: bool = False) -> None:
        """End the process in the middle of its work. The next one finds what is on the disk now."""
        loop, before = self._loop, self._folder
        if loop is None:
            return
        self._world.note("dies", self.name)
        self._loop = self.node = None
        self._lives += 1
        if before.exists():
            shutil.copytree(before, self._folder, ignore=shutil.ignore_patterns("*-shm", "*.lock"))
        self._world.network.cut_off(loop, silently=silently)
        self._world.loops.remove(loop)
        self._world.forget(self.name)
        for answer in tuple(self._asked):
            self._answer(answer, Gone(self.name), None)
        # Close the dead process's files, in a folder that is not used any more.
        loop.run_dead(loop.create_task(_end(self._starting, self._life, self._stopping)))
        self._stopping = []
        shutil.rmtree(before, ignore_errors=True)
        for context in loop.surprises:
            if not isinstance(error := context.get("exception"), OSError):
                raise Broken(f"{self.name}: {context['message']}") from error

    def lose_data(self) -> None:
        """End the process and delete its folder. The next one has the same flags and no data."""
        assert self.node is not None
        self.lost = self.node.header().member_id
        self.kill()
        shutil.rmtree(self._folder)

    def stop(self) -> None:
        """Stop the node as SIGTERM does, and start it again."""
        loop, node, life = self._loop, self.node, self._lives
        if loop is None or node is None:
            return

        async def stop() -> None:
            await node.hand_over()
            await node.stop()
            self._world.clients.call_soon(stopped)

        def stopped() -> None:
            if life == self._lives:
                self.kill()
                self.start()

        stopping = self._stopping
        loop.call_soon(lambda: stopping.append(loop.create_task(stop())))

    def pause(self, seconds: float) -> None:
        if self._loop is not None:
            self._loop.free_at = self._world.now + seconds

    # -- For clients, which wait on a loop of their own

    async def ask[T](self, work: Callable[[Node], Awaitable[T]], within: float) -> T:
        """Have the node do `work`, and return the answer. Raises REFUSED, UNKNOWN."""
        await asyncio.sleep(delay(self._world.clients.random))
        loop, node = self._loop, self.node
        if loop is None or node is None:
            raise ConnectionRefusedError(self.name)
        answer: asyncio.Future[T] = self._world.clients.create_future()
        self._asked[answer] = None
        tasks: list[asyncio.Task[None]] = []

        async def run() -> None:
            error, result = None, None
            try:
                result = await work(node)
            except Exception as failure:  # noqa: BLE001 - the client gets it
                error = failure
            self._world.clients.call_soon(self._answer, answer, error, result)

        loop.call_soon(lambda: tasks.append(loop.create_task(run())))
        try:
            async with asyncio.timeout(within):
                return await answer
        finally:
            self._asked.pop(answer, None)
            loop.call_soon(lambda: [task.cancel() for task in tasks])

    def _answer(self, answer: asyncio.Future[Any], error: BaseException | None, result: Any) -> None:
        if answer.done():
            return
        if error is None:
            answer.set_result(result)
        else:
            answer.set_exception(error)


async def _end(
    starting: asyncio.Task[Node], life: asyncio.Task[None], stopping: list[asyncio.Task[None]]
) -> None:
    with contextlib.suppress(Exception):
        node = await starting
        life.cancel()
        await node.stop()
        await asyncio.gather(*stopping)  # if one of these came first, it closes the files
