"""Log in to the database, in as many waits as it takes.

A login to a distant database may take seconds, while many requests can wait only for a fraction of one. So a
login has a time limit of its own, `connect_timeout`. If a request stops waiting, the next one continues it.

A database may have several addresses. If one has not let us in after a second, the next is tried alongside.
"""

import math
import os
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from itertools import zip_longest
from random import SystemRandom
from weakref import finalize

from jobguard.errors import ConfigurationError
from jobguard.etcd.http import NotConnected
from jobguard.postgres.link import Link, Parameters, ready
from jobguard.system.forks import no_fork

LOGIN_TIMEOUT_S = 10.0
"""How long a login may take if `connect_timeout` is not set."""
NEXT_ADDRESS_S = 1.0
# An address must be reached within this time. TCP repeats its first packet ever more slowly, so a new login
# finds a returning host sooner.
_REACH_S = 2.0

_PLACE = ("host", "hostaddr", "port")


def connect_timeout(parameters: Parameters) -> float:
    """Return the seconds that the user allows for a login, or 0. Raises ConfigurationError."""
    text = str(parameters.get("connect_timeout") or os.environ.get("PGCONNECT_TIMEOUT") or 0)
    try:
        return max(int(text), 0)
    except ValueError:
        raise ConfigurationError(f"connect_timeout must be a whole number of seconds, not {text!r}") from None


class PendingLogin:
    """A login that has begun. One caller at a time may wait for it."""

    def __init__(self, parameters: Parameters, on_close: Callable[[], object] = lambda: None) -> None:
        """`on_close` is called if the login fails, is closed, or is dropped before `hand_over`."""
        self._on_close = finalize(self, on_close)
        self._parameters = parameters
        self._timeout_s = connect_timeout(parameters) or LOGIN_TIMEOUT_S
        self._untried: deque[Parameters] = deque()
        # Each link that is being tried maps to the time at which it began.
        self._began: dict[Link, float] = {}
        self._reasons: list[str] = []

    @property
    def is_overdue(self) -> bool:
        return all(self._limit(link) < time.monotonic() for link in self._began)

    def wait(self, deadline: float) -> Link | None:
        """Return the connection, or None if the login is unfinished at the deadline. Raises NotConnected."""
        try:
            if not self._began:
                self._untried.extend(_addresses(self._parameters))
            return self._wait(deadline)
        except BaseException:
            self.close()
            raise

    def _wait(self, deadline: float) -> Link | None:
        while self._began or self._untried:
            next_at = max(self._began.values(), default=-math.inf) + NEXT_ADDRESS_S
            if self._untried and next_at <= time.monotonic():
                self._began[link := Link(self._untried.popleft())] = time.monotonic()
                self._step(link)
                continue
            until = min(deadline, next_at if self._untried else math.inf, *map(self._limit, self._began))
            answered = ready(self._began, until)
            for link in list(self._began):
                if link in answered and self._step(link):
                    del self._began[link]
                    self._close_links()
                    return link
                if link not in answered and self._limit(link) <= time.monotonic():
                    self._give_up(link, "timed out")
            if self._began and not answered and time.monotonic() >= deadline:
                return None
        raise NotConnected("; ".join(dict.fromkeys(self._reasons)))

    def _limit(self, link: Link) -> float:
        allowed_s = self._timeout_s if link.has_reached_host else min(self._timeout_s, _REACH_S)
        return self._began[link] + allowed_s

    def _step(self, link: Link) -> bool:
        try:
            return link.continue_login()
        except NotConnected as error:
            self._give_up(link, str(error))
            return False

    def _give_up(self, link: Link, reason: str) -> None:
        del self._began[link]
        link.close()
        self._reasons.append(reason)

    def _close_links(self) -> None:
        while self._began:
            self._began.popitem()[0].close()

    def close(self) -> None:
        self._close_links()
        self._on_close()

    def hand_over(self) -> None:
        """Note that the caller has the connection now."""
        self._on_close.detach()


def _addresses(parameters: Parameters) -> list[Parameters]:
    """Return the parameters for each address of each host. libpq's own look-up would block all greenlets."""
    hosts, numeric, ports = (
        str(parameters.get(name) or os.environ.get(f"PG{name.upper()}", "")).split(",") for name in _PLACE
    )
    if len(ports) == 1:
        ports *= max(len(hosts), len(numeric))
    addresses: list[Parameters] = []
    reason = ""
    for host, address, port in zip_longest(hosts, numeric, ports, fillvalue=""):
        try:
            resolved = [address] if address or not host or host[0] in "/@" else _look_up(host)
        except (OSError, UnicodeError) as error:
            reason = f"failed to resolve host {host!r}: {error}"
            continue
        others = {name: value for name, value in parameters.items() if name not in _PLACE}
        for host_address in resolved:
            # An empty value would replace that of a service file.
            place = {
                name: value for name, value in zip(_PLACE, (host, host_address, port), strict=True) if value
            }
            addresses.append({**others, **place})
    if not addresses:
        raise NotConnected(reason)
    if (parameters.get("load_balance_hosts") or os.environ.get("PGLOADBALANCEHOSTS")) == "random":
        SystemRandom().shuffle(addresses)
    return addresses


def _look_up(host: str) -> list[str]:
    with suppress(ValueError):
        return [str(ip_address(host))]
    with no_fork():
        return [str(address[4][0]) for address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
