"""Take the user and password out of endpoints such as `https://app:secret@db1:2379`.

Invariant: this happens before the URLs are checked, kept or printed, and no error here contains them.
"""

from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import unquote


class UrlLogin(NamedTuple):
    urls: tuple[str, ...]  # without user and password
    username: str | None = None
    password: str | None = None

    def completing(
        self, username: str | None, password: str | None, file: object
    ) -> tuple[str | None, str | None]:
        """Return the user and password to log in with. Those that were set apart from the URLs come first."""
        if password is not None or file is not None:
            return username or self.username, password
        if self.password is not None and username in (None, self.username):
            return self.username, self.password
        return username, None


def split_login(urls: Iterable[str]) -> UrlLogin:
    """Separate the endpoints from the login that they have. Raises ValueError if they have several."""
    parts = [_parts(url) for url in urls]
    logins = {login for _, login, _ in parts if login}
    # A comma in a password has cut its URL in two, so a part of the password looks like a host.
    is_cut = any(login and not scheme for scheme, login, _ in parts) and not all(
        login for _, login, _ in parts
    )
    if len(logins) > 1 or is_cut:
        raise ValueError("all endpoints must have the same user and password; write a comma in them as %2C")
    username, colon, password = next(iter(logins), "").partition(":")
    clean = tuple(scheme + host for scheme, _, host in parts)
    return UrlLogin(clean, unquote(username) or None, unquote(password) if colon else None)


def without_login(url: str) -> str:
    scheme, _, host = _parts(url)
    return scheme + host


def _parts(url: str) -> tuple[str, str, str]:
    # Not urlsplit, which takes a password with a slash or a question mark for the host and the path.
    name, separator, rest = url.partition("://")
    scheme, rest = (name + separator, rest) if separator and name.isalnum() else ("", url)
    login, _, host = rest.rpartition("@")
    return scheme, login, host
