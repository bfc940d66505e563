"""A shop on several servers, with a live flag, a lock, and one server that imports the prices."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from fastapi import FastAPI, HTTPException

import jobguard

log = logging.getLogger("shop")


@dataclass(frozen=True)
class Flags:
    checkout: bool = True


client = jobguard.client()
flags = client.config("flags", Flags)
importer = client.election("importer")


async def import_prices() -> None:
    log.warning("this server imports the prices")
    await asyncio.sleep(1)


async def charge(order: int) -> None:
    log.warning("this server charges order %d", order)
    await asyncio.sleep(0.1)


async def import_while_leading() -> None:
    while True:
        try:
            async with importer:
                while importer.is_leader():
                    await import_prices()
        except (jobguard.Unavailable, jobguard.OutcomeUnknown) as error:
            log.warning("the store does not answer: %s", error)
            await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    importing = asyncio.create_task(import_while_leading())
    yield
    importing.cancel()
    with suppress(asyncio.CancelledError):
        await importing


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{order}/pay")
async def pay(order: int) -> dict[str, int]:
    if not flags.value.checkout:
        raise HTTPException(503, "The checkout is closed.")
    try:
        async with client.lock(f"order-{order}", timeout=0):
            await charge(order)
    except jobguard.NotAcquired:
        raise HTTPException(409, "This order is being paid.") from None
    except jobguard.LockLost:
        raise HTTPException(500, "The payment was interrupted. Check it before you try again.") from None
    return {"paid": order}
