"""Show a stuck lock, its release by REST, and how the database rejects the old holder's late write."""

import json
from contextlib import suppress
from typing import Any

import urllib3

from jobguard.client import Client
from jobguard.demo import outbox
from jobguard.demo.processes import DemoError, DemoSystem
from jobguard.demo.report import Say
from jobguard.errors import Fenced, JobguardError, LockLost
from jobguard.fencing.sqlalchemy import create_guards, fence

NAME = "report"
_TIMEOUT_S = 60.0


def release_a_stuck_lock(system: DemoSystem, client: Client, say: Say) -> None:
    """Play both holders and the operator. Raises DemoError unless the old holder is fenced off."""
    database = outbox.open_outbox(system.folder / "reports.sqlite")
    create_guards(database)
    # With a long TTL, the old holder has not learned of the release when it writes.
    stuck = client.lock(NAME, ttl=600)
    try:
        stuck.acquire(timeout=_TIMEOUT_S)
        say(f"        a process holds the lock {NAME} with token {stuck.fencing_token}, and hangs")
        (held,) = _ask(system, say, "GET", f"locks?name={NAME}")["items"]
        token = {"If-Match": f'"{held["fencing_token"]}"'}
        _ask(system, say, "DELETE", f"locks/{held['id']}", token, {"reason": "it hangs"})
        with client.lock(NAME, ttl=600) as successor, database.begin() as tx:
            fence(tx, NAME, successor)
            say(f"        the next holder gets token {successor.fencing_token}, and the database accepts it")
        with database.begin() as tx:
            fence(tx, NAME, stuck)
    except Fenced as rejected:
        say(f"        the old holder wakes up, and its write is fenced off: {rejected}")
    except (JobguardError, urllib3.exceptions.HTTPError) as error:
        raise DemoError(f"the stuck lock could not be shown: {error}") from error
    else:
        raise DemoError("the database accepted the write of a released holder")
    finally:
        database.dispose()
    # The release ends the renewals, and reports the loss that this step has just shown.
    with suppress(LockLost):
        stuck.release()


def _ask(
    system: DemoSystem,
    say: Say,
    method: str,
    path: str,
    headers: dict[str, str] | None = None,
    body: dict[str, str] | None = None,
) -> Any:
    answer = urllib3.PoolManager().request(
        method,
        f"{system.web_url.rstrip('/')}/api/v1/{path}",
        headers={"Authorization": f"Bearer {system.web_token}", "Connection": "close", **(headers or {})},
        body=json.dumps(body) if body else None,
        timeout=_TIMEOUT_S,
    )
    say(f"        {method} /api/v1/{path}: {answer.status}")
    if answer.status != 200:
        raise DemoError(f"the REST API answered: {answer.data.decode()}")
    return json.loads(answer.data)
