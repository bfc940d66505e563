"""One turn of benchmarks/lock_crowd.py. Its arguments are the store, and the waiters' form and number."""

import sys

if sys.argv[2] == "greenlets":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import json
import os
import threading
import time
from contextlib import AsyncExitStack

import jobguard

SETTLE_S = 1.0
url, form, waiters = sys.argv[1], sys.argv[2], int(sys.argv[3])
client = jobguard.Client([url], timeout=60)
name = f"crowd-{os.getpid()}"
lock = client.lock(name, 600)
tokens: list[int] = []


def in_use() -> dict[str, int]:
    own = 1 + (waiters if form == "threads" else 0)
    return {"files": len(os.listdir("/proc/self/fd")), "threads": len(os.listdir("/proc/self/task")) - own}


def in_threads() -> dict[str, int]:
    @lock
    def work() -> None:
        tokens.append(lock.fencing_token)

    crowd = [threading.Thread(target=work) for _ in range(waiters)]
    with lock:
        for each in crowd:
            each.start()
        time.sleep(SETTLE_S)
        used = in_use()
    for each in crowd:
        each.join()
    return used


async def in_tasks() -> dict[str, int]:
    @lock
    async def work() -> None:
        tokens.append(lock.fencing_token)

    async with lock:
        crowd = asyncio.gather(*(work() for _ in range(waiters)))
        await asyncio.sleep(0)
        await asyncio.sleep(SETTLE_S)
        used = in_use()
    await crowd
    return used


async def in_own_objects() -> dict[str, int]:
    async def work() -> None:
        async with client.lock(name, 600) as own:
            tokens.append(own.fencing_token)

    async with lock:
        crowd = asyncio.gather(*(work() for _ in range(waiters)))
        while not crowd.done() and len(jobguard.holders(client, name)[0].waiters) < waiters:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        await asyncio.sleep(SETTLE_S)
        used = in_use()
    await crowd
    return used


async def in_own_locks() -> dict[str, int]:
    async with AsyncExitStack() as held:
        for number in range(waiters):
            own = await held.enter_async_context(client.lock(f"{name}-{number}", 600))
            tokens.append(own.fencing_token)
        await asyncio.sleep(SETTLE_S)
        return in_use()


ON_A_LOOP = {"tasks": in_tasks, "objects": in_own_objects, "locks": in_own_locks}
began = time.monotonic()
used = asyncio.run(ON_A_LOOP[form]()) if form in ON_A_LOOP else in_threads()
assert len(tokens) == waiters
assert tokens == sorted(set(tokens))
print(json.dumps({"seconds": time.monotonic() - began - SETTLE_S, **used}))
