"""The client of a store, with all calls on it, and with locks, elections, sessions and watches.

The module can be called: `jobguard.client()` returns the process's own client.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from datetime import timedelta
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Self

from jobguard.election import Election
from jobguard.errors import ConfigurationError
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient, Grant, Known
from jobguard.etcd.http import Endpoint
from jobguard.etcd.tls import Path
from jobguard.etcd.txn import (
    compare_absent,
    compare_created,
    compare_mod,
    compare_present,
    compare_value,
    delete_op,
    get_op,
    put_op,
)
from jobguard.inputs import config_dir
from jobguard.inputs.urls import configured_urls, endpoints_and_login
from jobguard.inputs.variables import variable
from jobguard.lock import Lock
from jobguard.locking.late_settings import note_origin
from jobguard.semaphore import Semaphore
from jobguard.session import Session, close_spare
from jobguard.settings import Settings
from jobguard.typed_config import TypedConfig, close_configs, config_of
from jobguard.watch import Watch

if TYPE_CHECKING:
    from jobguard.once import Once

__all__ = [
    "Client",
    "Grant",
    "Known",
    "compare_absent",
    "compare_created",
    "compare_mod",
    "compare_present",
    "compare_value",
    "delete_op",
    "get_op",
    "put_op",
    "shared",
]


log = logging.getLogger("jobguard.client")


class _Default(str):
    """The default of an argument, which differs from the same string passed by the caller."""


_LOCAL_NODE = _Default("http://127.0.0.1:2379")
_DEFAULT_NAMESPACE = _Default("default")


class Client(EtcdClient):
    """A client of one store, given the URLs of its nodes. It uses the first node until that one fails.

    A store that was restored, recovered or started in an empty folder is a new cluster, although its URLs are
    the same. While nodes of both clusters answer, each call raises WrongCluster. Once no node of the old
    cluster answers, the client switches to the new one and logs a warning. Locks, leaderships and sessions
    of the old cluster are then lost, and their `check()` raises.
    """

    def __init__(
        self,
        endpoints: Sequence[str] | str = _LOCAL_NODE,
        *,
        namespace: str = _DEFAULT_NAMESPACE,
        timeout: float = 5.0,
        cacert: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        username: str | None = None,
        password: str | None = None,
        password_file: Path | None = None,
    ) -> None:
        """Check the arguments; the first call connects. Raises ConfigurationError.

        Without `endpoints`, and with JOBGUARD_CONFIG_DIR set, the settings of the environment supply the
        store, the namespace, the certificates and the user. Without that variable, it uses the local node,
        and refuses an environment that names another. `EtcdClient` explains the arguments.
        """
        self._may_be_isolated = endpoints is _LOCAL_NODE
        if endpoints is _LOCAL_NODE and variable(config_dir.VARIABLE):
            settings = Settings.from_environment()
            endpoints = settings.endpoints
            cacert = cacert or settings.cacert
            cert = cert or settings.cert
            key = key or settings.key
            username = username or settings.username
            if namespace is _DEFAULT_NAMESPACE:
                namespace = settings.namespace
            if password is None and password_file is None:
                password = settings.password
                password_file = settings.password_file
        elif endpoints is _LOCAL_NODE and not isolation.applies():
            # To obey these variables would move the locks of programs that already run with them.
            if not _is_local_node(variable("JOBGUARD_ENDPOINTS") or _LOCAL_NODE):
                raise _not_read("JOBGUARD_ENDPOINTS", to_stay=repr(_LOCAL_NODE))
            if namespace is _DEFAULT_NAMESPACE and variable("JOBGUARD_NAMESPACE") not in (
                None,
                "",
                namespace,
            ):
                raise _not_read("JOBGUARD_NAMESPACE", to_stay="namespace='default'")
        super().__init__(
            endpoints,
            namespace=str(namespace) if namespace is _DEFAULT_NAMESPACE else namespace,
            timeout=timeout,
            cacert=cacert,
            cert=cert,
            key=key,
            username=username,
            password=password,
            password_file=password_file,
        )
        if self._may_be_isolated:
            isolation.clients[id(self)] = self

    @classmethod
    def from_settings(cls, settings: Settings, *, timeout: float | None = None) -> Self:
        """Create a client with the endpoints, namespace and credentials of `settings`."""
        client = cls(
            settings.endpoints,
            namespace=settings.namespace,
            timeout=settings.timeout if timeout is None else timeout,
            cacert=settings.cacert,
            cert=settings.cert,
            key=settings.key,
            username=settings.username,
            password=settings.password,
            password_file=settings.password_file,
        )
        client._may_be_isolated = True
        isolation.clients[id(client)] = client
        return client

    def close(self) -> None:
        """Close idle connections, and revoke the leases kept for the next locks. The client stays usable."""
        close_configs(self)
        close_spare(self)
        super().close()

    def watch(self, key: str | bytes, *, prefix: bool = True, start_revision: int = 0) -> Watch:
        """Watch a key or a prefix from `start_revision` on. 0 means the next revision.

        >>> with client.watch("servers/") as changes:
        ...     _ = client.put("servers/s1", "up")
        ...     next(iter(changes)).kv.value
        b'up'
        """
        return Watch(self, key, prefix=prefix, start_revision=start_revision)

    def session(self, ttl: float = 15.0) -> Session:
        """Grant a lease and keep it alive in a thread until the session is closed. Raises Unavailable.

        >>> with client.session(ttl=15) as session:  # its keys go when this process dies
        ...     _ = client.put("servers/s1", "up", session.lease_id)
        >>> client.get("servers/s1") is None
        True
        """
        return Session(self, ttl)

    def lock(self, name: str, ttl: float = 15.0, *, timeout: float | None = None) -> Lock:
        """Return the fair lock `name`, not yet taken. `timeout` is the default of its `acquire`.

        >>> with client.lock("reports", timeout=10) as lock:
        ...     print("its fencing token is", lock.fencing_token)
        its fencing token is ...

        In asyncio write `async with`. As a decorator it holds the lock during each call:

        >>> @client.lock("reports")
        ... def make_reports() -> str:
        ...     return "done"
        >>> make_reports()
        'done'
        """
        return Lock(self, name, ttl, timeout=timeout)

    def once(
        self,
        name: str,
        *,
        cron: str = "",
        every: str | timedelta = "",
        zone: str = "",
        wait: bool = False,
        stand_by: bool = True,
        tries: int = 1,
        ttl: float = 15.0,
    ) -> Once:
        """Return a job that several hosts start at about the same time, and that one of them runs.

            @client.once("backup", cron="0 2 * * *")
            def backup() -> None: ...

        Call the function on each host when it is due, for example from cron. It runs on one host. On the
        others it waits until the run has ended, and returns None; if the host dies, one of them takes over.
        As a `with` block it raises Skipped where there is nothing to do.

        The times are `cron` or `every` (5m, 1h, 1d or a timedelta), in `zone`, or else in the host's time
        zone. They name the planned run that a call belongs to. If the previous run has not ended, this one is
        skipped; with `wait`, it waits instead. With `stand_by` False, the other hosts do not wait. A run
        that fails is tried `tries` times in all.
        """
        # The import is late, so that workers and programs that only take locks start faster.
        from jobguard.once import Once

        return Once(
            self,
            name,
            cron=cron,
            every=every,
            zone=zone,
            wait=wait,
            stand_by=stand_by,
            tries=tries,
            ttl=ttl,
        )

    def semaphore(
        self, name: str, limit: int, ttl: float = 15.0, *, timeout: float | None = None
    ) -> Semaphore:
        """Return the semaphore `name`, for at most `limit` holders at a time. It has no fencing token.

        >>> with client.semaphore("geocoder", 5):  # five requests at a time, from all hosts together
        ...     pass
        """
        return Semaphore(self, name, limit, ttl, timeout=timeout)

    def election(self, name: str, ttl: float = 15.0) -> Election:
        """Return a candidate in the election `name`. A `with` block, or `campaign`, waits until it leads.

        >>> with client.election("importer") as election:
        ...     election.is_leader()  # ask before each piece of work
        True
        """
        return Election(self, name, ttl)

    def config[T](self, prefix: str, kind: type[T]) -> TypedConfig[T]:
        """Return the live configuration below `prefix` as an object of type `kind`.

        That is a frozen dataclass or a msgspec.Struct. Each call returns the same TypedConfig, whose `value`
        is read from memory.

        >>> from dataclasses import dataclass
        >>> @dataclass(frozen=True)
        ... class Mail:
        ...     host: str
        ...     port: int = 25
        >>> client.config("mail", Mail).update(host="mx1")
        >>> client.config("mail", Mail).value
        Mail(host='mx1', port=25)
        """
        return config_of(self, prefix, kind)


def _is_local_node(endpoints: str) -> bool:
    """Whether a setting names only the default address, in any spelling."""
    try:
        urls = {Endpoint.parse(url).url for url in endpoints_and_login(configured_urls(endpoints)).urls}
    # The setting names a database, or nothing that a client could use.
    except ConfigurationError:
        return False
    return urls <= {_LOCAL_NODE, "http://localhost:2379", "http://[::1]:2379"}


def _not_read(name: str, to_stay: str) -> ConfigurationError:
    # The variable's value stays out of the message, because it may have a password.
    return ConfigurationError(
        f"jobguard.Client() does not read {name}: write jobguard.Client({to_stay}) to stay where your "
        "locks are now, or stop all their holders and write jobguard.client() to use your settings"
    )


def shared() -> Client:
    """Return the process's own client, configured by the current Celery app or else by the environment."""
    return _shared(Settings.current())


@cache
def _shared(settings: Settings) -> Client:
    client = Client.from_settings(settings)
    note_origin(client, settings)
    return client


class _CallableModule(ModuleType):
    def __call__(self) -> Client:
        return shared()


sys.modules[__name__].__class__ = _CallableModule
