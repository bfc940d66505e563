"""Reading a stack is harmless at any moment, and shows where a coroutine waits."""

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable
from threading import Event, Thread
from types import FrameType

import pytest

from jobguard.body.stacks import calls_from
from tests.harness.stores import eventually

COLLECTS_GARBAGE_MEANWHILE = """
import gc, sys, threading, time
from jobguard.body.stacks import calls_from

def step():
    time.sleep(0.0001)

def body():
    while True:
        step()

for _ in range(4):
    threading.Thread(target=body, daemon=True).start()
for count in range(300):
    gc.collect(0)
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(1 + count % 12)
    assert calls_from(sys._getframe(), None)
    gc.set_threshold(700)
assert gc.isenabled()
"""

OFFERS_ITS_STACK = """
from pathlib import Path
from jobguard.body.stacks import Call
from jobguard.celery.task.pool import stacks
from jobguard.celery.task.pool.shared_files import WorkerDirectory

def handled():
    return [line for line in Path("/proc/self/status").read_text().splitlines() if "SigCgt" in line][0][-7:]

files, before = WorkerDirectory.make().files, handled()
calls = [Call("caf\\udce9.py", 7, "größe")]
stacks._running, stacks._only_stack, stacks._ANSWER_S = {"nonce": None}, lambda: calls, 50
stacks._offer(files, 1)
assert stacks._ask(files, 1) == calls
assert handled() == before
"""


@pytest.mark.slow
def test_a_garbage_collection_at_that_moment_does_not_freeze_the_process() -> None:
    subprocess.run([sys.executable, "-c", COLLECTS_GARBAGE_MEANWHILE], check=True, timeout=60)


@pytest.mark.slow
def test_a_process_offers_its_stack_without_a_signal_handler() -> None:
    subprocess.run([sys.executable, "-c", OFFERS_ITS_STACK], check=True, timeout=60)


Step = Callable[[], Awaitable[None]]


async def in_a_group(step: Step) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))
        group.create_task(directly(step))


async def directly(step: Step) -> None:
    await step()


WAYS: dict[str, Callable[[Step], Awaitable[object]]] = {
    "await": directly,
    "task": lambda step: asyncio.ensure_future(step()),
    "gather": lambda step: asyncio.gather(asyncio.sleep(0), asyncio.gather(step())),
    "wait_for": lambda step: asyncio.wait_for(asyncio.ensure_future(step()), 3600),
    "wait": lambda step: asyncio.wait([asyncio.ensure_future(step())]),
    "group": in_a_group,
}


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("way", WAYS)
def test_the_stack_ends_where_the_coroutine_waits(way: str, blocks: bool) -> None:
    answered, first = Event(), list[FrameType]()

    async def ask_the_bank() -> None:
        while not answered.wait(60 if blocks else 0):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def keep_alive() -> None:
        await asyncio.sleep(3600)

    async def steps() -> None:
        unrelated = asyncio.create_task(keep_alive())
        await WAYS[way](ask_the_bank)
        unrelated.cancel()

    def body() -> None:
        first.append(sys._getframe())
        asyncio.run(steps())

    def own_calls() -> list[str]:
        names = (
            [each.function for each in calls_from(first[0], None) if each.file == __file__] if first else []
        )
        return names if "ask_the_bank" in names and (blocks or "steps" in names) else []

    thread = Thread(target=body)
    thread.start()
    try:
        names = eventually(own_calls)
    finally:
        answered.set()
        thread.join()
    assert (names[0], names[-1], names.count("ask_the_bank")) == ("body", "ask_the_bank", 1)
    assert "keep_alive" not in names
