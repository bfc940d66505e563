"""Handle watch requests. Each is a stream with many watchers, which can start at different revisions.

A watcher's task takes events from its subscription, sends them, and waits until the client has taken them. So
a slow client delays only itself. Events that it has not taken yet wait in the subscription, never here.

Invariant: for each watcher the client gets `created`, then each event once, in order of revisions, and then
at most one `canceled`.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api import responses
from jobguard_store.api.http_exchange import Exchange
from jobguard_store.api.responses import header
from jobguard_store.errors import (
    Compacted,
    InvalidAuthToken,
    OutcomeUnknown,
    PermissionDenied,
    StoreError,
    UserEmpty,
)
from jobguard_store.machine.results import ChangeEvent
from jobguard_store.serving.watches import Subscription

if TYPE_CHECKING:
    from jobguard_store.node.node import Node

# Messages about all watchers, or about a watcher that was not created, have this id.
NO_WATCHER = -1
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE = "mvcc: watcher range is empty"
NOT_PERMITTED = f"rpc error: code = PermissionDenied desc = {PermissionDenied.text}"
MESSAGE_BYTES = 1536 * 1024
PROGRESS_INTERVAL_S = 600.0
PROGRESS_POLL_S = 0.05
PULSE_S = 1.0
# Requests handled before other tasks may run. Creating or closing a watcher takes up to 0.1 ms.
REQUESTS_IN_A_ROW = 8


async def watch(node: Node, exchange: Exchange) -> None:
    await WatchStream(node, exchange).run()


class Watcher:
    __slots__ = ("busy", "idle_since", "request", "subscription", "tasks", "watch_id")

    def __init__(self, watch_id: int, request: wire.WatchCreateRequest, subscription: Subscription) -> None:
        self.watch_id = watch_id
        self.request = request
        self.subscription = subscription
        self.tasks: list[asyncio.Task[None]] = []
        # A watcher is busy from taking events until it has sent them.
        self.busy = False
        self.idle_since = asyncio.get_running_loop().time()

    def progress(self) -> int | None:
        """Return the revision up to which all events have been sent, or None while some are being sent."""
        return None if self.busy else self.subscription.progress()


class WatchStream:
    """All watchers of one HTTP request."""

    def __init__(self, node: Node, exchange: Exchange) -> None:
        self._node = node
        self._exchange = exchange
        self._watchers: dict[int, Watcher] = {}
        self._next_id = 0
        # This counts the progress requests that are not answered yet.
        self._progress_due = 0
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Handle the client's requests until the stream ends. Raises the error that ended it."""
        try:
            async with self._group:
                taken = 0
                async for request in self._exchange.messages(wire.WatchRequest):
                    await self._handle(request)
                    taken += 1
                    if taken % REQUESTS_IN_A_ROW == 0:
                        await self._node.give_way()
                await self._exchange.disconnected()
        except BaseExceptionGroup as failures:
            raise failures.exceptions[0] from None
        finally:
            for number, watcher in enumerate(self._watchers.values(), start=1):
                await _close(watcher)
                if number % REQUESTS_IN_A_ROW == 0:
                    await self._node.give_way()

    async def _handle(self, request: wire.WatchRequest) -> None:
        if request.create_request is not None:
            await self._create(request.create_request)
        elif request.cancel_request is not None:
            await self._cancel(request.cancel_request.watch_id)
        elif request.progress_request is not None:
            self._progress_due += 1
            # A single task answers all requests, because a client may send them faster than it reads the
            # answers.
            if self._progress_due == 1:
                self._group.create_task(self._answer_progress())

    # --- create and cancel ------------------------------------------------------------------------

    async def _create(self, request: wire.WatchCreateRequest) -> None:
        key = request.key or b"\0"
        if request.range_end not in (b"", b"\0") and key >= request.range_end:
            await self._refuse(EMPTY_RANGE)
        elif request.watch_id in self._watchers and request.watch_id != 0:
            await self._refuse(DUPLICATE_ID)
        else:
            try:
                watcher = self._open(self._free_id(request.watch_id), key, request)
            except InvalidAuthToken, PermissionDenied, UserEmpty:
                await self._refuse(NOT_PERMITTED, request.watch_id)
                return
            # No await between `_open` and this: the message names the current revision, and the client
            # expects all events after that revision.
            await self._send_about(watcher.watch_id, created=True, pulse=request.pulse)
            watcher.tasks.append(self._group.create_task(self._send_all_events(watcher)))
            if request.progress_notify:
                watcher.tasks.append(self._group.create_task(self._notify_of_progress(watcher)))
            if request.pulse:
                watcher.tasks.append(self._group.create_task(self._send_pulses(watcher)))

    def _open(self, watch_id: int, key: bytes, request: wire.WatchCreateRequest) -> Watcher:
        subscription = self._node.watch(
            key,
            request.range_end,
            int(request.start_revision),
            prev_kv=request.prev_kv,
            no_put="NOPUT" in request.filters or 0 in request.filters,
            no_delete="NODELETE" in request.filters or 1 in request.filters,
        )
        watcher = self._watchers[watch_id] = Watcher(watch_id, request, subscription)
        return watcher

    def _free_id(self, wanted: int) -> int:
        if wanted != 0:
            return wanted
        while self._next_id in self._watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    async def _refuse(self, reason: str, watch_id: int = NO_WATCHER) -> None:
        await self._send_about(watch_id, created=True, canceled=True, cancel_reason=reason)

    async def _cancel(self, watch_id: int) -> None:
        watcher = self._watchers.pop(watch_id, None)
        if watcher is not None:
            await _close(watcher)
            await self._send_about(watch_id, canceled=True)

    # --- events -----------------------------------------------------------------------------------

    async def _send_all_events(self, watcher: Watcher) -> None:
        try:
            async for batch in watcher.subscription:
                watcher.busy = True
                await self._send_events(watcher, batch.revision, batch.events)
                watcher.busy = False
                watcher.idle_since = asyncio.get_running_loop().time()
                # A message for each write would slow down the writers.
                if self._node.is_writing:
                    await watcher.subscription.gather()
        except Compacted as error:
            compacted = error.compact_revision
            await self._send_about(watcher.watch_id, revision=0, canceled=True, compact_revision=compacted)
            await self._end(watcher)
        except InvalidAuthToken, PermissionDenied, UserEmpty:
            await self._send_about(watcher.watch_id, canceled=True, cancel_reason=NOT_PERMITTED)
            await self._end(watcher)

    async def _end(self, watcher: Watcher) -> None:
        self._watchers.pop(watcher.watch_id, None)
        # The first task is the current one, which ends by itself. `_close` cancels the others.
        watcher.tasks.pop(0)
        await _close(watcher)

    async def _send_events(self, watcher: Watcher, revision: int, events: Sequence[ChangeEvent]) -> None:
        prev_kv = watcher.request.prev_kv
        for part, fragment in cut(events, prev_kv, watcher.request.fragment):
            response = wire.WatchResponse(
                header=header(self._node, revision),
                watch_id=int64(watcher.watch_id),
                fragment=fragment,
            )
            body = await responses.watch_body(response, part, prev_kv, self._node.give_way)
            await self._exchange.line(wire.result_line(body))

    # --- progress ---------------------------------------------------------------------------------

    async def _answer_progress(self) -> None:
        """Answer progress requests with a revision up to which all watchers have sent their events."""
        while self._progress_due:
            revision = self._progress()
            if revision is None:
                await asyncio.sleep(PROGRESS_POLL_S)
            else:
                await self._send_about(NO_WATCHER, revision)
                await self._node.give_way()
                # No await between this and the loop's condition, or a new request could start a second task.
                self._progress_due -= 1

    def _progress(self) -> int | None:
        seen = [watcher.progress() for watcher in self._watchers.values()]
        reached = [revision for revision in seen if revision is not None]
        if len(reached) < len(seen):
            return None
        return min(reached, default=self._node.header().revision)

    async def _notify_of_progress(self, watcher: Watcher) -> None:
        """Regularly send an idle watcher's client the current revision, so that it can resume from there."""
        loop = asyncio.get_running_loop()
        # The interval varies, so that not all watchers notify at once.
        interval = PROGRESS_INTERVAL_S * random.uniform(1.0, 1.1)
        while True:
            await asyncio.sleep(max(0.0, watcher.idle_since + interval - loop.time()))
            revision = watcher.progress()
            if revision is not None and loop.time() >= watcher.idle_since + interval:
                await self._send_about(watcher.watch_id, revision)
                watcher.idle_since = loop.time()
            else:
                await asyncio.sleep(PROGRESS_POLL_S)

    async def _send_pulses(self, watcher: Watcher) -> None:
        """Send a progress notice each second, while a quorum confirms that this node has all changes.

        All watchers wake at the same moment, so the node asks the leader once for all of them.
        """
        loop = asyncio.get_running_loop()
        while True:
            # A timer may fire a little early, which must not cause a second pulse.
            due = math.floor(loop.time() / PULSE_S + 1.1) * PULSE_S
            await asyncio.sleep(due - loop.time())
            try:
                await self._node.read_barrier()
            except StoreError, OutcomeUnknown:
                # The client notices the silence, and turns to another node.
                continue
            # A watcher that is still catching up gets revision 0, which promises nothing.
            await self._send_about(watcher.watch_id, watcher.progress() or 0)

    async def _send_about(
        self,
        watch_id: int,
        revision: int | None = None,
        *,
        created: bool = False,
        canceled: bool = False,
        compact_revision: int = 0,
        cancel_reason: str = "",
        pulse: bool = False,
    ) -> None:
        """Send a message about a watcher, without events. `revision` is the current one by default."""
        await self._exchange.line(
            wire.stream_line(
                wire.WatchResponse(
                    header=header(self._node, revision),
                    watch_id=int64(watch_id),
                    created=created,
                    canceled=canceled,
                    compact_revision=int64(compact_revision),
                    cancel_reason=cancel_reason,
                    pulse=pulse,
                )
            )
        )


def cut(
    events: Sequence[ChangeEvent], prev_kv: bool, fragment: bool
) -> Iterator[tuple[Sequence[ChangeEvent], bool]]:
    """Split events into messages of about MESSAGE_BYTES.

    Yields the events of each message, and whether the next message continues the same revision. The events of
    one revision are split only if the client allows it with `fragment`.
    """
    start = size = 0
    for index, change in enumerate(events):
        weight = responses.event_weight(change, prev_kv)
        if index > start and size + weight > MESSAGE_BYTES:
            inside = change.revision == events[index - 1].revision
            if fragment or not inside:
                yield events[start:index], inside
                start = index
                size = 0
        size += weight
    yield events[start:], False


async def _close(watcher: Watcher) -> None:
    for task in watcher.tasks:
        task.cancel()
    await watcher.subscription.aclose()
