"""Call the URLs in `jobguard_webhook` and `jobguard_heartbeat`.

Invariant: no redirect is followed. So a request goes only to the address in the settings.
"""

from base64 import b64encode
from collections.abc import Mapping
from importlib.metadata import version
from urllib.parse import unquote_to_bytes, urlsplit

import urllib3
from urllib3.exceptions import HTTPError

from jobguard.alarms.secret_logs import libraries_silenced

TIMEOUT_S = 10.0


class NotTaken(Exception):
    """The other side did not accept a request. The text says why, without the URL, which may be secret.

    `retry_after` is how many seconds it has asked us to wait.
    """

    def __init__(self, why: str, retry_after: float = 0.0) -> None:
        super().__init__(why)
        self.retry_after = retry_after


def call(url: str, method: str = "GET", body: bytes | None = None, headers: Mapping[str, str] = {}) -> None:
    """Send a request. Raises NotTaken unless the answer is a success."""
    named = {"User-Agent": f"jobguard/{version('jobguard')}", **_login(url), **headers}
    try:
        with libraries_silenced(), urllib3.PoolManager(num_pools=1, timeout=TIMEOUT_S, retries=False) as pool:
            answer = pool.request(
                method, url, body=body, headers=named, redirect=False, preload_content=False
            )
            answer.close()  # only the status counts, and the body may have any length
    except (HTTPError, OSError) as error:
        raise NotTaken(_reason(error)) from None
    if not 200 <= answer.status < 300:
        hint = ", and no redirect is followed" if 300 <= answer.status < 400 else ""
        raise NotTaken(f"it answered {answer.status}{hint}", _retry_after(answer))


def _login(url: str) -> dict[str, str]:
    parts = urlsplit(url)
    if parts.username is None:
        return {}
    login = b":".join(map(unquote_to_bytes, (parts.username, parts.password or "")))
    return {"Authorization": f"Basic {b64encode(login).decode()}"}


def _retry_after(answer: urllib3.BaseHTTPResponse) -> float:
    try:
        return urllib3.Retry().get_retry_after(answer) or 0.0
    except (HTTPError, ValueError, OverflowError):  # neither a number of seconds nor a date
        return 0.0


def _reason(error: Exception) -> str:
    cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
    return getattr(cause, "strerror", None) or type(error).__name__
