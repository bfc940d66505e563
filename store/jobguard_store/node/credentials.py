"""Check who a caller is, by its password or by the token that it got for the password.

A caller sends its password once, and the token with every request after that.
"""

import asyncio
import hmac
import secrets
import string
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import NamedTuple

import bcrypt

from jobguard_store.errors import StoreError, TooManyRequests
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import Authenticated, Result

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
# A caller behind a proxy may have left without a sign, so it has to ask again after this time.
_WAIT_MAX_S = 3.0
_PLACES_KEPT = 10_000


class _Attempt(NamedTuple):
    user: str
    password: bytes
    hashed: bytes


class Passwords:
    """Hashes and compares passwords on one thread. bcrypt takes some 50 ms on purpose, but releases the GIL.

    After a failover, all processes log in at once with the same password. So they share one check, and a
    password that has fitted is not checked again. Other passwords wait in a queue. A password whose callers
    have left is skipped, but keeps its place. So a client that asks again is ahead of a flood of guesses.

    Invariant: an attempt's digest covers the stored hash, so it is worthless once the password has changed.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._key = secrets.token_bytes(32)
        self._fitted_by_user: dict[str, bytes] = {}
        # For each attempt's digest, this has the callers that still wait.
        self._queue: dict[bytes, dict[asyncio.Future[bool], _Attempt]] = {}
        self._checking: bytes | None = None

    async def hash(self, password: str) -> bytes:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._thread, bcrypt.hashpw, _bytes(password), bcrypt.gensalt(COST))

    async def fits(self, user: str, password: str, hashed: bytes) -> bool:
        """Return whether `password` fits the user's hash. Raises TooManyRequests if it waits too long."""
        attempt = _Attempt(user, _bytes(password), hashed)
        keyed = hmac.digest(self._key, repr(attempt).encode(), "sha256")
        if hmac.compare_digest(keyed, self._fitted_by_user.get(user, b"")):
            return True
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        callers = self._queue.setdefault(keyed, {})
        callers[answer] = attempt
        try:
            self._check_next()
            await asyncio.wait([answer], timeout=_WAIT_MAX_S)
            if not answer.done() and self._checking != keyed:
                raise TooManyRequests
            return await asyncio.shield(answer)
        finally:
            del callers[answer]

    def close(self) -> None:
        self._queue.clear()
        self._thread.shutdown(wait=False)

    def _check_next(self) -> None:
        if self._checking:
            return
        for left in [keyed for keyed, callers in self._queue.items() if not callers][:-_PLACES_KEPT]:
            del self._queue[left]
        self._checking = next((keyed for keyed, callers in self._queue.items() if callers), None)
        if self._checking:
            user, password, hashed = next(iter(self._queue[self._checking].values()))
            check = asyncio.get_running_loop().run_in_executor(self._thread, _fits, password, hashed)
            check.add_done_callback(partial(self._checked, user, self._checking))

    def _checked(self, user: str, keyed: bytes, check: asyncio.Future[bool]) -> None:
        if check.result():
            self._fitted_by_user[user] = keyed
        for answer in self._queue.pop(keyed, ()):
            answer.set_result(check.result())
        self._checking = None
        self._check_next()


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
