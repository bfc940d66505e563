"""Report that the database refuses the logins of a worker's pool processes.

After a change of the password, or when the database has no connection left, the main process keeps its own
connection, and the worker looks healthy. But each pool process needs a new login, so no run starts.

A pool process that got no answer leaves a note. The main process then tries new logins itself, until one
succeeds. So it has the database's own words, and notices the end although no further job is due.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from jobguard.celery.worker.shared import Shared
from jobguard.errors import JobguardError
from jobguard.etcd.http import NotConnected
from jobguard.etcd.txn import delete_op, put_op
from jobguard.inputs.masking import kept_text
from jobguard.postgres.endpoint import DatabaseEndpoint
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.worker import RefusedLogin
from jobguard.system.threads import LOOK_S

if TYPE_CHECKING:
    from jobguard.postgres.login import PendingLogin

TRY_AGAIN_S = 5.0
# Wait for a login only this long at a time, because the same thread keeps the worker's lease.
_WAIT_S = 0.2
_ASK_S = 1.0


class PoolLogins:
    """Finds out whether the database accepts new logins. `check` runs in the main process's background
    thread.
    """

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._is_in_doubt = False
        self._login: PendingLogin | None = None
        self._refused_since: datetime | None = None
        self._written: tuple[int, RefusedLogin] | None = None
        self._may_be_stored = False

    @property
    def is_refused(self) -> bool:
        return self._refused_since is not None

    def check(self) -> float | None:
        """Try a login if a pool process got no answer. Return the seconds until the next call, or None for
        never.
        """
        shared = self._shared
        if not shared.client.endpoints.kind.may_refuse_new_logins:
            return None
        self._is_in_doubt |= shared.directory.take_no_answer()
        if not (self._is_in_doubt and shared.lease.id):
            return LOOK_S
        try:
            self._login = self._login or self._begin_login()
            if (link := self._login.wait(time.monotonic() + _WAIT_S)) is None:
                return 0.0
            link.close()
            reason = None
        except NotConnected as error:
            reason = kept_text(str(error))
        self._login = None
        try:
            if reason is None:
                self._end()
            else:
                self._refused(reason)
        # Our own connection has failed too. That is an outage, and not a refused login.
        except JobguardError:
            self._refused_since = None
        return TRY_AGAIN_S

    def _begin_login(self) -> PendingLogin:
        (node,) = self._shared.client.endpoints.nodes
        assert isinstance(node.endpoint, DatabaseEndpoint)
        return node.endpoint.begin_login(node.login.credentials() if node.login else None)

    def _refused(self, reason: str) -> None:
        """Store a refusal if it is the second in a row. A single one may come from the end of an outage."""
        shared = self._shared
        lease = self._shared.lease.id
        if self._refused_since is None:
            shared.client.txn(timeout=_ASK_S)
            self._refused_since = datetime.now(UTC)
            return
        record = RefusedLogin(worker=shared.name, error=reason, since=self._refused_since)
        if self._written != (lease, record):
            self._may_be_stored = True
            put = put_op(shared.keys.refused_login(shared.name), encode(record), lease)
            shared.client.txn(success=(put,), timeout=_ASK_S)
            self._written = lease, record

    def _end(self) -> None:
        shared = self._shared
        self._written = None
        self._refused_since = None
        if self._may_be_stored:
            shared.client.txn(success=(delete_op(shared.keys.refused_login(shared.name)),), timeout=_ASK_S)
        self._is_in_doubt = self._may_be_stored = False
