"""Read the hosts of a cluster as the operator writes them, `[NAME=]HOST[:PORT]`, and derive their URLs."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from jobguard.errors import ConfigurationError

APP, ADMIN = "app", "admin"
"""The folders of the clients. No node may have these names."""

CLIENT_PORT = 2379

_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,127}", re.ASCII)
_HOST_AND_PORT = re.compile(r"(?:\[(?P<v6>[^\]]+)\]|(?P<host>[^:]+))(?::(?P<port>\d+))?", re.ASCII)
_DNS_NAME = re.compile(r"([a-z0-9_][\w-]{0,62}\.)*(?!\d+$)[a-z0-9_][\w-]{0,62}", re.ASCII)


@dataclass(frozen=True, slots=True)
class Host:
    """One node of a cluster. Clients reach it at `port`, and its peers at the next port."""

    name: str  # of the member, and of its folder
    address: str | IPv4Address | IPv6Address
    port: int = CLIENT_PORT

    @property
    def client_url(self) -> str:
        return _url(self.address, self.port)

    @property
    def peer_url(self) -> str:
        return _url(self.address, self.port + 1)

    @property
    def listen_urls(self) -> tuple[str, str]:
        """Where the node listens for clients, and for peers."""
        # A host's own name often stands for 127.0.1.1 there, and in a container for no address yet.
        is_name = isinstance(self.address, str) and self.address != "localhost"
        where = IPv6Address("::") if is_name else self.address  # which includes IPv4
        return _url(where, self.port), _url(where, self.port + 1)


def parse_hosts(words: Sequence[str]) -> list[Host]:
    """Raise ConfigurationError unless each host has a name and two ports of its own."""
    hosts = [parse_host(word) for word in words]
    for index, host in enumerate(hosts):
        for other in hosts[:index]:
            if host.address == other.address and abs(host.port - other.port) < 2:
                raise ConfigurationError(
                    f"{host.address} is named twice: give each node a host of its own, or ports that are at "
                    "least two apart"
                )
            if host.name.lower() == other.name.lower():
                raise ConfigurationError(f"two nodes are called {host.name}: name each one, as in NAME=HOST")
    return hosts


def parse_host(word: str) -> Host:
    name, named, where = word.rpartition("=")
    found = _HOST_AND_PORT.fullmatch(where)
    address = _address(found["v6"] or found["host"] if found else where)
    port = int(found["port"]) if found and found["port"] else CLIENT_PORT
    if address is None or not 0 < port < 65535:
        raise ConfigurationError(
            f"{word!r} is not of the form [NAME=]HOST[:PORT], such as db1, 10.0.0.1 or s1=10.0.0.1:2379"
        )
    name = name if named else str(address)
    if not _NAME.fullmatch(name) or name.lower() in (APP, ADMIN):
        raise ConfigurationError(f"{name!r} cannot be the name of a node: choose another, as in s1={where}")
    return Host(name, address, port)


def _address(text: str) -> str | IPv4Address | IPv6Address | None:
    try:
        address = ip_address(text)
    except ValueError:
        return text.lower() if _DNS_NAME.fullmatch(text.lower()) else None
    return None if address.is_unspecified else address


def _url(address: str | IPv4Address | IPv6Address, port: int) -> str:
    return f"https://[{address}]:{port}" if isinstance(address, IPv6Address) else f"https://{address}:{port}"
