"""The flags of a node, under etcd's names: where they come from, and how they are checked before a start."""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from jobguard.inputs import config_dir, variables
from jobguard.inputs.urls import is_loopback
from jobguard_store.addresses import address, check_url, parse_urls
from jobguard_store.errors import StartupError
from jobguard_store.machine.commands import LEVEL
from jobguard_store.tls import NO_TLS, TlsFiles, tls_files

DEFAULT_NAME = "default"
DEFAULT_CLIENT_URL = "http://127.0.0.1:2379"
DEFAULT_PEER_URL = "http://127.0.0.1:2380"
DEFAULT_TOKEN = "etcd-cluster"
# These are the values of --initial-cluster-state.
NEW = "new"
EXISTING = "existing"
HEARTBEAT_INTERVAL_MS = 100
ELECTION_TIMEOUT_MS = 1000
ELECTION_TIMEOUT_MS_MAX = 50_000
# These limit the history that is kept for reads and watches of the past. The limit reached first counts.
AUTO_COMPACTION_RETENTION = "1h"
AUTO_COMPACTION_REVISIONS = 1_000_000
QUOTA_BACKEND_BYTES = 2 << 30
# Half of these log entries stay after trimming, as many as etcd keeps for a member that lags.
SNAPSHOT_COUNT = 10_000
# With less than five heartbeats in an election timeout, one late packet would depose a healthy leader. etcd
# demands the same.
HEARTBEATS_PER_ELECTION_MIN = 5
BACKUP_INTERVAL = "12h"
BACKUP_COUNT = 14
# As in etcd, a request gets two election timeouts on top of this.
REQUEST_TIMEOUT_S = 5.0
LEADER_WAIT_ELECTIONS = 3
_BCRYPT_HASH = re.compile(r"\$2[aby]\$\d\d\$[./A-Za-z0-9]{53}")
_DURATION = re.compile(r"(?:(\d+(?:\.\d+)?)h)?(?:(\d+(?:\.\d+)?)m)?(?:(\d+(?:\.\d+)?)s)?")


