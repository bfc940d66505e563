"""The nodes of a store: which one to ask next, and which requests may be sent again.

Each attempt ends in one of these ways:

    answered                   The caller gets the answer.
    no connection              Nothing was sent. Every request may go to the next node.
    refused for now            "no leader", "too many requests". Nothing was done, so every request may go to
                               the next node.
    token refused              Nothing was done. The same node is asked again, with a new token.
    refused for good           The key is empty, the lease does not exist, ... The caller gets a ServerError.
    no clear answer            The connection broke, time was up, or the status was 5xx. A repeatable request
                               goes to the next node. For any other the caller gets OutcomeUnknown.

The node that answered last is asked first the next time. A node that failed is avoided for a time that
doubles from 50 ms to 1 s, unless all others failed too. Then a `Detour` looks for another member.

Invariant: no lock is held during I/O.
"""

import _thread
import time
from collections import deque
from contextlib import closing, suppress
from copy import copy
from enum import Enum, auto
from functools import partial
from math import inf
from random import SystemRandom
from typing import Any, NamedTuple, Protocol, cast

import msgspec

from jobguard.errors import (
    Compacted,
    JobguardError,
    LeaseExists,
    LeaseNotFound,
    NotPermitted,
    OutcomeUnknown,
    ServerError,
    Unavailable,
)
from jobguard.etcd import isolation, wire
from jobguard.etcd.announcements import announcement_for
from jobguard.etcd.http import AnswerLost, Connection, Endpoint, HttpAnswer, NotConnected
from jobguard.etcd.login import Login, asks_for_new_token, is_denied
from jobguard.etcd.store_kinds import StoreKind, kind_of
from jobguard.etcd.tls import Certificates
from jobguard.postgres.endpoint import DatabaseEndpoint
from jobguard.postgres.refusals import StillLoggingIn
from jobguard.system.forks import this_process
from jobguard.system.threads import start_without_signals

BACKOFF_FIRST = 0.05
BACKOFF_MAX = 1.0
# The user's program may have seeded the module `random`, and depend on its numbers.
_random = SystemRandom()
HURRY_S = 2.0
"""A request with a shorter timeout keeps it, whatever a database's `connect_timeout` allows."""
IDLE_MAX = 16
"""Idle connections kept per node. If more threads make calls at once, some open new connections each time."""
MEMBERS = "/v3/cluster/member/list"
RETURN_S = 5.0
"""A client that uses an announced member looks this often whether one of its own endpoints is back."""
_LOOK_S = 5.0


Address = Endpoint | DatabaseEndpoint


def parse_address(url: str, scheme: str = "http") -> Address:
    """Parse the URL of a node, or of a database. Raises ConfigurationError."""
    return Endpoint.parse(url, scheme) if kind_of(url).has_nodes else DatabaseEndpoint.parse(url)


class Transport(Protocol):
    """An HTTP Connection to a node, which describes these methods, or a Channel to a database."""

    reusable: bool

    def still_open(self) -> bool: ...
    def exchange(self, request: bytes, deadline: float) -> HttpAnswer: ...
    def open_stream(self, request: bytes, deadline: float) -> HttpAnswer | None: ...
    def chunk(self, deadline: float) -> bytes | None: ...
    def interrupt(self) -> None: ...
    def close(self) -> None: ...


