"""Believe a proxy that has signed people in, and names them in a header of each request.

Invariant: the header counts only if the request comes straight from a listed address, since any program can
write it.
"""

from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from flask import Request

from jobguard.errors import ConfigurationError
from jobguard.variables import variable

HEADER, FROM = "JOBGUARD_WEB_SIGN_ON_HEADER", "JOBGUARD_WEB_SIGN_ON_FROM"
SOCKET = "unix"
"""Stands for a proxy that reaches this server through a Unix socket, and so has no address."""


@dataclass(frozen=True, slots=True)
class ProxySignOn:
    header: str
    networks: tuple[IPv4Network | IPv6Network, ...]
    by_socket: bool

    @classmethod
    def from_environment(cls) -> "ProxySignOn | None":
        """Raises ConfigurationError if one variable lacks the other, or has no addresses."""
        header, said = (variable(name) or "" for name in (HEADER, FROM))
        if not header and not said:
            return None
        if not header or not said:
            raise ConfigurationError(
                f"{HEADER} and {FROM} must be set together: the header in which a proxy names the user, "
                "and the addresses of such proxies"
            )
        parts = [part.strip() for part in said.split(",") if part.strip()]
        try:
            networks = tuple(ip_network(part) for part in parts if part != SOCKET)
        except ValueError as error:
            raise ConfigurationError(f"{FROM} = {said!r}: {error}") from None
        return cls(header, networks, SOCKET in parts)

    def name(self, request: Request) -> str:
        """Return who has signed in at the proxy, or an empty text."""
        name = (
            request.headers.get(self.header, "").encode("latin-1", "replace").decode(errors="replace").strip()
        )
        return name[:80] if name.isprintable() and self._trusts(request) else ""

    def _trusts(self, request: Request) -> bool:
        # ProxyFix has replaced the address of the proxy by that of the browser.
        peer = request.environ.get("werkzeug.proxy_fix.orig", request.environ).get("REMOTE_ADDR") or ""
        if not peer:
            return self.by_socket
        address = ip_address(peer)
        if isinstance(address, IPv6Address):  # a server that listens on [::] sees 10.0.0.5 as ::ffff:10.0.0.5
            address = address.ipv4_mapped or address
        return any(address in network for network in self.networks)
