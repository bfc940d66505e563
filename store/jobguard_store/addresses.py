"""Check the URLs that flags and requests name, and split them into host, port and TLS."""

import errno
from dataclasses import dataclass
from urllib.parse import urlsplit

from jobguard_store.errors import StartupError


@dataclass(frozen=True, slots=True)
class Address:
    host: str
    port: int
    tls: bool = False


def address(url: str) -> Address:
    """Parse a URL that `check_url` has accepted."""
    parts = urlsplit(url)
    assert parts.hostname is not None
    assert parts.port is not None
    return Address(parts.hostname, parts.port, parts.scheme == "https")


def parse_urls(flag: str, text: str) -> tuple[str, ...]:
    """Split comma-separated URLs and check each. Raises a StartupError that names `flag`."""
    urls = tuple(part.strip() for part in text.split(",") if part.strip())
    if not urls:
        raise StartupError(f"{flag} needs at least one URL such as http://127.0.0.1:2379.")
    for url in urls:
        check_url(flag, url)
    return tuple(url.rstrip("/") for url in urls)


def check_url(flag: str, url: str) -> None:
    """Raise a StartupError that names `flag`, unless the URL is http or https with a host and a port."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise StartupError(f"{flag} {url!r} is not a URL of the form http://host:port.") from None
    known = parts.scheme in ("http", "https") and url.isprintable() and " " not in url
    if not known or not parts.hostname or port is None or parts.path not in ("", "/"):
        raise StartupError(f"{flag} {url!r} is not a URL of the form http://host:port.")


_ADVICE = {
    errno.EADDRINUSE: "stop the program that listens there, or choose another port",
    errno.EADDRNOTAVAIL: "choose an address of this host, or 0.0.0.0 for all interfaces",
}


def cannot_listen(flag: str, where: str, error: OSError) -> StartupError:
    reason = f"{flag} {where}: {error.strerror or error}"
    advice = _ADVICE.get(error.errno or 0)
    return StartupError(f"{reason}: {advice}." if advice else f"{reason}.")
