"""Check who a caller is, by its password or by the token that it got for the password.

A caller sends its password once, and the token with every request after that.
"""

from __future__ import annotations

import asyncio
import secrets
import string
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from hashlib import sha256
from typing import TypeVar

import bcrypt

from jobguard_store.errors import StoreError, TooManyRequests
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import Authenticated, Result

T = TypeVar("T")

# etcd uses the same cost for bcrypt.
COST = 10
HASH_OF_NO_PASSWORD = b"$2b$10$" + b"." * 53
"""The password of an unknown user is compared with this, so that the check takes as long as for any user.

Otherwise the time would tell a caller which names exist.
"""

TOKEN_LIFETIME_S = 300.0
_TOKEN_LETTERS = 32
# bcrypt ignores further bytes.
_PASSWORD_BYTES_MAX = 72
# About so many passwords can be checked before their callers give up.
_WAITING_MAX = 100
# Without this limit, a slow host would check only the passwords of callers that have given up.
_WAIT_MAX_S = 3.0


class Passwords:
    """Hashes and compares passwords on one thread. Raises TooManyRequests if too many wait, or too long.

    bcrypt takes some 50 ms on purpose, but releases the GIL meanwhile. So a caller that tries thousands of
    passwords holds up other logins, but not the event loop.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._waiting = 0

    async def hash(self, password: str) -> bytes:
        return await self._on_thread(lambda: bcrypt.hashpw(_bytes(password), bcrypt.gensalt(COST)))

    async def fits(self, password: str, hashed: bytes) -> bool:
        return await self._on_thread(lambda: _fits(_bytes(password), hashed))

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _on_thread(self, work: Callable[[], T]) -> T:
        if self._waiting >= _WAITING_MAX:
            raise TooManyRequests
        loop = asyncio.get_running_loop()
        until = loop.time() + _WAIT_MAX_S

        def in_time() -> T:
            if loop.time() > until:
                raise TooManyRequests
            return work()

        self._waiting += 1
        try:
            return await loop.run_in_executor(self._thread, in_time)
        finally:
            self._waiting -= 1


def _fits(password: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(password, hashed)
    except ValueError:
        # `hashed` is not a hash, for example because the user's password was taken away.
        return bcrypt.checkpw(password, HASH_OF_NO_PASSWORD)


def _bytes(password: str) -> bytes:
    return password.encode()[:_PASSWORD_BYTES_MAX]


def new_token() -> str:
    return "".join(secrets.choice(string.ascii_letters) for _ in range(_TOKEN_LETTERS))


def digest(token: str) -> bytes:
    return sha256(token.encode()).digest()


@dataclass(slots=True)
class _Token:
    user: str
    # This is the hash of the user's password when the token was made.
    password: bytes | None
    used: float


class Tokens:
    """The login tokens that this member accepts, until it restarts. Only their digests are kept.

    Each login is a log entry, so all members learn of its token. A token ends after five minutes without use
    at this member, or when its user is deleted or gets another password.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        # The token that has been unused for longest comes first.
        self._by_digest: OrderedDict[bytes, _Token] = OrderedDict()

    def applied(self, result: Result | StoreError, now: float) -> None:
        auth = self._machine.auth
        if not auth.enabled:
            self._by_digest.clear()
        elif isinstance(result, Authenticated):
            self._forget_unused(now)
            self._by_digest[result.token] = _Token(result.user, auth.password(result.user), now)

    def skipped(self) -> None:
        """Forget all tokens after a snapshot has replaced log entries, which may have ended some tokens."""
        self._by_digest.clear()

    def user(self, token: str, now: float) -> str | None:
        """Return the user of `token`, and extend the token's life. Return None if the token is not valid."""
        self._forget_unused(now)
        held = self._by_digest.get(digest(token))
        if held is None:
            return None
        if held.password is None or self._machine.auth.password(held.user) != held.password:
            return None
        held.used = now
        self._by_digest.move_to_end(digest(token))
        return held.user

    def _forget_unused(self, now: float) -> None:
        while self._by_digest and next(iter(self._by_digest.values())).used + TOKEN_LIFETIME_S <= now:
            self._by_digest.popitem(last=False)
