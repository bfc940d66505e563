"""The address of a database, which the client uses in place of the address of a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from jobguard.postgres.channel import Channel
    from jobguard.postgres.login import PendingLogin


@dataclass(frozen=True, slots=True)
class DatabaseEndpoint:
    """A database's URL, without its password."""

    url: str
    # The URL's sslmode decides about TLS, and the client's certificates do not.
    tls = False

    @classmethod
    def parse(cls, url: str) -> Self:
        """Check the URL, and that a driver is installed. Raises ConfigurationError."""
        import jobguard.postgres.channel  # noqa: F401 - now, because a fork during a late import may hang
        from jobguard.postgres.link import parameters_of
        from jobguard.postgres.login import connect_timeout

        connect_timeout(parameters_of(url))
        return cls(url)

    def request(self, path: str, body: bytes, token: str = "") -> bytes:
        """Return a request as a Channel takes it."""
        return b"%s %s" % (path.encode(), body)

    def page(self, path: str) -> bytes:
        return self.request(path, b"")

    def begin_login(self, credentials: tuple[str, str] | None) -> PendingLogin:
        """Begin a login for a connection that no other client shares."""
        from jobguard.postgres.link import parameters_of
        from jobguard.postgres.login import PendingLogin

        return PendingLogin(parameters_of(self.url, credentials))

    def dial(self, credentials: Callable[[], tuple[str, str] | None], deadline: float) -> Channel:
        """Return a channel to the database. Raises NotConnected."""
        from jobguard.postgres.channel import Channel

        return Channel(self.url, credentials, deadline)
