"""Send a request to the database in one round trip, and create or upgrade the schema if it needs that.

The whole request is one message, which the server carries out without hearing from the client again. The
answer is sent only after the commit. So a client that freezes or dies holds no lock, and a pooler in
transaction mode sees no state between two requests.
"""

import hashlib
import logging
import math
import time
from email.utils import formatdate
from functools import lru_cache, partial
from typing import Any, NamedTuple, assert_never
from weakref import WeakSet

import msgspec

from jobguard.errors import ServerError
from jobguard.etcd import wire
from jobguard.etcd.http import AnswerLost, HttpAnswer, NotConnected
from jobguard.postgres import installing
from jobguard.postgres.crowd import WritePace
from jobguard.postgres.empty_store import empty_answer, is_plain_read
from jobguard.postgres.facts import SERVER_QUERY
from jobguard.postgres.installing import SchemaStep
from jobguard.postgres.link import Failed, Parameters
from jobguard.postgres.neighbours import NEIGHBOURS_QUERY, Neighbours
from jobguard.postgres.pool import Pool
from jobguard.postgres.repeats import POLL, KnownAnswers, StoreState
from jobguard.postgres.requests import SqlRequest
from jobguard.postgres.schema import EDITION, INSTALLED_QUERY, VERSION, InstalledSchema, schema_sql
from jobguard.system.forks import PerProcess
from jobguard.system.struct_types import build_decoders

log = logging.getLogger("jobguard.client")

# A SELECT would send its row before the commit, and would wait with the lock for a client that does not read.
# So the answer is kept in a setting until then. From that SELECT's small row on, an error may have come after
# the commit. With SET, each timeout would get an entry of its own in pg_stat_statements. The text is sent as
# one line, because the server logs a refused request.
_REQUEST = b"""\
BEGIN ISOLATION LEVEL %(isolation)s;
SELECT WHERE set_config('statement_timeout', '%(timeout_ms)d', true) IS NULL;
%(share)sSELECT set_config('jobguard.answer', jobguard.answer('%(kind)s', %(body)s, %(writes)s%(checks)s),
false) IS NOT NULL;
COMMIT;%(finish_sharing)s
SHOW jobguard.answer;
RESET jobguard.answer""".replace(b"\n", b" ")

# If the database asks for upkeep, the request is sent again, after this. Upkeep commits by itself, so that a
# read can have a snapshot that is taken after it.
_UPKEEP = b"""\
BEGIN ISOLATION LEVEL READ COMMITTED;
SELECT WHERE set_config('statement_timeout', '%(timeout_ms)d', true) IS NULL;
SELECT jobguard.require_version(%(version)d, %(edition)d);
SELECT jobguard.upkeep(%(cluster)d, %(revision)d, %(witness)s, %(writes)s);
COMMIT;
""".replace(b"\n", b" ")
_NEEDS_UPKEEP = b"upkeep"

# A write in a crowd commits without a flush, and then waits for a shared one. See sql/commits.sql.
_SHARE = b"SET LOCAL jobguard.shares = 'on'; "
_FINISH_SHARING = (
    b" BEGIN ISOLATION LEVEL READ COMMITTED; SELECT FROM set_config('statement_timeout', '%d', true);"
    b" SELECT FROM jobguard.finish_sharing(); COMMIT;"
)

# The server finishes this even if the caller stops waiting. Otherwise a large index would never be built.
_INSTALL = b"""\
BEGIN ISOLATION LEVEL READ COMMITTED;
SELECT FROM set_config('lock_timeout', '%d', true);
SELECT FROM set_config('statement_timeout', '5min', true);
%s
COMMIT"""

WITNESS_PAUSE_S = 30.0
"""A process that has paused for longer between two tries cannot tell what a failover has lost."""

# These SQLSTATEs mean that the schema is missing, incomplete, or of an older edition.
_NO_SCHEMA = ("3F000", "42883", "42P01", "JG002")
_EXISTS = ("42P06", "23505")
_NOT_PERMITTED = "42501"
_NEWER_SCHEMA = "JG000"


class NewestRevision(NamedTuple):
    """The newest revision that this process has seen, and when it asked, by the monotonic clock."""

    cluster_id: int = 0
    revision: int = 0
    at: float = 0.0


class _Envelope(wire.Response, frozen=True):
    """What the function `answer` adds to each answer. A refusal has only `code` and `message`.

    `others` counts the other writers that a write has met.
    """

    now: float = 0.0
    others: int = 0
    code: int = 0
    message: str = ""


