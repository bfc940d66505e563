"""A site that uses a lock, an election and the live configuration, also while it loads.

`application` is for WSGI, and `asgi` for uvicorn. As a program, it has a process pool answer the requests.
"""

import asyncio
import json
import logging
import multiprocessing
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIServer, make_server

import msgspec

import jobguard
from jobguard.live_config import follower, uwsgi_follower

FOLDER = Path(os.environ["SITE_FOLDER"])
LOADED_BY = os.getpid()
# A request lasts this long, so that concurrent requests overlap, and reach all workers.
WORK_S = 0.02


class Database(msgspec.Struct, frozen=True):
    host: str


def note_host(changed: Database) -> None:
    (FOLDER / f"{os.getpid()}.host").write_text(changed.host)


logging.basicConfig()
# On a busy machine, a worker's first read may take longer than the product waits.
follower.CATCH_UP_S = 30.0
uwsgi_follower._CALLBACKS_S = 30.0
client = jobguard.client()
stock = client.lock("stock", ttl=600)
with stock:
    flags = jobguard.Config("flags")
    flags[f"loaded by {os.getpid()}"] = True
    assert flags[f"loaded by {os.getpid()}"]
database = client.config("db", Database)
database.on_change(note_host)
uwsgi: Any = sys.modules.get("uwsgi")
if uwsgi and uwsgi.masterpid():
    # Importing `uwsgidecorators` replaces the hook in this way.
    uwsgi.post_fork_hook = lambda: None


@contextmanager
def alone(name: str) -> Iterator[None]:
    """Raise FileExistsError if another request is in a block of this name."""
    (FOLDER / name).touch(exist_ok=False)
    yield
    time.sleep(WORK_S)
    (FOLDER / name).unlink()


def wait_for_the_sale() -> None:
    """Wait until the flag "sale" has arrived, if this process has loaded the site.

    `flags` and `database` each have their own watch, so their changes may arrive in either order.
    A forked worker does not wait, because its first read must be current.
    """
    deadline = time.monotonic() + 30
    while os.getpid() == LOADED_BY and "sale" not in flags and time.monotonic() < deadline:
        time.sleep(WORK_S)


def answer(path: str, lock: jobguard.Lock = stock) -> bytes:
    """Answer a request. Only the path /use uses jobguard."""
    facts: dict[str, object] = {"pid": os.getpid()}
    time.sleep(WORK_S)
    if path == "/use":
        wait_for_the_sale()
        facts |= {"sale": flags["sale"], "host": database.value.host}
        own = secrets.token_hex(8)
        client.put(client.key(own), own)
        stored = client.get(client.key(own))
        facts["got its own answer"] = stored is not None and stored.value == own.encode()
        with lock as held, alone("holder"):
            facts["token"] = held.fencing_token
        with client.election("importer", ttl=600) as election, alone("leader"):
            facts["leads"] = election.is_leader()
    return json.dumps(facts).encode()


def respond(
    answer_to: Callable[[str], bytes], environ: dict[str, Any], start_response: Callable[..., object]
) -> list[bytes]:
    body = answer_to(environ["PATH_INFO"])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


application = partial(respond, answer)


async def asgi(scope: dict[str, Any], receive: object, send: Callable[..., Any]) -> None:
    body = await asyncio.to_thread(answer, scope["path"])
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})


class ThreadedServer(ThreadingMixIn, WSGIServer):
    request_queue_size = 64


def serve_from_pool(start_method: str, port: str) -> None:
    with ProcessPoolExecutor(2, multiprocessing.get_context(start_method)) as pool:

        def in_pool(path: str) -> bytes:
            # The lock is pickled, together with its client.
            return pool.submit(answer, path, stock).result()

        in_pool("/")
        make_server("127.0.0.1", int(port), partial(respond, in_pool), ThreadedServer).serve_forever()


if __name__ == "__main__":
    serve_from_pool(*sys.argv[1:])
