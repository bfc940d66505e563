"""Calls on one store over HTTP: keys, transactions, leases, members and clock offset.

One client serves all threads of a process. It may be made at import, because it connects at the first call. A
forked child closes the connections it inherited and opens its own. A call takes at most `timeout` seconds,
over all endpoints together.

When an answer is lost, the client sends these requests again by itself:

    reads, members, status     They change nothing.
    keepalive                  To renew a lease twice does no harm.
    grant                      The client chose the id. "Already exists" means that the first try succeeded.
    revoke                     A lease ends only once. "Not found" means that the first try succeeded.

It never repeats a put, a delete or a transaction that writes: the caller gets OutcomeUnknown. Only
`txn_until_known` sends the same transaction again, and the transaction's compares must make that
harmless.
"""

import logging
import secrets
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from itertools import count
from typing import NamedTuple, Self

import msgspec

from jobguard.errors import (
    Compacted,
    ConfigurationError,
    LeaseExists,
    LeaseNotFound,
    NotPermitted,
    OutcomeUnknown,
    ServerError,
    Unavailable,
    WrongCluster,
)
from jobguard.etcd import isolation, wire
from jobguard.etcd.clocks import Clock, StoreClock, our_clock
from jobguard.etcd.endpoints import MEMBERS, Endpoints, Node, classify_error, parse_address, read_error_answer
from jobguard.etcd.http import AnswerLost, NotConnected
from jobguard.etcd.login import Login
from jobguard.etcd.revisions import Revisions, is_linearizable
from jobguard.etcd.store_kinds import kind_of
from jobguard.etcd.tls import Certificates, Path, UnusableCertificate
from jobguard.etcd.txn import namespaced_key, prefix_end, to_bytes
from jobguard.etcd.wire import Compare, KeyValue, RequestOp, int64
from jobguard.inputs.django_tests import TEST_PREFIX
from jobguard.inputs.harmful_text import escape_our_log_records
from jobguard.inputs.urls import UrlLogin, endpoints_and_login
from jobguard.system.clock import boottime
from jobguard.system.forks import this_process
from jobguard.system.struct_types import build_decoders
from jobguard.system.threads import write_log

log = logging.getLogger("jobguard.client")


PAGE = 1000
"""Keys per request when a whole prefix is read."""

STATUS = "/v3/maintenance/status"

_NO_SPACE = "etcdserver: mvcc: database space exceeded"

RESTART_S = 30.0
"""How long a silent endpoint may be a node of the old cluster that is restarting."""
_CLUSTER_ID_TIMEOUT_S = 1.0
_SWITCHES_SOON = (
    "If the store was restored, recovered or emptied, this process switches to it within half a minute"
)
_TWO_CLUSTERS = (
    "If some nodes lost their data and began a new store, the others have the old data: delete nothing, and "
    "run `jobguard status`"
)

_arrivals: dict[tuple[str, ...], tuple[int, float]] = {}
"""By the URLs of a store: the cluster that has replaced another one there, and when this process noticed.

The time is by `boottime`. All clients share it, because an idle one may notice the change days later.
"""
_revisions: dict[tuple[str, ...], Revisions] = {}
"""By the URLs of a store, because two etcds with equal flags have the same cluster id."""


class Grant(NamedTuple):
    """A new lease, with its TTL in seconds. The TTL may be longer than was asked for."""

    id: int
    ttl: int


class Known(NamedTuple):
    """The answer to a transaction that may have been sent more than once.

    `repeated` is True if it was. The failure branch may then see what an earlier attempt wrote.
    """

    response: wire.TxnResponse
    repeated: bool


class NodeStatus(wire.StatusResponse, frozen=True):
    """A node's status, and by how many seconds its clock was ahead of this host's."""

    clock_offset: float | None = None


build_decoders(NodeStatus)