@dataclass(frozen=True, slots=True)
class Voter:
    """A member of the initial cluster."""

    name: str
    peer_urls: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestLimits:
    # How often the node has been started. This is part of each request's number, so that no number is used
    # again after a restart.
    boot: int
    # After this long without any leader, a request fails with NoLeader.
    leader_wait_s: float
    timeout_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    name: str = DEFAULT_NAME
    data_dir: Path = Path(f"{DEFAULT_NAME}.jobguard")
    listen_client_urls: tuple[str, ...] = (DEFAULT_CLIENT_URL,)
    advertise_client_urls: tuple[str, ...] = (DEFAULT_CLIENT_URL,)
    listen_peer_urls: tuple[str, ...] = (DEFAULT_PEER_URL,)
    initial_advertise_peer_urls: tuple[str, ...] = (DEFAULT_PEER_URL,)
    initial_cluster: tuple[Voter, ...] = (Voter(DEFAULT_NAME, (DEFAULT_PEER_URL,)),)
    initial_cluster_state: str = NEW
    initial_cluster_token: str = DEFAULT_TOKEN
    heartbeat_interval_ms: int = HEARTBEAT_INTERVAL_MS
    election_timeout_ms: int = ELECTION_TIMEOUT_MS
    snapshot_count: int = SNAPSHOT_COUNT
    auto_compaction_retention_s: float = 3600.0
    auto_compaction_revisions: int = AUTO_COMPACTION_REVISIONS
    quota_backend_bytes: int = QUOTA_BACKEND_BYTES
    listen_metrics_urls: tuple[str, ...] = ()
    cors: frozenset[str] = frozenset()
    client_tls: TlsFiles = NO_TLS
    peer_tls: TlsFiles = NO_TLS
    # This maps each user to the hash of the password.
    initial_users: Mapping[str, bytes] = field(default_factory=dict, repr=False, hash=False)
    # Without a `backup_dir`, backups go to `data_dir`/backups. An interval of 0 turns them off.
    backup_dir: Path | None = None
    backup_interval_s: float = 0.0
    backup_count: int = BACKUP_COUNT
    # This build reads log commands up to this level. It is no flag, but tests lower it to play older builds.
    level: int = LEVEL

    @property
    def database_path(self) -> Path:
        return self.data_dir / "node.sqlite"

    @property
    def heartbeat_s(self) -> float:
        return self.heartbeat_interval_ms / 1000

    @property
    def election_s(self) -> float:
        return self.election_timeout_ms / 1000

    @property
    def election_ticks(self) -> int:
        return self.election_timeout_ms // self.heartbeat_interval_ms

    def request_limits(self, boot: int) -> RequestLimits:
        return RequestLimits(
            boot=boot,
            leader_wait_s=LEADER_WAIT_ELECTIONS * self.election_s,
            timeout_s=REQUEST_TIMEOUT_S + 2 * self.election_s,
        )

    @classmethod
    def from_flags(
        cls,
        *,
        name: str = DEFAULT_NAME,
        data_dir: str | Path | None = None,
        listen_client_urls: str = DEFAULT_CLIENT_URL,
        advertise_client_urls: str | None = None,
        listen_peer_urls: str = DEFAULT_PEER_URL,
        initial_advertise_peer_urls: str | None = None,
        initial_cluster: str | None = None,
        initial_cluster_state: str = NEW,
        initial_cluster_token: str = DEFAULT_TOKEN,
        heartbeat_interval: int = HEARTBEAT_INTERVAL_MS,
        election_timeout: int = ELECTION_TIMEOUT_MS,
        snapshot_count: int = SNAPSHOT_COUNT,
        auto_compaction_retention: str = AUTO_COMPACTION_RETENTION,
        auto_compaction_revisions: int = AUTO_COMPACTION_REVISIONS,
        quota_backend_bytes: int = QUOTA_BACKEND_BYTES,
        listen_metrics_urls: str | None = None,
        cors: str = "",
        cert_file: str = "",
        key_file: str = "",
        client_cert_auth: bool = False,
        trusted_ca_file: str = "",
        peer_cert_file: str = "",
        peer_key_file: str = "",
        peer_client_cert_auth: bool = False,
        peer_trusted_ca_file: str = "",
        peer_cert_allowed_cn: str = "",
        initial_users_file: str | None = None,
        backup_dir: str | None = None,
        backup_interval: str | None = None,
        backup_count: int = BACKUP_COUNT,
    ) -> NodeConfig:
        """Check the operator's flags. Raises StartupError."""
        if not name or any(mark in name for mark in "=,/"):
            raise StartupError(f"--name {name!r} must not be empty or contain '=', ',' or '/'.")
        listen_peers = parse_urls("--listen-peer-urls", listen_peer_urls)
        listen_clients = parse_urls("--listen-client-urls", listen_client_urls)
        if advertise_client_urls is None:
            _check_names_a_host(listen_clients, "--listen-client-urls", "--advertise-client-urls")
        if initial_advertise_peer_urls is None and initial_cluster is None:
            _check_names_a_host(listen_peers, "--listen-peer-urls", "--initial-advertise-peer-urls")
        peers = parse_urls("--initial-advertise-peer-urls", initial_advertise_peer_urls or listen_peer_urls)
        voters = (Voter(name, peers),) if initial_cluster is None else parse_cluster(initial_cluster)
        _check_own_voter(name, peers, voters, advertised=initial_advertise_peer_urls is not None)
        if initial_cluster_state not in (NEW, EXISTING):
            raise StartupError(
                f"--initial-cluster-state {initial_cluster_state!r} is not {NEW} or {EXISTING}."
            )
        _check_timing(heartbeat_interval, election_timeout)
        _check_amounts(snapshot_count, auto_compaction_revisions, quota_backend_bytes, backup_count)
        own = next(voter for voter in voters if voter.name == name)
        return cls(
            name=name,
            data_dir=Path(data_dir) if data_dir is not None else Path(f"{name}.jobguard"),
            listen_client_urls=listen_clients,
            advertise_client_urls=(
                parse_urls("--advertise-client-urls", advertise_client_urls)
                if advertise_client_urls is not None
                else listen_clients
            ),
            listen_peer_urls=listen_peers,
            initial_advertise_peer_urls=own.peer_urls,
            initial_cluster=voters,
            initial_cluster_state=initial_cluster_state,
            initial_cluster_token=initial_cluster_token,
            heartbeat_interval_ms=heartbeat_interval,
            election_timeout_ms=election_timeout,
            snapshot_count=snapshot_count,
            auto_compaction_retention_s=_seconds("--auto-compaction-retention", auto_compaction_retention),
            auto_compaction_revisions=auto_compaction_revisions,
            quota_backend_bytes=quota_backend_bytes,
            listen_metrics_urls=_metrics_urls(listen_metrics_urls),
            cors=_origins(cors),
            initial_users={} if initial_users_file is None else _read_users(initial_users_file),
            backup_dir=Path(backup_dir) if backup_dir else None,
            backup_interval_s=_seconds(
                "--backup-interval", backup_interval or (BACKUP_INTERVAL if backup_dir else "0")
            ),
            backup_count=backup_count,
            client_tls=tls_files(
                listen_clients,
                prefix="",
                cert=cert_file,
                key=key_file,
                cacert=trusted_ca_file,
                client_auth=client_cert_auth,
            ),
            peer_tls=tls_files(
                listen_peers,
                prefix="peer-",
                cert=peer_cert_file,
                key=peer_key_file,
                cacert=peer_trusted_ca_file,
                client_auth=peer_client_cert_auth,
                allowed_cn=peer_cert_allowed_cn,
            ),
        )

    def check_schemes(self) -> None:
        """Raise StartupError unless this node listens with the schemes, http or https, that it advertises."""
        for flag, urls in (
            ("--listen-client-urls", self.listen_client_urls),
            ("--listen-peer-urls", self.listen_peer_urls),
            ("--listen-metrics-urls", self.listen_metrics_urls),
        ):
            for url in urls:
                try:
                    # Binding encodes the host like this too, and the UnicodeError would not be caught there.
                    address(url).host.encode("idna")
                except UnicodeError:
                    raise StartupError(f"{flag} {url}: {address(url).host} is not a host name.") from None
        # Clients may be given https URLs although this node listens on http: a proxy may handle TLS.
        plain = [url for url in self.advertise_client_urls if not address(url).tls]
        if plain and all(address(url).tls for url in self.listen_client_urls):
            raise StartupError(
                f"--advertise-client-urls {plain[0]} is not https, but --listen-client-urls has only https."
            )
        heard = {address(url).tls for url in self.listen_peer_urls}
        for url in self.initial_advertise_peer_urls:
            if address(url).tls not in heard:
                raise StartupError(
                    f"--initial-advertise-peer-urls {url} is {urlsplit(url).scheme}, "
                    f"but --listen-peer-urls {','.join(self.listen_peer_urls)} is not."
                )
        peers = [url for voter in self.initial_cluster for url in voter.peer_urls]
        if self.initial_cluster_state == NEW and len({address(url).tls for url in peers}) > 1:
            raise StartupError(f"--initial-cluster has both http and https peer URLs: {', '.join(peers)}.")


