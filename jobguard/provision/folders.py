"""Decide what is in each config folder of a cluster, and keep the folders up to date.

    <host>/   store.toml      ca.pem   node.pem node-key.pem   users.json
    app/      settings.toml   ca.pem   password                web-token
    admin/    settings.toml   ca.pem   password                users.json   ca-key.pem

Invariant: the authority's key and root's password are only in admin/. Nodes get the hashes of passwords.
"""

import json
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

import bcrypt

from jobguard.errors import ConfigurationError
from jobguard.inputs import config_dir
from jobguard.inputs.urls import endpoint_urls
from jobguard.provision.certificates import Authority, expiry
from jobguard.provision.files import Files, create_folders, explained, replace_file

APP = "app"
ADMIN = "admin"
"""The folders of the clients. No node may have these names."""

CLIENT_PORT = 2379

CA = "ca.pem"
CA_KEY = "ca-key.pem"
NODE_CERT = "node.pem"
NODE_KEY = "node-key.pem"
PASSWORD = "password"
USERS = "users.json"

_WRONG_OUT = "--out must be the folder that `jobguard cluster init` wrote"
# The store uses the same cost, so the time of a login does not reveal which users exist.
_BCRYPT_COST = 10
_ENDPOINTS = re.compile(r"""^endpoints\s*=\s*(\[.*?["',\s]\]|".*?"|'.*?')""", re.MULTILINE | re.DOTALL)
_FOUNDS = re.compile(r"""^initial[-_]cluster[-_]state\s*=\s*["']new["']""", re.MULTILINE)
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,127}", re.ASCII)
_HOST_AND_PORT = re.compile(r"(?:\[(?P<v6>[^\]]+)\]|(?P<host>[^:]+))(?::(?P<port>\d+))?", re.ASCII)
_DNS_NAME = re.compile(r"([a-z0-9_][\w-]{0,62}\.)*(?!\d+$)[a-z0-9_][\w-]{0,62}", re.ASCII)


# --- hosts, as the operator writes them: [NAME=]HOST[:PORT] -------------------------------------------------


@dataclass(frozen=True, slots=True)
class Host:
    """One node of a cluster. Clients reach it at `port`, and its peers at the next port.

    `name` is the name of the member, and of its folder.
    """

    name: str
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
        # On the host itself, its name often stands for 127.0.1.1, and in a container for no address yet. So a
        # node with a name listens on "::", which includes IPv4.
        is_name = isinstance(self.address, str) and self.address != "localhost"
        where = IPv6Address("::") if is_name else self.address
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
    match = _HOST_AND_PORT.fullmatch(where)
    address = _address(match["v6"] or match["host"] if match else where)
    port = int(match["port"]) if match and match["port"] else CLIENT_PORT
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


# --- the folders --------------------------------------------------------------------------------------------


def create(out: Path, hosts: Sequence[Host]) -> None:
    """Write the folders of a new cluster. Raises ConfigurationError."""
    authority = Authority.create()
    passwords = {"root": secrets.token_urlsafe(32), APP: secrets.token_urlsafe(32)}
    hashes = {
        user: bcrypt.hashpw(password.encode(), bcrypt.gensalt(_BCRYPT_COST)).decode()
        for user, password in passwords.items()
    }
    users = _line(json.dumps(hashes, indent=2))
    members = [f"{host.name}={host.peer_url}" for host in hosts]

    def client(user: str) -> Files:
        endpoints = [host.client_url for host in hosts]
        settings = {"endpoints": endpoints, "cacert": CA, "username": user, "password_file": PASSWORD}
        heading = "Settings of jobguard, without the prefix jobguard_. Paths are relative to this folder."
        return {
            config_dir.CLIENT_FILE: _toml(heading, settings),
            CA: authority.certificate_pem,
            PASSWORD: _line(passwords[user]),
        }

    create_folders(
        out,
        {
            ADMIN: {**client("root"), CA_KEY: authority.key_pem, USERS: users},
            APP: {**client(APP), config_dir.WEB_TOKEN_FILE: _line(f"jg_{secrets.token_urlsafe(24)}")},
            **{host.name: _node(host, members, "new", authority, users) for host in hosts},
        },
    )


def create_for_added(out: Path, host: Host, members: Sequence[str]) -> None:
    """Write the folder of a node that joins `members`, which are of the form name=url.

    If an earlier call has written it, it stays as it is. Raises ConfigurationError.
    """
    authority = load_authority(out)
    if (out / host.name).exists():
        flags = _read(out / host.name, config_dir.NODE_FILE)
        if flags.get("advertise_client_urls") != host.client_url:
            raise ConfigurationError(
                f"{out / host.name} is for another address: move it, or choose a name with NAME=HOST"
            )
        return
    with explained():
        users = (out / ADMIN / USERS).read_bytes()
    together = [*members, f"{host.name}={host.peer_url}"]
    create_folders(out, {host.name: _node(host, together, "existing", authority, users)})