class EtcdClient:
    """Calls on one store. `jobguard.Client` adds locks, elections, sessions and watches."""

    # A client without explicit endpoints uses the test store while a test is isolated.
    _may_be_isolated = False

    def __init__(
        self,
        endpoints: Sequence[str] | str = "http://127.0.0.1:2379",
        *,
        namespace: str = "default",
        timeout: float = 5.0,
        cacert: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        username: str | None = None,
        password: str | None = None,
        password_file: Path | None = None,
    ) -> None:
        """Check the arguments; the first call connects. Raises ConfigurationError.

        `cacert` holds the authorities that may sign the certificate of an https node; by default the system's
        may. `cert` and `key` are the client's own certificate. All three are PEM files, and may be replaced
        at any time.

        The client logs in as `username` when the store asks for it. It reads a password file for each login.
        """
        # This is done here, because any code that logs the names or errors of jobs has a client.
        escape_our_log_records()
        secured = cacert is not None or cert is not None or key is not None
        self._scheme = "https" if secured else "http"
        given = endpoints_and_login(endpoints)
        username, password = given.completing(username, password, password_file)
        parsed = tuple(parse_address(url, self._scheme) for url in given.urls)
        if secured and kind_of(given.urls[0]).has_options_in_url:
            raise ConfigurationError(
                "cacert, cert and key are not for a database: put sslmode, sslrootcert, sslcert and sslkey "
                "into its URL"
            )
        self.namespace = namespace
        self.timeout = timeout
        certificates = None
        if secured or any(endpoint.tls for endpoint in parsed):
            try:
                certificates = Certificates(cacert=cacert, cert=cert, key=key)
            except UnusableCertificate as error:
                raise ConfigurationError(str(error)) from None
        if username is None and (password is not None or password_file is not None):
            raise ConfigurationError("a password needs a username")
        login = None if username is None else Login(username, password, password_file)
        self._endpoints = Endpoints(parsed, certificates, login)
        self._cluster_id = 0
        # This is the id of a new cluster, and the time since which no other cluster has answered.
        self._new_cluster: tuple[int, float] | None = None
        # This is when another store replaced ours, by `boottime`, or 0 if none has.
        self._replaced_at = 0.0
        self._clock = StoreClock()

    def __repr__(self) -> str:
        return f"Client({', '.join(self.urls)}; namespace {self.namespace!r})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.endpoints.close()

    def at(self, urls: Sequence[str], *, timeout: float | None = None) -> Self:
        """Return a client for only these nodes, with the same settings but its own connections."""
        other = copy(self)
        other._clock = copy(self._clock)
        other.timeout = self.timeout if timeout is None else timeout
        ours = self.endpoints
        login = ours.login and ours.login.with_own_lock()
        given = endpoints_and_login(urls) if urls else UrlLogin(())
        if given.urls != self.urls and not all(kind_of(url).has_nodes for url in (*given.urls, *self.urls)):
            # A database's role is not a user of any other store.
            login = None
        if given.username and given.password is not None:
            login = Login(given.username, given.password)
        parsed = tuple(parse_address(url, self._scheme) for url in given.urls)
        follows = given.urls == self.urls and ours.detour is not None
        other._may_be_isolated = self._may_be_isolated and set(given.urls) <= set(self.urls)
        other._endpoints = Endpoints(parsed, ours.certificates, login, follows_members=follows)
        return other

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs of the nodes that this client uses."""
        return (self._isolated_endpoints() or self._endpoints).urls

    @property
    def endpoints(self) -> Endpoints:
        """This process's connections to the nodes. For their addresses, use `urls`."""
        if isolated := self._isolated_endpoints():
            return isolated
        if self._endpoints.pid != this_process():
            self._endpoints = self._endpoints.after_fork()
        return self._endpoints

    def _isolated_endpoints(self) -> Endpoints | None:
        if not (self._may_be_isolated and isolation.applies()):
            return None
        return _test_store_at(
            isolation.DJANGO_URL if self.namespace.startswith(TEST_PREFIX) else isolation.URL
        )

    def key(self, *parts: str) -> str:
        """Make a key in the client's namespace. The parts are percent-encoded, so they may hold slashes."""
        return namespaced_key(self.namespace, *parts)

    # --- keys ---

    def get(self, key: str | bytes, *, serializable: bool = False) -> KeyValue | None:
        """Read one key. With `serializable` any node answers without a quorum, so the value may be stale."""
        kvs = self.range(key, serializable=serializable).kvs
        return kvs[0] if kvs else None

    def range(
        self,
        key: str | bytes,
        range_end: str | bytes = b"",
        *,
        limit: int = 0,
        revision: int = 0,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        sort_target: wire.SortTarget = "KEY",
        sort_order: wire.SortOrder = "NONE",
        uncounted: bool = False,
    ) -> wire.RangeResponse:
        """Read a range of keys, with the options of etcd's API. Raises Compacted if `revision` is gone.

        With `uncounted`, the answer's `count` may be 0. PostgreSQL then reads no key beyond the `limit`.
        """
        request = wire.RangeRequest(
            key=to_bytes(key),
            range_end=to_bytes(range_end),
            limit=int64(limit),
            revision=int64(revision),
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
            sort_target=sort_target,
            sort_order=sort_order,
            uncounted=uncounted,
        )
        return self._call("/v3/kv/range", request, wire.RangeResponse, repeatable=True)

    def prefix(self, prefix: str | bytes, *, keys_only: bool = False) -> wire.RangeResponse:
        """Read all keys that begin with `prefix`, page by page, as they were at the answer's revision."""
        while True:
            try:
                return self._pages(to_bytes(prefix), keys_only)
            except Compacted:
                # The revision was compacted between two pages, so begin again at the current one.
                continue

    def _pages(self, prefix: bytes, keys_only: bool) -> wire.RangeResponse:
        read = partial(self.range, range_end=prefix_end(prefix), limit=PAGE, keys_only=keys_only)
        page = first = read(prefix or b"\0", uncounted=True)
        kvs = list(first.kvs)
        while page.more:
            page = read(kvs[-1].key + b"\0", revision=first.revision, uncounted=True)
            kvs += page.kvs
        return msgspec.structs.replace(first, kvs=tuple(kvs), more=False, count=int64(len(kvs)))

    def put(self, key: str | bytes, value: str | bytes, lease: int = 0) -> wire.PutResponse:
        """Write a key unconditionally. It is sent only once, so a lost answer means OutcomeUnknown."""
        request = wire.PutRequest(key=to_bytes(key), value=to_bytes(value), lease=int64(lease))
        return self._call("/v3/kv/put", request, wire.PutResponse, repeatable=False)

    def delete(self, key: str | bytes, range_end: str | bytes = b"") -> wire.DeleteRangeResponse:
        """Delete a key or a range. It is sent only once, so a lost answer means OutcomeUnknown."""
        request = wire.DeleteRangeRequest(key=to_bytes(key), range_end=to_bytes(range_end))
        return self._call("/v3/kv/deleterange", request, wire.DeleteRangeResponse, repeatable=False)

    def txn(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[RequestOp] = (),
        failure: Iterable[RequestOp] = (),
        *,
        timeout: float | None = None,
    ) -> wire.TxnResponse:
        """Run a transaction. If it writes, it is sent only once, so a lost answer means OutcomeUnknown."""
        request = wire.TxnRequest(compare=tuple(compare), success=tuple(success), failure=tuple(failure))
        return self._call(
            "/v3/kv/txn", request, wire.TxnResponse, repeatable=not _writes(request), timeout=timeout
        )

    def txn_until_known(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[RequestOp] = (),
        failure: Iterable[RequestOp] = (),
        *,
        timeout: float | None = None,
        likely: bool = False,
    ) -> wire.TxnResponse:
        """Repeat a transaction until its outcome is known, for at most `timeout` seconds.

        Use it only if a second success does no harm, or if the first one makes the compares fail. Failed
        compares may then mean that an earlier attempt had succeeded. To find out, write a random value, and
        read it in the failure branch.

        After OutcomeUnknown the transaction may still take effect. To prevent that, make one of its compares
        false.
        """
        return self.txn_known(compare, success, failure, timeout=timeout, likely=likely).response

    def txn_known(
        self,
        compare: Iterable[Compare] = (),
        success: Iterable[RequestOp] = (),
        failure: Iterable[RequestOp] = (),
        *,
        timeout: float | None = None,
        likely: bool = False,
    ) -> Known:
        """Repeat a transaction until its outcome is known, and say whether it was sent more than once.

        Use it only if a second success does no harm, or if the first one makes the compares fail.

        If success is `likely`, the first request leaves out `failure`, which every node would have to decode.
        """
        request = wire.TxnRequest(compare=tuple(compare), success=tuple(success))
        is_whole = not likely
        deadline = time.monotonic() + (self.timeout if timeout is None else timeout)
        unknown: OutcomeUnknown | None = None
        longest_s = self.timeout / 3
        while True:
            left = deadline - time.monotonic()
            try_s = max(min(left, longest_s), 0.001)
            if is_whole and not request.failure:
                request = msgspec.structs.replace(request, failure=tuple(failure))
            try:
                response = self._call(
                    "/v3/kv/txn",
                    request,
                    wire.TxnResponse,
                    repeatable=False,
                    timeout=try_s,
                    login_by=deadline,
                )
                if response.succeeded or is_whole:
                    return Known(response, unknown is not None)
                is_whole = True
                continue
            except WrongCluster:
                raise
            except OutcomeUnknown as error:
                unknown = error
                is_whole = True
            except Unavailable:
                if left <= try_s and unknown is None:
                    raise
            except ServerError as error:
                # The store refused this sending as a whole, but an earlier one may have taken effect.
                if unknown is None:
                    raise
                raise OutcomeUnknown(f"{unknown}; sent again: {error}") from error
            if unknown is not None and time.monotonic() >= deadline:
                raise unknown
            if not self.endpoints.kind.has_nodes:
                # The first, short try has served to replace a dead connection. If the connection was alive,
                # the write was only waiting for its turn. Each further try would then cost it its place, and
                # the database a connection.
                longest_s = self.timeout
            self.endpoints.wait_for_backoff(deadline)

    # --- leases ---

    def grant(self, ttl: float, id: int = 0, *, timeout: float | None = None) -> Grant:
        """Grant a lease of at least `ttl` seconds. Raises LeaseExists if `id` is given and in use."""
        chosen = id or secrets.randbits(62) + 1
        request = wire.LeaseGrantRequest(TTL=int64(-int(-ttl // 1)), ID=int64(chosen))
        try:
            answer = self._call(
                "/v3/lease/grant", request, wire.LeaseGrantResponse, repeatable=True, timeout=timeout
            )
        except LeaseExists:
            if id:
                raise
            # Only this call knows the id, so an earlier sending succeeded and its answer was lost. If the
            # lease has expired since, another one is needed.
            left = self.keepalive(chosen, timeout=timeout)
            return Grant(chosen, left) if left else self.grant(ttl, timeout=timeout)
        return Grant(answer.ID, answer.TTL)

    def revoke(self, id: int, *, timeout: float | None = None) -> None:
        """End a lease and delete the keys attached to it. It is no error if the lease has already ended."""
        request = wire.LeaseRevokeRequest(ID=int64(id))
        with suppress(LeaseNotFound):
            self._call("/v3/lease/revoke", request, wire.Response, repeatable=True, timeout=timeout)

    def keepalive(self, id: int, *, timeout: float | None = None) -> int:
        """Renew a lease. Returns its TTL in seconds, or 0 if it has ended."""
        request = wire.LeaseKeepAliveRequest(ID=int64(id))
        line = self._post("/v3/lease/keepalive", request, wire.LeaseKeepAliveLine, True, timeout)
        if line.result is None:
            failure = line.error or wire.StreamError(message="an empty answer")
            raise Unavailable(f"keepalive: {classify_error(failure.number, failure.message).error}")
        self._check_cluster(line.result)
        return line.result.TTL

    def time_to_live(self, id: int, keys: bool = False) -> wire.LeaseTimeToLiveResponse:
        """Read a lease's granted and remaining TTL, and with `keys` also the keys attached to it."""
        request = wire.LeaseTimeToLiveRequest(ID=int64(id), keys=keys)
        return self._call("/v3/lease/timetolive", request, wire.LeaseTimeToLiveResponse, repeatable=True)

    # --- the cluster ---

    def members(self, *, linearizable: bool = True) -> tuple[wire.Member, ...]:
        """List the cluster's members, confirmed by a quorum unless `linearizable` is False."""
        request = wire.MemberListRequest(linearizable=linearizable)
        return self._call(MEMBERS, request, wire.MemberListResponse, repeatable=True).members

    def status(self, endpoint: str | None = None) -> wire.StatusResponse:
        """Read the status of the node at `endpoint`, or else of any node. It needs no quorum."""
        if endpoint is None:
            return self._call(STATUS, wire.Message(), wire.StatusResponse, repeatable=True)
        node = Node(parse_address(endpoint), self.endpoints.certificates, self.endpoints.login)
        try:
            return _status(node, self.timeout)
        finally:
            node.close()

    def prefer_leader(self, timeout: float) -> None:
        """Find the leader, and ask it first until it fails. Other nodes have to forward each write to it.

        The search takes at most `timeout` seconds for each node.
        """
        if len(self.endpoints.nodes) == 1:
            return
        for node in self.endpoints.nodes:
            try:
                status = _status(node, timeout)
            except Unavailable, NotPermitted:
                continue
            if status.leads:
                self.endpoints.prefer(node)
            else:
                # A worker has many pool processes, and each would otherwise keep an idle connection.
                node.close()

    @property
    def store_replaced_at(self) -> float:
        """The time when another store began to answer at these URLs, by this host's clock. 0 if none did."""
        # Convert with the wall clock as it is now, because it may have been wrong at that moment.
        return time.time() - (boottime() - self._replaced_at) if self._replaced_at else 0.0

    @property
    def known_cluster_id(self) -> int:
        """The cluster's id as of the last answer; 0 before the first one."""
        return self._cluster_id

    def ping(self) -> None:
        """Get an answer from any node, without a quorum, so that clock offset and cluster id are known."""
        # Any user may list the members. Some releases of etcd report their status only to root.
        self.members(linearizable=False)

    def cluster_id(self) -> int:
        """Return the cluster's id. Fencing tokens can be compared only within one cluster."""
        if not self._cluster_id:
            self.ping()
        return self._cluster_id

    def clock_offset(self) -> float | None:
        """Return by how many seconds the store's clock is ahead of this host's; None before the first answer.

        The store's clock is that of most of its nodes. So this may ask them, at the first call and while some
        clocks disagree. The result is accurate to half a second, and 0 if the clocks may agree.
        """
        # The test store has this process's clock, wherever a test moves that.
        if self._cluster_id == isolation.CLUSTER_ID:
            return 0.0
        return self._clock.offset(self.endpoints)

    def store_time(self) -> datetime:
        """Return the present time by the store's clock, because this host's may be wrong."""
        return datetime.now(UTC) + timedelta(seconds=self.clock_offset() or 0.0)

    # --- sending ---

    def _call[R: wire.Response](
        self,
        path: str,
        request: wire.Message,
        kind: type[R],
        *,
        repeatable: bool,
        timeout: float | None = None,
        login_by: float = 0.0,
    ) -> R:
        revisions = revisions_of(self)
        before = revisions.mark()
        response = self._post(path, request, kind, repeatable, timeout, login_by)
        self._check_cluster(response)
        revisions.note(response, before, is_linearizable=is_linearizable(request))
        return response

    def _post[M](
        self,
        path: str,
        request: wire.Message,
        kind: type[M],
        repeatable: bool,
        timeout: float | None,
        login_by: float = 0.0,
    ) -> M:
        timeout = self.timeout if timeout is None else timeout
        body = wire.encode(request)
        asked = boottime()
        deadline = time.monotonic() + timeout
        for tries in count(1):
            try:
                answer = self.endpoints.ask(
                    path,
                    body,
                    repeatable=repeatable,
                    deadline=deadline,
                    node_timeout=timeout / 3,
                    login_by=login_by,
                )
                break
            except ServerError as error:
                if not (error.text == _NO_SPACE and self._leave_full_disk(tries, deadline)):
                    raise
        # An answer from memory has no date.
        if answer.date:
            self._clock.last_date = (answer.date, asked, boottime())
        try:
            return wire.decode(answer.body, kind)
        except msgspec.DecodeError as error:
            message = f"{path}: the answer cannot be read: {error}"
            raise (Unavailable if repeatable else OutcomeUnknown)(message) from error

    def _leave_full_disk(self, tries: int, deadline: float) -> bool:
        """Turn to another node if the disk of the node that answered last is full. Return whether it did.

        Only our store reports that, and there a request that was refused for lack of space was not done.
        """
        untried = len(self.endpoints.nodes) - tries
        detour = self.endpoints.detour
        if untried + bool(detour and detour.others()) <= 0:
            return False
        node, _ = self.endpoints.next()
        try:
            report = _status(node, deadline - time.monotonic()).jobguard_node
        except Unavailable, NotPermitted:
            return False
        if report is None or not report.disk_full:
            return False
        node.failed()
        return untried > 0 or (detour is not None and detour.wait_for_member(deadline))

    def _check_cluster(self, response: wire.Response) -> None:
        header = response.header
        if isinstance(header, wire.ResponseHeader) and header.cluster_id != self._cluster_id:
            self._go_over_to(header.cluster_id)

    def _go_over_to(self, new: int) -> None:
        """Take the `new` cluster as the store. Raises WrongCluster if the old cluster may still be there."""
        # No store has been replaced when an isolated test begins or ends.
        before = 0 if isolation.CLUSTER_ID in (new, self._cluster_id) else self._cluster_id
        urls = ", ".join(self.urls)
        if not new:
            self.endpoints.next()[0].failed()
            raise Unavailable(f"a node at {urls} is new and empty, and waits for the others")
        if before and not self._is_replaced_by(new):
            raise WrongCluster(
                f"cluster {new:x} answered, and {before:x} before: do {urls} belong together? "
                + (_SWITCHES_SOON if self._new_cluster else _TWO_CLUSTERS)
            )
        self._cluster_id = new
        self._new_cluster = None
        if before:
            if self.urls not in _arrivals or _arrivals[self.urls][0] != new:
                _arrivals[self.urls] = new, boottime()
            _, self._replaced_at = _arrivals[self.urls]
            text = "the store at %s has been replaced: it is cluster %x instead of %x. All old locks are lost"
            write_log(log.warning, text, urls, new, before)

    def _is_replaced_by(self, new: int) -> bool:
        """Whether all endpoints are in the `new` cluster. Silent ones are ignored after RESTART_S seconds."""
        # The only node has just answered for the new cluster.
        if len(self.endpoints.nodes) == 1:
            return True
        clusters = {self._cluster_at(node) for node in self.endpoints.nodes}
        if not clusters <= {new, None}:
            self._new_cluster = None
            return False
        if None not in clusters:
            return True
        seen, since = self._new_cluster or (0, 0.0)
        if seen != new:
            self._new_cluster = new, time.monotonic()
            return False
        return time.monotonic() - since > RESTART_S

    def _cluster_at(self, node: Node) -> int | None:
        # This read needs no quorum, and no permission outside this client's namespace.
        request = wire.RangeRequest(key=to_bytes(self.key("")), serializable=True, count_only=True)
        try:
            answer = node.exchange(
                "/v3/kv/range", wire.encode(request), time.monotonic() + _CLUSTER_ID_TIMEOUT_S
            )
            header = wire.decode(answer.body, wire.RangeResponse).header
        except NotConnected, AnswerLost, msgspec.DecodeError:
            return None
        return (header.cluster_id or None) if isinstance(header, wire.ResponseHeader) else None


def revisions_of(client: EtcdClient) -> Revisions:
    """Return what all clients of this process have seen of the revisions of this client's store."""
    # A database that loses writes becomes a new cluster by itself, so nothing is kept for it.
    if client.endpoints.kind.may_lose_writes:
        return Revisions()
    urls = client.urls
    return _revisions.get(urls) or _revisions.setdefault(urls, Revisions())


@cache
def _test_store_at(url: str) -> Endpoints:
    return Endpoints((parse_address(url),), follows_members=False)


def _status(node: Node, timeout: float) -> NodeStatus:
    asked = boottime()
    try:
        answer = node.exchange(STATUS, b"{}", time.monotonic() + timeout)
    except (NotConnected, AnswerLost) as error:
        raise Unavailable(str(error)) from error
    if answer.status != 200:
        refused = read_error_answer(answer).error
        raise refused if isinstance(refused, NotPermitted) else Unavailable(str(refused))
    try:
        status = wire.decode(answer.body, NodeStatus)
    except msgspec.DecodeError as error:
        raise Unavailable(f"{STATUS}: the answer cannot be read: {error}") from error
    if not answer.date:
        return status
    clock = Clock.of_answer(answer.date, asked, boottime())
    return msgspec.structs.replace(status, clock_offset=clock.ahead_of(our_clock()))


def _writes(request: wire.TxnRequest) -> bool:
    return any(op.request_range is None for op in (*request.success, *request.failure))