class Node:
    """One endpoint, with its idle connections and its back-off."""

    def __init__(
        self, endpoint: Address, certificates: Certificates | None = None, login: Login | None = None
    ) -> None:
        self.endpoint = endpoint
        self.certificates = certificates
        self.login = login
        self.not_before = 0.0
        self.failures = 0
        # This needs no lock, because append and pop are atomic.
        self._idle: deque[Transport] = deque(maxlen=IDLE_MAX)

    def exchange(
        self, path: str, body: bytes, deadline: float, connect_by: float = inf, login_by: float = 0.0
    ) -> HttpAnswer:
        """Send one request, after a login if the store asks for it. Raises NotConnected or AnswerLost.

        A login extends the deadline up to `login_by`, because a new attempt would have to queue again.
        """
        if self.login is None:
            return self._exchange(path, body, "", deadline, connect_by)
        token = self.login.token
        answer = self._exchange(path, body, token, deadline, connect_by)
        if not asks_for_new_token(answer, token):
            return answer
        began = time.monotonic()
        login_by = max(deadline, login_by) + self.login.extra_s
        refusal = self.log_in(token, login_by)
        took_s = time.monotonic() - began
        return refusal or self._exchange(
            path, body, self.login.token, min(deadline + took_s, login_by), connect_by + took_s
        )

    def log_in(self, refused: str, deadline: float) -> HttpAnswer | None:
        """Log in again after the store refused a request with the token `refused`. Raises NotConnected.

        Returns None, or the store's answer if it refuses the login for good.
        """
        assert self.login is not None

        def ask(path: str, body: bytes) -> HttpAnswer:
            return self._exchange(path, body, "", deadline, inf)

        try:
            return self.login.renew(refused, ask, deadline - time.monotonic())
        except AnswerLost as lost:
            # The refused request was not done, so the caller may send it to another node.
            raise NotConnected(f"{self.endpoint.url}: {lost}, while logging in") from lost

    def _exchange(self, path: str, body: bytes, token: str, deadline: float, connect_by: float) -> HttpAnswer:
        return self._send(self.endpoint.request(path, body, token), deadline, connect_by)

    def _send(self, request: bytes, deadline: float, connect_by: float) -> HttpAnswer:
        connection = self.connection(min(deadline, connect_by))
        try:
            return connection.exchange(request, deadline)
        finally:
            if connection.reusable:
                self._idle.append(connection)
            else:
                connection.close()

    def page(self, path: str, deadline: float) -> HttpAnswer:
        """GET a plain page such as `/version`. Raises NotConnected or AnswerLost."""
        return self._send(self.endpoint.page(path), deadline, deadline)

    def connection(self, deadline: float) -> Transport:
        """Return an idle connection that still seems to be open, or else a new one."""
        while self._idle:
            try:
                connection = self._idle.pop()
            except IndexError:
                # Another thread took the last connection.
                break
            if connection.still_open():
                return connection
            connection.close()
        return self.dial(deadline)

    def dial(self, deadline: float) -> Transport:
        """Open a new connection. Raises NotConnected."""
        if isinstance(self.endpoint, DatabaseEndpoint):
            return self.endpoint.dial(self.login.credentials if self.login else lambda: None, deadline)
        if self.endpoint.url in (isolation.URL, isolation.DJANGO_URL):
            return cast(Transport, isolation.connect(self.endpoint.url))
        return Connection(self.endpoint, deadline - time.monotonic(), self.certificates)

    def worked(self) -> None:
        """End the back-off."""
        self.failures = 0
        self.not_before = 0.0

    def failed(self) -> None:
        """Start a back-off, or double it."""
        self.failures += 1
        pause = min(BACKOFF_FIRST * 2 ** min(self.failures - 1, 10), BACKOFF_MAX)
        self.not_before = time.monotonic() + pause * _random.uniform(0.5, 1.0)

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()


class AnnouncedNode(Node):
    """An address that a member has announced. From this host, it may lead to another store."""

    def __init__(self, cluster: str, endpoint: Endpoint, like: Node) -> None:
        super().__init__(endpoint, like.certificates, like.login)
        self._cluster = cluster

    def dial(self, deadline: float) -> Transport:
        """Open a connection, and check its cluster before any token or password is sent on it."""
        connection = super().dial(deadline)
        with suppress(NotConnected, AnswerLost, msgspec.DecodeError):
            answer = connection.exchange(self.endpoint.request(MEMBERS, b"{}"), deadline)
            if f"{int(wire.decode(answer.body, wire.MemberListResponse).cluster_id):x}" == self._cluster:
                return connection
        connection.close()
        raise NotConnected(f"{self.endpoint.url}: no node of cluster {self._cluster} answers there")