# --- checks of single flags ---------------------------------------------------------------------------------


def parse_cluster(text: str) -> tuple[Voter, ...]:
    """Parse `name=url,name=url`. A member that is named twice has two URLs. Raises StartupError."""
    urls: dict[str, list[str]] = {}
    for part in (part.strip() for part in text.split(",")):
        name, equals, url = part.partition("=")
        if not equals or not name:
            raise StartupError(f"--initial-cluster {part!r} is not of the form name=http://host:port.")
        check_url("--initial-cluster", url)
        urls.setdefault(name, []).append(url.rstrip("/"))
    taken = [url for of_member in urls.values() for url in of_member]
    twice = next((url for url in taken if taken.count(url) > 1), None)
    if twice is not None:
        raise StartupError(
            f"--initial-cluster names {twice} twice; every member needs a peer URL of its own."
        )
    return tuple(Voter(name, tuple(sorted(of_member))) for name, of_member in sorted(urls.items()))


def _read_users(file: str) -> dict[str, bytes]:
    try:
        users = json.loads(Path(file).read_bytes())
    except OSError as error:
        raise StartupError(f"--initial-users-file {file} cannot be read: {error.strerror}.") from None
    except ValueError:
        users = None
    if not isinstance(users, dict) or "root" not in users or not all(map(_is_user, users.items())):
        raise StartupError(
            f"--initial-users-file {file} must be a JSON object that has the bcrypt hash of each user's "
            "password, and root among the users."
        )
    return {name: hashed.encode() for name, hashed in users.items()}