def _node(host: Host, members: Sequence[str], state: str, authority: Authority, users: bytes) -> Files:
    certificate, key = authority.issue(host.address)
    clients, peers = host.listen_urls
    flags = {
        "name": host.name,
        "listen-client-urls": clients,
        "advertise-client-urls": host.client_url,
        "listen-peer-urls": peers,
        "initial-cluster": ",".join(members),
        "initial-cluster-state": state,
        "initial-cluster-token": authority.fingerprint[:16],
        "initial-users-file": USERS,
        "cert-file": NODE_CERT,
        "key-file": NODE_KEY,
        "peer-cert-file": NODE_CERT,
        "peer-key-file": NODE_KEY,
        "peer-trusted-ca-file": CA,
        "peer-client-cert-auth": True,
        "backup-interval": "12h",
    }
    return {
        config_dir.NODE_FILE: _toml("Flags of `jobguard store`. Paths are relative to this folder.", flags),
        CA: authority.certificate_pem,
        NODE_CERT: certificate,
        NODE_KEY: key,
        USERS: users,
    }


def add_endpoint(out: Path, url: str) -> None:
    """Add a node to the endpoints in app/ and admin/, and leave the rest of these files as it is."""
    for folder in (out / ADMIN, out / APP):
        if not folder.exists():
            continue
        written = _read(folder, config_dir.CLIENT_FILE).get("endpoints")
        if isinstance(written, str | list) and url not in (known := endpoint_urls(written)):
            path = folder / config_dir.CLIENT_FILE
            text = path.read_text()
            if not (match := _ENDPOINTS.search(text)):
                raise ConfigurationError(f"the host was added, but not to {path}: add {url} to its endpoints")
            line = f"endpoints = {json.dumps([*known, url])}"
            replace_file(path, (text[: match.start()] + line + text[match.end() :]).encode())


def end_founding(folder: Path) -> None:
    """Keep a store's only founder from founding another store after the loss of its disk."""
    if (path := folder / config_dir.NODE_FILE).exists():
        with explained():
            text = path.read_text()
        replace_file(path, _FOUNDS.sub('initial-cluster-state = "existing"', text).encode())


def renew(out: Path, admin: Path | None = None) -> dict[Path, datetime]:
    """Replace the certificate in each node's folder. Return the new files, each with its expiry."""
    admin = admin or out / ADMIN
    authority = _authority_in(
        admin, f"{_WRONG_OUT}. If you have moved the folder admin, name it with --admin"
    )
    renewed = {}
    for path in sorted(out.glob(f"*/{NODE_CERT}")):
        try:
            with explained():
                renewed[path] = authority.renew(path.read_bytes())
        except ValueError as error:
            raise ConfigurationError(f"nothing was renewed, because of {path}: {error}") from None
    if not renewed:
        raise ConfigurationError(
            f"{out} has no folder of a node: copy each node's {NODE_CERT} to {out}/NAME/"
        )
    for path, certificate in renewed.items():
        replace_file(path, certificate)
    return {path: expiry(certificate) for path, certificate in renewed.items()}


def load_authority(out: Path) -> Authority:
    return _authority_in(out / ADMIN, _WRONG_OUT)


def _authority_in(admin: Path, if_missing: str) -> Authority:
    with explained():
        if not (admin / CA_KEY).exists():
            raise ConfigurationError(f"there is no {admin / CA_KEY}: {if_missing}")
        certificate = (admin / CA).read_bytes()
        key = (admin / CA_KEY).read_bytes()
    try:
        return Authority.load(certificate, key)
    except ValueError as error:
        raise ConfigurationError(f"the authority in {admin} cannot be used: {error}") from None


def _read(folder: Path, file: str) -> dict[str, object]:
    try:
        return config_dir.read(str(folder), file)
    except config_dir.UnusableConfigDir as error:
        raise ConfigurationError(str(error)) from None


def _toml(heading: str, values: Mapping[str, object]) -> bytes:
    # TOML spells ASCII strings, booleans and lists as JSON does.
    return _line(
        "\n".join([f"# {heading}", *(f"{key} = {json.dumps(value)}" for key, value in values.items())])
    )


def _line(text: str) -> bytes:
    return f"{text}\n".encode()
