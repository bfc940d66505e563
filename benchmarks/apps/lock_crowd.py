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

import jobguard

SETTLE_S = 1.0
url, form, waiters = sys.argv[1], sys.argv[2], int(sys.argv[3])
lock = jobguard.Client([url], timeout=60).lock(f"crowd-{os.getpid()}", 600)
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


began = time.monotonic()
used = asyncio.run(in_tasks()) if form == "tasks" else in_threads()
assert len(tokens) == waiters
assert tokens == sorted(set(tokens))
print(json.dumps({"seconds": time.monotonic() - began - SETTLE_S, **used}))
