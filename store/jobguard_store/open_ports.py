"""Say at a node's start which of its ports other hosts can use without proving who they are."""

from collections.abc import Iterable, Iterator

from jobguard.etcd.loopback import is_loopback
from jobguard_store.addresses import address
from jobguard_store.config import NodeConfig
from jobguard_store.tls.flags import TlsFiles

_MEANS = "read all data and run any task on the workers"
_FIX = "`jobguard cluster init` sets up a secure cluster"


def open_to_other_hosts(urls: Iterable[str], files: TlsFiles) -> tuple[str, ...]:
    return tuple(url for url in without_certificate(urls, files) if not is_loopback(url))


def without_certificate(urls: Iterable[str], files: TlsFiles) -> tuple[str, ...]:
    return tuple(url for url in urls if not (address(url).tls and files.cacert))


def warnings(config: NodeConfig, *, authentication_is_on: bool) -> Iterator[str]:
    clients = open_to_other_hosts(config.listen_client_urls, config.client_tls)
    if clients and not authentication_is_on:
        yield (
            f"this store is open: authentication is off, so anyone who can reach {', '.join(clients)} can "
            f"{_MEANS}. Turn it on with `jobguard cluster auth enable`; {_FIX}"
        )
    if peers := open_to_other_hosts(config.listen_peer_urls, config.peer_tls):
        despite = ", without a password" if authentication_is_on else ""
        yield (
            f"peers need no certificate, so anyone who can reach {', '.join(peers)} can act as a member and "
            f"{_MEANS}{despite}. Use https with --peer-trusted-ca-file; {_FIX}"
        )
