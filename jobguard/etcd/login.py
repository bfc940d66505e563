"""Log in to a store that has authentication on, and keep the token it gives.

A client logs in only when the store refuses a request for want of a valid token. The refused request was not
done, so it is sent again with the new token. A token is no longer valid some minutes after its last use,
after a change of the password, or at a node that has restarted since. With authentication off, an older etcd
refuses every token, and other stores ignore it.

Only one thread logs in at a time, and the others then use its token, because the store needs a twentieth of a
second to check a password.

Invariant: a password is never logged, and one from a file is read for each login and not kept here.
"""

import os
import threading
from collections.abc import Callable
from copy import copy
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.etcd import wire
from jobguard.etcd.http import HttpAnswer, NotConnected
from jobguard.inputs.secret_files import read_secret

AUTHENTICATE = "/v3/auth/authenticate"

_FAILED = "etcdserver: authentication failed, invalid user ID or password"
_ANONYMOUS = "etcdserver: user name is empty"
_OFF = "etcdserver: authentication is not enabled"
_TOKEN_ERRORS = frozenset(
    {
        "etcdserver: invalid auth token",
        _ANONYMOUS,
        "etcdserver: revision of auth store is old",
    }
)

DENIED = "etcdserver: permission denied"
# Some releases of etcd, such as 3.5.16, refuse a defragmentation with this text, and with status 500.
_DENIED_BY_AUTH = "auth: permission denied"

PasswordFile = str | os.PathLike[str]


class Login:
    """A user of the store, with its current token. All nodes accept that token, and all threads share it."""

    def __init__(
        self, username: str, password: str | None = None, password_file: PasswordFile | None = None
    ) -> None:
        """Take a password or a file that holds it. Raises ConfigurationError if the file cannot be read."""
        if (password is None) == (password_file is None):
            needs = "a password, or a file that holds it" + (", not both" if password is not None else "")
            raise ConfigurationError(f"user {username!r} needs {needs}")
        self._username = username
        self._password = password
        self._file = password_file
        self._renewing = threading.Lock()
        self.token = ""
        # A login may take this much longer than the request that needs it.
        self.extra_s = 0.0
        self._read_password()

    def __getstate__(self) -> dict[str, Any]:
        """Copy and pickle all but the lock. In a forked child, the thread that holds it does not exist."""
        return vars(self) | {"_renewing": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._renewing = threading.Lock()

    def with_own_lock(self) -> Login:
        """Return a copy with a lock of its own, for a forked child or another client."""
        return copy(self)

    def credentials(self) -> tuple[str, str]:
        """Return the user and the password, for a store that checks them when a connection is opened."""
        return self._username, self._read_password()

    def renew(
        self, refused: str, ask: Callable[[str, bytes], HttpAnswer], timeout: float
    ) -> HttpAnswer | None:
        """Get a new token in place of the `refused` one, unless another thread has done that meanwhile.

        Returns the store's answer if the password is wrong, else None.
        """
        if not self._renewing.acquire(timeout=max(timeout, 0.0)):
            raise NotConnected("timed out before logging in")
        try:
            return self._renew(ask) if self.token == refused else None
        finally:
            self._renewing.release()

    def _renew(self, ask: Callable[[str, bytes], HttpAnswer]) -> HttpAnswer | None:
        request = wire.AuthenticateRequest(name=self._username, password=self._read_password())
        answer = ask(AUTHENTICATE, wire.encode(request))
        try:
            if answer.status == 200:
                self.token = wire.decode(answer.body, wire.AuthenticateResponse).token
                return None
            text = wire.read_error(answer.body).text
        except msgspec.DecodeError:
            raise NotConnected(f"cannot log in: HTTP {answer.status}") from None
        if text == _FAILED:
            return answer
        if text != _OFF:
            raise NotConnected(f"cannot log in: {text}")
        self.token = ""
        return None

    def _read_password(self) -> str:
        if self._password is not None:
            return self._password
        assert self._file is not None
        try:
            return read_secret(self._file)
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"the password file {self._file} cannot be read: {error}") from None


def asks_for_new_token(answer: HttpAnswer, token: str) -> bool:
    """Whether the store refused a request only because its `token` was missing or not valid any more."""
    if answer.status not in (400, 401, 403):
        return False
    try:
        text = wire.read_error(answer.body).text
    except msgspec.DecodeError:
        return False
    # An etcd that asks clients for certificates may answer "permission denied" to a request without a token.
    # Its HTTP gateway passes the request on with etcd's own certificate. If this has no common name, etcd
    # sees a user with an empty name, who may do nothing.
    return needs_new_token(text) or (not token and DENIED in text)


def is_denied(error_text: str) -> bool:
    """Whether the store refused because of the user: no name, a wrong password, or a missing permission."""
    return any(text in error_text for text in (DENIED, _DENIED_BY_AUTH, _FAILED, _ANONYMOUS))


def needs_new_token(error_text: str) -> bool:
    """Whether a new token would help against this error of the store."""
    # gRPC may have put words around the store's own text.
    return any(text in error_text for text in _TOKEN_ERRORS)
