"""Store which entries the leader does not send, and why, so that `jobguard status` names them."""

from collections.abc import Collection, Mapping

from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.schedule import Unsent
from jobguard.runs.transaction_parts import put_as_leader

logger = get_logger("jobguard.beat")


class UnsentReport:
    """Keeps the record `Unsent` true during one term of leadership."""

    def __init__(self, store: LeaderStore) -> None:
        self._store = store
        # This is None until the store has been read.
        self._written: Unsent | None = None

    def write(
        self,
        reasons: Mapping[str, str],
        stale_policies: Collection[str],
        disabled: Collection[str],
        ignored_policies: Mapping[str, str],
    ) -> None:
        """Store and log what has changed since the last call."""
        store = self._store
        unsent = Unsent.of(reasons, stale_policies, disabled, ignored_policies)
        written = self._written = self._written or self._stored()
        if unsent == written:
            return
        signed = replace(unsent, leader=int(store.fence.create_revision))
        store.send(put_as_leader(store.fence, store.keys.unsent(), signed, ()))
        for name, why in unsent.reasons.items():
            if written.reasons.get(name) != why:
                logger.error("jobguard: %s is not sent: %s", name, why)
        for name in sorted({*unsent.stale_policies} - {*written.stale_policies}):
            logger.warning("jobguard: jobguard_jobs names %r, and the schedule has no such entry", name)
        for name, policies in sorted(unsent.ignored_policies.items() - written.ignored_policies.items()):
            logger.warning("jobguard: the schedule of %s ignores these policies: %s", name, policies)
        self._written = unsent

    def _stored(self) -> Unsent:
        """Return what this leader has stored so far. It may have, because a changed schedule begins a new
        term.
        """
        report = first_readable([self._store.client.get(self._store.keys.unsent())], Unsent)
        is_ours = report is not None and report.leader == self._store.fence.create_revision
        return replace(report, leader=0) if report and is_ours else Unsent()
