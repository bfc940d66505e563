"""Remember the addresses that a store's members announce.

Our own store names its cluster and these addresses in a header of each answer, so they cost no request.

All clients with the same endpoints share what they have heard, also across forks. A pool process may be idle
while the store grows, but its worker's main process keeps renewing a lease.
"""

from collections.abc import Sequence
from contextlib import suppress

from jobguard.errors import ConfigurationError
from jobguard.etcd.http import Endpoint
from jobguard.inputs.urls import is_loopback
from jobguard.system.shared_bytes import SharedBytes

_BYTES_MAX = 4096


class Announcement:
    """The latest header of one store: its cluster's id in hex, and then its members' URLs."""

    def __init__(self, own: Sequence[str]) -> None:
        self._own = own
        self._header = SharedBytes(_BYTES_MAX)

    def hear(self, header: bytes) -> None:
        known = self._header.read()
        # A lone node announces no address. Keep the known addresses then, because one may lead to that node.
        if header not in (known, known.partition(b" ")[0]):
            self._header.write(header)

    def others(self, *, has_login: bool) -> list[tuple[str, Endpoint]]:
        """Return the addresses that a client may use besides its own, each with the cluster to expect."""
        unsafe = self.unsafe_for_logins() if has_login else []
        return [(cluster, endpoint) for cluster, endpoint in self._announced() if endpoint.url not in unsafe]

    def unsafe_for_logins(self) -> list[str]:
        """Return the addresses at which a password would leave this host unencrypted for the first time.

        A client that lists only loopback addresses may reach the store through an encrypted tunnel.
        """
        if not all(map(is_loopback, self._own)):
            return []
        plain = (endpoint.url for _, endpoint in self._announced() if not endpoint.tls)
        return [url for url in plain if not is_loopback(url)]

    def _announced(self) -> list[tuple[str, Endpoint]]:
        cluster, *urls = self._header.read().decode("latin-1").split(" ")
        has_tls = any(url.startswith("https:") for url in self._own)
        is_local = any(map(is_loopback, self._own))
        announced = []
        for url in urls:
            with suppress(ConfigurationError):
                announced.append(Endpoint.parse(url))
        return [
            (cluster, endpoint)
            for endpoint in announced
            if endpoint.url not in self._own
            and (endpoint.tls or not has_tls)
            and (is_local or not is_loopback(endpoint.url))
        ]


_by_endpoints: dict[tuple[str, ...], Announcement] = {}


def announcement_for(urls: tuple[str, ...]) -> Announcement:
    return _by_endpoints.get(urls) or _by_endpoints.setdefault(urls, Announcement(urls))