class Detour:
    """Finds an announced member that serves while all the client's `own` nodes fail, and the way back.

    Each look runs in a thread of its own, so no request waits for an address that cannot be reached.
    """

    def __init__(self, own: tuple[Node, ...]) -> None:
        self.announcement = announcement_for(tuple(node.endpoint.url for node in own))
        self.found: Node | None = None
        self._own = own
        self._look_again_at: dict[Address, float] = {}

    def others(self) -> list[tuple[str, Endpoint]]:
        return self.announcement.others(has_login=self._own[0].login is not None)

    def advice(self) -> str:
        """Name the members that are not tried because of the login, as the end of an error's text."""
        unsafe = self.announcement.unsafe_for_logins() if self._own[0].login else []
        if not unsafe:
            return ""
        return (
            f"; the members at {', '.join(unsafe)} were not tried, because the password would travel "
            "unencrypted: if that network is safe, add them to the endpoints"
        )

    def member(self) -> Node | None:
        """Return the member to ask in place of the own nodes, if one is needed and has been found."""
        detour = self.found
        is_needed = all(node.failures for node in self._own)
        if detour and (detour.failures or not is_needed):
            detour.close()
            detour = self.found = None
        if detour:
            for node in self._own:
                self._start_look(node)
        elif is_needed:
            for cluster, endpoint in self.others():
                self._start_look(AnnouncedNode(cluster, endpoint, like=self._own[0]))
        return detour

    def wait_for_member(self, deadline: float) -> bool:
        """Return whether a member is found by the deadline."""
        while not self.member() and self.others() and time.monotonic() < deadline:
            time.sleep(BACKOFF_FIRST)
        return self.found is not None

    def _start_look(self, node: Node) -> None:
        if self._look_again_at.get(node.endpoint, 0.0) > time.monotonic():
            return
        self._look_again_at[node.endpoint] = time.monotonic() + max(_LOOK_S, RETURN_S)
        # `threading` takes locks that a thread beside greenlets must not wait for. A process that is ending,
        # or has too many threads, can start none, and keeps asking its own nodes.
        with suppress(RuntimeError):
            start_without_signals(lambda: _thread.start_new_thread(self._look, (node,)))

    def _look(self, node: Node) -> None:
        serves = _serves(node)
        now = time.monotonic()
        if node in self._own:
            if serves:
                node.worked()
            return
        self._look_again_at[node.endpoint] = now if serves else now + BACKOFF_MAX
        if serves and self.found is None:
            self._look_again_at.update({own.endpoint: now + RETURN_S for own in self._own})
            self.found = node


def _serves(node: Node) -> bool:
    """Whether a node reaches a quorum. A real etcd may ask for a login instead, which counts too."""
    request = node.endpoint.request(MEMBERS, b'{"linearizable":true}')
    deadline = time.monotonic() + _LOOK_S
    try:
        with closing(node.dial(deadline)) as connection:
            return connection.exchange(request, deadline).status < 500
    except NotConnected, AnswerLost:
        return False