def _is_user(user: tuple[str, object]) -> bool:
    name, hashed = user
    return bool(name and isinstance(hashed, str) and _BCRYPT_HASH.fullmatch(hashed))


def _metrics_urls(text: str | None) -> tuple[str, ...]:
    # Only http is allowed, so that monitoring needs no client certificate.
    urls = parse_urls("--listen-metrics-urls", text) if text else ()
    secured = next((url for url in urls if not url.startswith("http://")), None)
    if secured is not None:
        raise StartupError(f"--listen-metrics-urls {secured!r} is not a URL of the form http://host:port.")
    return urls


def _origins(text: str) -> frozenset[str]:
    origins = [origin.strip().rstrip("/").lower() for origin in text.split(",") if origin.strip()]
    for given in origins:
        if not re.fullmatch(r"\*|[a-z][a-z0-9+.-]*://[^/*\s]+", given):
            raise StartupError(f"--cors {given!r} is not an origin such as https://ops.example.org, or *.")
    return frozenset(origins)


def _check_names_a_host(urls: tuple[str, ...], listens: str, advertises: str) -> None:
    everywhere = next((url for url in urls if address(url).host in ("0.0.0.0", "::")), None)
    if everywhere is not None:
        raise StartupError(
            f"{advertises} is required with {listens} {everywhere}, which others cannot connect to."
        )


def _check_own_voter(
    name: str, peer_urls: tuple[str, ...], voters: tuple[Voter, ...], *, advertised: bool
) -> None:
    own = next((voter for voter in voters if voter.name == name), None)
    if own is None:
        known = ", ".join(voter.name for voter in voters)
        raise StartupError(f"--name {name!r} is not in --initial-cluster, which names {known}.")
    if advertised and own.peer_urls != tuple(sorted(peer_urls)):
        raise StartupError(
            f"--initial-advertise-peer-urls {','.join(peer_urls)} differs from what --initial-cluster "
            f"says of {name!r}: {','.join(own.peer_urls)}."
        )


def _seconds(flag: str, text: str) -> float:
    if text.isdecimal():
        # As in etcd, a number without a unit is in hours.
        return 3600.0 * int(text)
    parts = _DURATION.fullmatch(text)
    if not text or parts is None:
        raise StartupError(f"{flag} {text!r} is not a duration such as 90s, 10m or 1h30m.")
    hours, minutes, seconds = (float(part or 0) for part in parts.groups())
    return 3600 * hours + 60 * minutes + seconds


def _check_amounts(
    snapshot_count: int, auto_compaction_revisions: int, quota_backend_bytes: int, backup_count: int
) -> None:
    if snapshot_count <= 0:
        raise StartupError(f"--snapshot-count {snapshot_count} must be at least 1.")
    if auto_compaction_revisions < 0:
        raise StartupError(
            f"--auto-compaction-revisions {auto_compaction_revisions} must be positive, or 0: no limit."
        )
    if quota_backend_bytes < 0:
        raise StartupError(
            f"--quota-backend-bytes {quota_backend_bytes} must be at least 1, or 0 for no quota."
        )
    if backup_count <= 0:
        raise StartupError(f"--backup-count {backup_count} must be at least 1.")


