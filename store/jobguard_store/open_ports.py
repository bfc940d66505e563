"""Say at a node's start which of its ports other hosts can use without proving who they are."""

from collections.abc import Iterator

from jobguard.etcd.loopback import is_loopback
from jobguard_store.addresses import address
from jobguard_store.config import NodeConfig

_MEANS = "read all data and run any task on the workers"
_FIX = "`jobguard cluster init` sets up a secure cluster"


def warnings(config: NodeConfig, *, authentication_is_on: bool) -> Iterator[str]:
    clients = [
        url
        for url in config.listen_client_urls
        if not is_loopback(url) and not (address(url).tls and config.client_tls.cacert)
    ]
    if clients and not authentication_is_on:
        yield (
            f"this store is open: authentication is off, so anyone who can reach {', '.join(clients)} can "
            f"{_MEANS}. Turn it on with `jobguard cluster auth enable`; {_FIX}"
        )
    peers = [url for url in config.listen_peer_urls if not is_loopback(url)]
    if peers and not config.peer_tls.cacert:
        despite = ", without a password" if authentication_is_on else ""
        yield (
            f"peers need no certificate, so anyone who can reach {', '.join(peers)} can act as a member and "
            f"{_MEANS}{despite}. Use https with --peer-trusted-ca-file; {_FIX}"
        )