class Endpoints:
    """The nodes of one cluster, with the connections of one process."""

    def __init__(
        self,
        endpoints: tuple[Address, ...],
        certificates: Certificates | None = None,
        login: Login | None = None,
        *,
        follows_members: bool = True,
    ) -> None:
        self.pid = this_process()
        self.certificates = certificates
        self.login = login
        self.nodes = tuple(Node(endpoint, certificates, login) for endpoint in endpoints)
        self.urls = tuple(node.endpoint.url for node in self.nodes)
        self._preferred = 0
        self.detour = Detour(self.nodes) if follows_members and endpoints and self.kind.has_nodes else None

    @property
    def kind(self) -> StoreKind:
        return kind_of(self.nodes[0].endpoint.url)

    def after_fork(self) -> Endpoints:
        """Return the same nodes for a forked child, with connections of its own."""
        return copy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the addresses and the credentials, but no connection."""
        login = self.login and self.login.with_own_lock()
        endpoints = tuple(node.endpoint for node in self.nodes)
        make = partial(Endpoints, follows_members=self.detour is not None)
        return make, (endpoints, self.certificates, login)

    def ask(
        self,
        path: str,
        body: bytes,
        *,
        repeatable: bool,
        deadline: float,
        node_timeout: float,
        login_by: float = 0.0,
    ) -> HttpAnswer:
        """POST a request to one node after the other, until one accepts it or refuses it for good.

        A node has `node_timeout` seconds to connect, and to answer a repeatable request. Other requests may
        take until the deadline. So may a login, or until `login_by` if that is later. A login that a
        database's `connect_timeout` allows moves the deadline.

        Raises Unavailable if nothing was done by the deadline, ServerError if a node refuses for good, and
        OutcomeUnknown if an unrepeatable request may have been done.
        """
        errors: dict[Node, str] = {}
        is_patient = deadline - time.monotonic() >= HURRY_S
        while time.monotonic() < deadline:
            node = self.next()[0]
            limit = time.monotonic() + node_timeout
            answer_by = min(deadline, limit) if repeatable else deadline
            try:
                answer = node.exchange(path, body, answer_by, limit, max(deadline, login_by))
            except StillLoggingIn as unfinished:
                errors.setdefault(node, str(unfinished))
                if is_patient and unfinished.is_allowed:
                    deadline = max(deadline, time.monotonic() + node_timeout)
                continue
            except NotConnected as error:
                text = str(error)
            except AnswerLost as error:
                text = f"{node.endpoint.url}: {error}"
                if not repeatable:
                    node.failed()
                    raise OutcomeUnknown(f"{path}: {text}") from error
            else:
                if answer.status == 200:
                    self._accepted(node, answer)
                    return answer
                text = self._refused(node, answer, path, repeatable=repeatable)
            node.failed()
            # An attempt that the deadline cut short says less about the cause than an earlier one.
            if node not in errors or time.monotonic() < deadline:
                errors[node] = text
            self.wait_for_backoff(deadline)
        why = (
            "; ".join(errors[node] for node in self.nodes if node in errors)
            or "; ".join(errors.values())
            or "timed out before the request was sent"
        )
        raise Unavailable(why + (self.detour.advice() if self.detour else ""))

    def _accepted(self, node: Node, answer: HttpAnswer) -> None:
        self.worked(node)
        if self.detour and (answer.members or node in self.nodes):
            self.detour.announcement.hear(answer.members)

    def _refused(self, node: Node, answer: HttpAnswer, path: str, *, repeatable: bool) -> str:
        """Return why a node has refused a request, if another node may be asked. Otherwise raise."""
        repeat, refusal = read_error_answer(answer)
        if repeat is Repeat.NEVER:
            self.worked(node)
            raise refusal
        text = f"{node.endpoint.url}: {refusal}"
        if repeat is Repeat.IF_REPEATABLE and not repeatable:
            node.failed()
            raise OutcomeUnknown(f"{path}: {text}")
        return text

    def page(self, path: str, node_timeout: float) -> HttpAnswer:
        """GET a plain page from the first node that answers in `node_timeout` seconds. Raises Unavailable."""
        text = ""
        for node in filter(None, (self.detour.member() if self.detour else None, *self._in_order())):
            try:
                return node.page(path, time.monotonic() + node_timeout)
            except StillLoggingIn as unfinished:
                if unfinished.is_allowed:
                    return self.page(path, node_timeout)
                text = str(unfinished)
            except NotConnected as error:
                text = str(error)
            except AnswerLost as error:
                text = f"{node.endpoint.url}: {error}"
        raise Unavailable(text)

    def wait_for_backoff(self, deadline: float) -> None:
        """Wait while all nodes are in back-off."""
        _, pause = self.next()
        time.sleep(max(min(pause, deadline - time.monotonic()), 0))

    def next(self) -> tuple[Node, float]:
        """Return the node to ask next, and how many seconds to wait before asking it."""
        if self.detour and (member := self.detour.member()):
            return member, 0.0
        node = self.nodes[self._preferred]
        if node.failures:
            # An attempt may outlast a back-off, so two slow nodes could otherwise hide a third.
            node = min(self._in_order(), key=lambda candidate: candidate.not_before)
        return node, node.not_before - time.monotonic()

    def _in_order(self) -> tuple[Node, ...]:
        return self.nodes[self._preferred :] + self.nodes[: self._preferred]

    def worked(self, node: Node) -> None:
        node.worked()
        if node in self.nodes:
            self.prefer(node)

    def prefer(self, node: Node) -> None:
        """Ask this node first, until it fails."""
        self._preferred = self.nodes.index(node)

    def close(self) -> None:
        for node in filter(None, (self.detour.found if self.detour else None, *self.nodes)):
            node.close()


# --- what an error answer means -----------------------------------------------------------------------------


class Repeat(Enum):
    """Whether a request may be sent again after an error.

    NEVER means that the store refused it for good, ALWAYS that it was certainly not done, and IF_REPEATABLE
    that it may have been done.
    """

    NEVER = auto()
    ALWAYS = auto()
    IF_REPEATABLE = auto()


class ErrorAnswer(NamedTuple):
    """What an error answer means: whether the request may be sent again, and the error for the caller."""

    repeat: Repeat
    error: JobguardError


_NOT_DONE = frozenset(
    {
        "etcdserver: no leader",
        "etcdserver: too many requests",
        "etcdserver: rpc not supported for learner",
    }
)
# gRPC codes of refusals that come before anything is proposed, or from the state machine itself. The others
# may come after a proposal: cancelled, unknown, deadline exceeded, aborted, internal, unavailable ("leader
# changed", "timed out").
_FINAL_CODES = frozenset({3, 5, 6, 7, 8, 9, 11, 12, 15, 16})
_FINAL_STATUSES = frozenset({404, 405, 413, 501})


def read_error_answer(answer: HttpAnswer) -> ErrorAnswer:
    try:
        code, text = wire.read_error(answer.body)
    except msgspec.DecodeError:
        # No store sent this answer. It came from a proxy, or the address is wrong.
        text = f"HTTP {answer.status}: {answer.body[:200].decode(errors='replace').strip()}"
        if answer.status in _FINAL_STATUSES:
            return ErrorAnswer(Repeat.NEVER, ServerError(12, text))
        return classify_error(0, text)
    return classify_error(code, text or f"HTTP {answer.status}")


def classify_error(code: int, text: str) -> ErrorAnswer:
    """Choose the error for a gRPC code and text, and decide whether the request may be sent again."""
    if text in _NOT_DONE:
        return ErrorAnswer(Repeat.ALWAYS, ServerError(code, text))
    match text:
        # This error has the code "unavailable", but nothing was proposed.
        case "etcdserver: unhealthy cluster":
            return ErrorAnswer(Repeat.NEVER, ServerError(code, text))
        case "etcdserver: requested lease not found":
            return ErrorAnswer(Repeat.NEVER, LeaseNotFound(code, text))
        case "etcdserver: lease already exists":
            return ErrorAnswer(Repeat.NEVER, LeaseExists(code, text))
        case "etcdserver: mvcc: required revision has been compacted":
            return ErrorAnswer(Repeat.NEVER, Compacted())
    if is_denied(text):
        return ErrorAnswer(Repeat.NEVER, NotPermitted(code, text))
    repeat = Repeat.NEVER if code in _FINAL_CODES else Repeat.IF_REPEATABLE
    return ErrorAnswer(repeat, ServerError(code, text))
