"""Look after a worker's journal of claims, and replay it after a failover: see runs/replay.py.

All of this runs in the background thread, and only if the store is a database.

Invariant: a journal is read only after the pool processes can see that their lease has ended. A claim that
they note later starts no body.
"""

import time
from collections.abc import Mapping
from datetime import timedelta

from celery.utils.log import get_logger
from msgspec.structs import replace

from jobguard.celery.failover import read_failover
from jobguard.celery.task.pool.claim_journal import ClaimJournal, remove_old_journals
from jobguard.celery.worker.shared import Shared
from jobguard.etcd import wire
from jobguard.etcd.txn import get_op, put_op, ranges_read
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.failover import Coverage, Failover, Join, JournalEntry
from jobguard.runs.replay import replay_claim
from jobguard.runs.state import reads, state_of
from jobguard.system.clock import boottime

logger = get_logger(__name__)

# An ended claim stays in the journal for at least one round. A round ends early if the journal has more than
# _FILES_MAX files.
_ROUND_S = 300.0
_FILES_MAX = 500
_JOINS_MAX = 100
# A lost journal is begun again no more often than this, so that a full disk does not also fill the log.
_RENEW_S = 60.0
_ANSWER_S = 1.0
# Journals are replayed for this long after a failover. The store keeps each worker's report just as long.
_REPLAYED_FOR = timedelta(minutes=10)


