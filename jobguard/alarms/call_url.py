"""Call the URLs in `jobguard_webhook` and `jobguard_heartbeat`, and keep all secret URLs out of the logs.

At the level DEBUG, urllib3 logs the path of each request, and Apprise logs URLs and payloads. Their records
are dropped while jobguard calls them. The application's own use of these libraries is logged as usual.

Invariant: no redirect is followed. So a request goes only to the address in the settings.
"""

import logging
import ssl
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.metadata import version
from urllib.parse import unquote_to_bytes, urlsplit

import urllib3
from urllib3.exceptions import HTTPError

from jobguard.etcd import tls

CALL_TIMEOUT_S = 10.0
_BODY_READ = 32
_FINAL_STATUSES = (401, 403, 410)
"""404 is not among them, because proxies also answer so while a service restarts."""


class NotTaken(Exception):
    """The other side did not accept a request. The text says why, without the URL, which may be secret.

    `retry_after` is how many seconds it has asked us to wait. If `is_final`, waiting will not help.
    """

    def __init__(self, why: str, retry_after: float = 0.0, *, is_final: bool = False) -> None:
        super().__init__(why)
        self.retry_after = retry_after
        self.is_final = is_final


def refusal(status: int, retry_after: float = 0.0) -> NotTaken:
    hint = ", and no redirect is followed" if 300 <= status < 400 else ""
    return NotTaken(f"it answered {status}{hint}", retry_after, is_final=status in _FINAL_STATUSES)


def call(url: str, method: str = "GET", body: bytes | None = None, headers: Mapping[str, str] = {}) -> bytes:
    """Send a request, and return how the answer to a GET begins. Raises NotTaken unless it is a success."""
    named = {"User-Agent": f"jobguard/{version('jobguard')}", **_login(url), **headers}
    try:
        with (
            libraries_silenced(),
            urllib3.PoolManager(num_pools=1, timeout=CALL_TIMEOUT_S, retries=False) as pool,
        ):
            answer = pool.request(
                method, url, body=body, headers=named, redirect=False, preload_content=False
            )
            start = _start_of(answer) if method == "GET" else b""
            answer.close()
    except (HTTPError, OSError) as error:
        raise NotTaken(_reason(error)) from None
    if not 200 <= answer.status < 300:
        raise refusal(answer.status, _retry_after(answer))
    return start


def _start_of(answer: urllib3.BaseHTTPResponse) -> bytes:
    """Read only the first bytes, because a body may have any length. If it breaks off, the status counts."""
    try:
        return answer.read(_BODY_READ)
    except HTTPError, OSError:
        return b""


def _login(url: str) -> dict[str, str]:
    parts = urlsplit(url)
    if parts.username is None:
        return {}
    login = b":".join(map(unquote_to_bytes, (parts.username, parts.password or "")))
    return {"Authorization": f"Basic {b64encode(login).decode()}"}


def _retry_after(answer: urllib3.BaseHTTPResponse) -> float:
    try:
        return urllib3.Retry().get_retry_after(answer) or 0.0
    # The header has neither a number of seconds nor a date.
    except HTTPError, ValueError, OverflowError:
        return 0.0


def _reason(error: Exception) -> str:
    cause = error.__context__ if isinstance(error.__context__, OSError) else error
    if isinstance(cause, ssl.SSLCertVerificationError):
        return tls.explained(cause, trust="SSL_CERT_FILE")
    return getattr(cause, "strerror", None) or type(error).__name__


# --- secret URLs in the logs of libraries ---------------------------------------------------------

_OURS = "jobguard"
_dropped: ContextVar[list[logging.LogRecord] | None] = ContextVar("dropped log records", default=None)


@contextmanager
def libraries_silenced() -> Iterator[list[logging.LogRecord]]:
    """Drop what libraries log in this thread, and yield the list that collects those records."""
    # Filter each logger, because a filter does not apply to a logger's children, and because Apprise's
    # plugins use many other libraries.
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.partition(".")[0] != _OURS:
            logger.addFilter(_unless_silenced)
    dropped: list[logging.LogRecord] = []
    token = _dropped.set(dropped)
    try:
        yield dropped
    finally:
        _dropped.reset(token)


def _unless_silenced(record: logging.LogRecord) -> bool:
    dropped = _dropped.get()
    if dropped is not None:
        dropped.append(record)
    return dropped is None
