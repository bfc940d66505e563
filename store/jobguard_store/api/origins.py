"""Keep web pages from calling the store through a visitor's browser, unless --cors lists their origin.

A browser sends a plain POST to any address without asking first, also to 127.0.0.1. But it always adds the
header Origin, which other clients do not send. The store serves no pages, so no origin is its own.
"""

from collections.abc import Collection
from typing import Any

from jobguard_store.api.http_exchange import Scope, Send

REFUSED = b"Requests from web pages are refused, unless the store's flag --cors lists their origin.\n"


def origin_of(scope: Scope) -> bytes | None:
    for name, value in scope["headers"]:
        if name == b"origin":
            return bytes(value.strip())
    return None


def is_listed(origin: bytes, listed: Collection[str]) -> bool:
    return "*" in listed or origin.decode("latin-1").lower() in listed


def readable_by(origin: bytes, send: Send) -> Send:
    """Return a `send` that lets the page from `origin` read the answer."""
    allowing = [
        (b"access-control-allow-origin", origin),
        (b"access-control-allow-methods", b"POST, GET, OPTIONS, PUT, DELETE"),
        (b"access-control-allow-headers", b"accept, content-type, authorization"),
        (b"vary", b"origin"),
    ]

    async def send_allowed(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], *allowing]}
        await send(message)

    return send_allowed