def _check_timing(heartbeat_ms: int, election_ms: int) -> None:
    if heartbeat_ms <= 0:
        raise StartupError(f"--heartbeat-interval {heartbeat_ms} must be at least 1 millisecond.")
    if election_ms < HEARTBEATS_PER_ELECTION_MIN * heartbeat_ms:
        raise StartupError(
            f"--election-timeout {election_ms} must be at least {HEARTBEATS_PER_ELECTION_MIN} times "
            f"--heartbeat-interval {heartbeat_ms}."
        )
    if election_ms > ELECTION_TIMEOUT_MS_MAX:
        raise StartupError(f"--election-timeout {election_ms} must be at most {ELECTION_TIMEOUT_MS_MAX}.")


# --- flags from variables and folders -----------------------------------------------------------------------
# --config-dir takes a command's defaults from a folder of `jobguard cluster init`. Flags and environment
# variables come before the folder.


class FromVariable(click.Option):
    """An option whose environment variable may have quotes and spaces around it, or be empty."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.show_envvar = True

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        return variables.variable(str(self.envvar))


def node_folder[F: Callable[..., Any]](*, all_flags: bool) -> Callable[[F], F]:
    """Read a node's folder. If the command has `all_flags` of a node, an unknown name is an error."""

    def defaults(context: click.Context, folder: str) -> dict[str, Any]:
        known = [option.name for option in context.command.params if option.name and option.expose_value]
        return config_dir.read(folder, config_dir.NODE_FILE, known if all_flags else None)

    return _option("JOBGUARD_STORE_CONFIG_DIR", "This host's folder from `jobguard cluster init`.", defaults)


def admin_folder[F: Callable[..., Any]]() -> Callable[[F], F]:
    def defaults(context: click.Context, folder: str) -> dict[str, Any]:
        values = config_dir.read(folder, config_dir.CLIENT_FILE)
        is_typed = context.get_parameter_source("config_dir") is click.core.ParameterSource.COMMANDLINE
        if is_typed and (warning := config_dir.overridden(folder)):
            click.echo(warning, err=True)
        if variables.variable("JOBGUARD_PASSWORD"):
            values.pop("password_file", None)
        return values

    return _option(config_dir.VARIABLE, "The folder `admin` from `jobguard cluster init`.", defaults)


def _option[F: Callable[..., Any]](
    variable: str, help: str, defaults: Callable[[click.Context, str], dict[str, Any]]
) -> Callable[[F], F]:
    def use(context: click.Context, _option: click.Parameter, folder: str | None) -> None:
        if folder is None:
            return
        try:
            values = defaults(context, folder)
        except config_dir.UnusableConfigDir as error:
            raise click.UsageError(f"{error}.") from None
        context.default_map = {
            name: ",".join(map(str, value)) if isinstance(value, list) else value
            for name, value in values.items()
        }

    return click.option(
        "--config-dir",
        metavar="DIR",
        cls=FromVariable,
        envvar=variable,
        is_eager=True,
        expose_value=False,
        callback=use,
        help=help,
    )


# --- ports that other hosts can use without proving who they are --------------------------------------------

_MEANS = "read all data and run any task on the workers"
_FIX = "`jobguard cluster init` sets up a secure cluster"


def open_to_other_hosts(urls: Iterable[str], files: TlsFiles) -> tuple[str, ...]:
    return tuple(url for url in without_certificate(urls, files) if not is_loopback(url))


def without_certificate(urls: Iterable[str], files: TlsFiles) -> tuple[str, ...]:
    return tuple(url for url in urls if not (address(url).tls and files.cacert))


def open_port_warnings(config: NodeConfig, *, authentication_is_on: bool) -> Iterator[str]:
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