class ClaimReplay:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._coverage = Coverage()
        self._failover: Failover | None = None
        # This has the round's start, the store's revision then, and the files of the claims that had ended.
        self._round: tuple[float, int, list[str]] = (time.monotonic(), 0, [])
        self._renew_at = 0.0
        self.journal: ClaimJournal | None = None
        try:
            remove_old_journals()
            self.journal = ClaimJournal.make(shared.client.urls[0], shared.keys.namespace)
        except OSError as error:
            text = "jobguard: after a failover that loses writes, waiting runs will end as missed: %s"
            logger.warning(text, error)
        else:
            shared.directory.announce_journal(self.journal.folder)

    # --- on ordinary days ---

    def join(self, lease: int) -> None:
        """Count a new lease in the store and in the journal. Call this before any run is claimed on that
        lease.
        """
        key = self._shared.keys.joins()
        answer = self._shared.client.txn_until_known(success=(put_op(key, b'{"v":1}'), get_op(key)))
        _put, (counter,) = ranges_read(answer)
        join = Join(cluster_name(answer.cluster_id), int(lease), int(counter.version))
        joins = (*self._coverage.joins[-_JOINS_MAX:], join)
        latest = self._coverage.latest_joins
        self._cover(joins=joins, latest_joins=latest | {join.cluster: join.number})

    def keep_up(self) -> None:
        """Note whether other workers have joined, and forget old claims."""
        if self.journal is None:
            return
        client = self._shared.client
        key = self._shared.keys.joins()
        self._renew(self.journal)
        answer = client.range(key)
        seen = {cluster_name(answer.cluster_id): int(kv.version) for kv in answer.kvs}
        self._cover(latest_joins=self._coverage.latest_joins | seen)
        began, revision, ended = self._round
        if self.journal.size() > _FILES_MAX or time.monotonic() > began + _ROUND_S:
            if ended:
                self._cover(forgotten=revision)
            self.journal.forget(ended)
            ended = self._ended(self.journal)
            self._round = time.monotonic(), int(client.range(key).revision), ended
        self._replay_dead_workers()

    def _renew(self, journal: ClaimJournal) -> None:
        """Begin a new journal if this one is gone, as after systemd has cleaned /dev/shm at a logout."""
        if time.monotonic() < self._renew_at or journal.coverage():
            return
        self._renew_at = time.monotonic() + _RENEW_S
        try:
            journal.begin_again()
        except OSError as error:
            logger.warning("jobguard: this worker's journal of its claims is gone, and stays so: %s", error)
            return
        # Ask for the revision after the folder is back, so that it covers each claim that was not noted.
        revision = int(self._shared.client.range(self._shared.keys.joins()).revision)
        self._coverage = replace(self._coverage, forgotten=revision)
        self._round = time.monotonic(), revision, []
        journal.cover(self._coverage)
        logger.warning("jobguard: this worker's journal %s was gone. It has begun a new one", journal.folder)

    def _ended(self, journal: ClaimJournal) -> list[str]:
        """Return the files of the claims for which nothing more will be written."""
        nonces = journal.names()
        busy = {report.nonce for report in self._shared.reports()}
        busy |= {name.partition("-")[0] for name in self._shared.directory.unsent()}
        return [name for name, nonce in nonces.items() if nonce not in busy]

    def _cover(self, **changes: object) -> None:
        if (coverage := replace(self._coverage, **changes)) != self._coverage:
            self._coverage = coverage
            if self.journal and self.journal.coverage():
                self.journal.cover(coverage)

    def close(self) -> None:
        """Remove the journal. It stays if the store is unreachable, because a failover may be under way."""
        if self.journal and self._shared.lease.answer_due_at > boottime() - _ANSWER_S:
            # Without this journal, those of earlier workers would seem to have all claims of this host.
            for journal in (*self.journal.of_dead_workers(), self.journal):
                journal.remove()

    # --- after a failover ---

    def replay(self) -> None:
        """Write this worker's lost claims and outcomes again. Call it for each new lease."""
        failover = read_failover(self._shared.client)
        join = self._coverage.joins[-1]
        is_ready = failover and (join.cluster, join.lease) == (failover.cluster, self._shared.lease.id)
        self._failover = failover if is_ready else None
        if self.journal and (failover := self._recent_failover()):
            running = (report.nonce for report in self._shared.reports() if report.sparing.keeps_claim)
            self._replay(failover, self.journal, dict.fromkeys(running, join.lease))
            self._replay_dead_workers()

    def _recent_failover(self) -> Failover | None:
        if self._failover and self._shared.client.store_time() > self._failover.at + _REPLAYED_FOR:
            self._failover = None
        return self._failover

    def _replay_dead_workers(self) -> None:
        if self.journal and (failover := self._recent_failover()):
            for journal in self.journal.of_dead_workers():
                self._replay(failover, journal, {})

    def _replay(self, failover: Failover, journal: ClaimJournal, leases: Mapping[str, int]) -> None:
        """Replay a journal, and report that. `leases` has the new lease for each body that is running."""
        client = self._shared.client
        keys = self._shared.keys
        report = keys.replayed(failover.cluster, journal.folder.name)
        coverage = journal.coverage()
        if not coverage or coverage.latest_joins.keys().isdisjoint(failover.formers) or client.get(report):
            return
        begun = {kv.key for kv in client.prefix(keys.prefix("running"), keys_only=True).kvs}
        for entry in journal.entries():
            if failover.has_lost(entry) or keys.running(entry.run.occurrence) in begun:
                self._write_claim(failover, entry, leases.get(entry.attempt.nonce, 0))
                # Read the ending only now, because the body may have ended meanwhile. The store has rejected
                # that outcome if the claim was still missing.
                if ending := journal.ending(entry):
                    step = wire.decode(ending, wire.TxnRequest)
                    client.txn_until_known(step.compare, step.success, step.failure)
        if coverage := journal.coverage():
            lease = client.grant(_REPLAYED_FOR.total_seconds()).id
            client.txn_until_known(success=(put_op(report, encode(coverage), lease),))
            logger.warning("jobguard: after a failover, the claims in %s are stored again", journal.folder)

    def _write_claim(self, failover: Failover, entry: JournalEntry, lease: int) -> None:
        client = self._shared.client
        keys = self._shared.keys
        claim = entry.attempt
        while True:
            state = state_of(client.txn(success=reads(keys, entry.run.occurrence, claim.n, claim.r)))
            step = replay_claim(keys, failover, entry, state, lease)
            if step is None or step.send(client):
                return