build_decoders(_Envelope)


class Database:
    """One database, as all clients of a process that log in as the same role share it."""

    def __init__(self, url: str) -> None:
        self._url = url
        # The catalog is asked first while this is set, because each failed request fills the server's log.
        self._doubts_schema = False
        self.pool = Pool()
        self.users: WeakSet[object] = WeakSet()
        # These are the channels that are between two polls.
        self.waiting_watches: set[Any] = set()
        self.seen = NewestRevision()
        self._known = KnownAnswers(StoreState(), 0.0)
        self.pace = WritePace()
        self._witness_until = 0.0

    def connect(self, parameters: Parameters, deadline: float) -> None:
        """Open a connection if there is none. Raises NotConnected."""
        self._note_try()
        self.pool.open_one(parameters, deadline)

    def _note_try(self) -> None:
        if (now := time.monotonic()) < self._witness_until:
            self._witness_until = now + WITNESS_PAUSE_S

    def ask(self, parameters: Parameters, request: SqlRequest, deadline: float) -> HttpAnswer:
        """Raises ServerError if it is refused, NotConnected if nothing was done, or AnswerLost."""
        known = self._known
        if body := known.without_poll(request):
            return HttpAnswer(200, b"", body)
        self._note_try()
        is_paced = request.writes and request.kind != "keepalive"
        if is_paced and (wait_s := self.pace.wait_s(time.monotonic(), deadline)):
            time.sleep(wait_s)
        asked = time.monotonic()
        try:
            body = self._send_with_schema(parameters, request, deadline)
        except Failed as error:
            if error.state == _NEWER_SCHEMA:
                raise ServerError(9, str(error)) from None
            if error.state == _NOT_PERMITTED:
                raise ServerError(
                    7, f"{error}: this role must own the schema jobguard and its tables"
                ) from None
            raise NotConnected(str(error)) from None
        answer = wire.decode(body, _Envelope)
        if answer.cluster_id:
            _missed_since[self._url] = math.inf
        if answer.code:
            raise ServerError(answer.code, answer.message)
        if is_paced:
            self.pace = self.pace.after(answer.others, sent=asked, now=time.monotonic())
        if answer.cluster_id != self.seen.cluster_id or answer.revision >= self.seen.revision:
            self.seen = NewestRevision(answer.cluster_id, answer.revision, asked)
        position = StoreState(answer.cluster_id, answer.revision, answer.term)
        known.note(request, body, position, asked)
        if position.follows(self._known.position):
            self._known = KnownAnswers(position, asked)
        self._witness_until = asked + WITNESS_PAUSE_S
        return HttpAnswer(200, _http_date(int(answer.now)), body)

    def describe_server(self, parameters: Parameters, deadline: float) -> bytes:
        """Return a `Server` as JSON. That needs no schema and no rights. Raises NotConnected, AnswerLost."""
        try:
            with self.pool.borrowed(parameters, deadline, only_reads=True) as link:
                return link.run(SERVER_QUERY % link.server_pid, deadline)
        except Failed as error:
            raise NotConnected(str(error)) from None

    def _send_with_schema(self, parameters: Parameters, request: SqlRequest, deadline: float) -> bytes:
        if not self._doubts_schema:
            try:
                return self._send(parameters, request, deadline)
            except Failed as error:
                if error.state not in _NO_SCHEMA:
                    raise
                self._doubts_schema = True
        installed = msgspec.json.decode(
            self._run(parameters, INSTALLED_QUERY, deadline), type=InstalledSchema
        )
        only_reads = installing.only_reads(self._url, is_plain_read=is_plain_read(request))
        step = installing.next_step(installed, gone_s=self._gone_s(installed), only_reads=only_reads)
        match step:
            case SchemaStep.USE:
                pass
            case SchemaStep.CREATE:
                neighbours = self._neighbours(parameters, deadline)
                self._install(parameters, deadline)
                for warning in neighbours.warnings():
                    log.warning(
                        "the schema jobguard was created. %s To fix that, %s", warning["text"], warning["fix"]
                    )
            case SchemaStep.UPGRADE:
                self._install(parameters, deadline)
            case SchemaStep.ASK_THE_OWNER:
                raise ServerError(7, installing.ask_the_owner(installed))
            case SchemaStep.LEAVE_IT:
                return empty_answer(request, installed, partial(self._neighbours, parameters, deadline))
            case SchemaStep.WAIT_FOR_THE_REST:
                raise NotConnected(installing.INCOMPLETE)
            case SchemaStep.WAIT_FOR_A_RESTORE:
                raise NotConnected(installing.GONE)
            case _:
                assert_never(step)
        self._doubts_schema = False
        # The second try begins with require_version, because a later schema may have kept only that function.
        try:
            return self._send(parameters, request, deadline, is_second_try=True)
        except Failed as error:
            if error.state in _NO_SCHEMA:
                raise Failed(error.state, f"{error}: {installing.INCOMPLETE}") from None
            raise

    def _send(
        self, parameters: Parameters, request: SqlRequest, deadline: float, *, is_second_try: bool = False
    ) -> bytes:
        with self.pool.borrowed(parameters, deadline, urgent=request.kind == "keepalive") as link:
            seen = self.seen
            shares = request.writes and time.monotonic() < self.pace.shares_until
            values = {
                b"share": _SHARE if shares else b"",
                b"finish_sharing": _FINISH_SHARING % _ms_until(deadline) if shares else b"",
                b"timeout_ms": _ms_until(deadline),
                b"version": VERSION,
                b"edition": EDITION,
                b"cluster": seen.cluster_id,
                b"revision": seen.revision,
                b"witness": b"true" if time.monotonic() < self._witness_until else b"false",
                b"writes": b"true" if request.writes else b"false",
                b"isolation": b"READ COMMITTED" if request.writes else b"REPEATABLE READ",
                b"kind": request.kind.encode(),
                b"body": link.literal(request.body),
            }
            known = self._known
            arguments = known.poll_arguments(request)
            if arguments and (confirmation := link.run(POLL % (values | {b"known": arguments}), deadline)):
                return known.after_poll(request, confirmation)
            if seen.cluster_id and not is_second_try:
                checks = b", %d, %d, %d" % (VERSION, EDITION, seen.revision)
                if (body := link.run(_REQUEST % (values | {b"checks": checks}), deadline)) != _NEEDS_UPKEEP:
                    return body
            values |= {b"checks": b"", b"timeout_ms": _ms_until(deadline)}
            return link.run((_UPKEEP + _REQUEST) % values, deadline)

    def _gone_s(self, installed: InstalledSchema) -> float | None:
        """Return for how long the schema has been gone, or None if this process has never used it."""
        if self._url not in _missed_since:
            return None
        now = time.monotonic()
        since = _missed_since[self._url] = (
            math.inf if installed.is_begun else min(_missed_since[self._url], now)
        )
        return max(now - since, 0.0)

    def _neighbours(self, parameters: Parameters, deadline: float) -> Neighbours:
        try:
            answer = self._run(parameters, NEIGHBOURS_QUERY.encode(), deadline)
        except Failed as error:
            if error.state != _NOT_PERMITTED:
                raise
            # Some servers hide the list of roles.
            return Neighbours()
        return msgspec.json.decode(answer, type=Neighbours)

    def _install(self, parameters: Parameters, deadline: float) -> None:
        try:
            self._run(parameters, _INSTALL % (_ms_until(deadline), schema_sql().encode()), deadline)
        except Failed as error:
            if error.state == _NOT_PERMITTED:
                fix = "have an administrator run CREATE SCHEMA jobguard AUTHORIZATION with this role's name"
                raise ServerError(7, f"the schema cannot be created ({error}): {fix}") from None
            # If the schema exists by now, a restore was faster.
            if error.state not in _EXISTS:
                raise

    def _run(self, parameters: Parameters, statements: bytes, deadline: float) -> bytes:
        try:
            with self.pool.borrowed(parameters, deadline) as link:
                return link.run(statements, deadline)
        except AnswerLost as error:
            # The caller's own request has not been sent yet.
            raise NotConnected(f"{error}, while preparing the schema") from None


@lru_cache(maxsize=1)
def _http_date(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode()


def _ms_until(deadline: float) -> int:
    return min(max(math.ceil((deadline - time.monotonic()) * 1000), 1), 2**31 - 1)


_missed_since: dict[str, float] = {}
"""For each URL whose schema this process or its parent has used: since when it is gone, or infinity."""

_databases: PerProcess[dict[tuple[str, str], Database]] = PerProcess(dict)


def shared_database(url: str, parameters: Parameters) -> Database:
    """Return this process's Database. A client with another password does not get its connections."""
    login = hashlib.sha256(repr((parameters.get("user"), parameters.get("password"))).encode()).hexdigest()
    databases = _databases.get()
    return databases.get((url, login)) or databases.setdefault((url, login), Database(url))
