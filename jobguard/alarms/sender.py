"""Elect one process to send a channel's alarms: a beat if there is one, else a process of the web UI.

Each channel has its own election, in which every process with that setting takes part. So a beat that stands
by, or the web UI, can report that no beat leads.

While the store is down, there is no election, so each process decides alone whether to report the outage. Two
messages are better than none. Only a standby, which knows that another process was elected, waits longer.
An outage is over only when a write succeeds, because a store whose disk hangs still answers reads.

Invariant: no tick of the scheduler and no request waits for this. It has its own threads.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Protocol

from jobguard.alarms.notify import Notify
from jobguard.alarms.outage_note import OutageNote
from jobguard.alarms.outbox import Outbox
from jobguard.alarms.rollbacks import RollbackReport
from jobguard.alarms.webhook import Webhook
from jobguard.client import Client
from jobguard.errors import Compacted, JobguardError, NotHolder
from jobguard.etcd.probe import try_to_write
from jobguard.etcd.txn import compare_absent, put_op
from jobguard.locking.lock_queue import Contender
from jobguard.observe.facts.locks import contender
from jobguard.observe.health.jobs.lateness import GRACE, LATE
from jobguard.observe.health.store_health import slow_disks
from jobguard.observe.views.overview import Overview, ProblemsOnly
from jobguard.postgres.repeats import one_look
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.alarm import Emptied
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.schedule import Identity
from jobguard.runs.restore import is_from_backup
from jobguard.runs.transaction_parts import Fence
from jobguard.settings import Settings
from jobguard.system.threads import BackgroundWork

logger = logging.getLogger("jobguard.alarms")

BEAT = "beat"
WEB = "web"

ALARM_ROUND_S = 5.0
SETTLED_S = 15.0
"""After an outage, all jobs are late until the new leader has planned them. Alarms wait this long."""
AFTER_OUTAGE_S = 30.0
"""After a reported outage they wait this long, because a beat pauses the jobs whose writes were refused."""
AFTER_JUMP_S = GRACE.total_seconds()
"""When the clock jumps ahead, all jobs are late at once. The beat gets as long for them as for any run."""
OUTAGE_S = 30.0
"""The store may be unreachable for this long without an alarm, as when its nodes are restarted."""
STANDBY_OUTAGE_S = 300.0
"""After this time a standby reports an outage too, because the sender may have died with the store."""
_RESIGN_S = 0.5


class AlarmChannel(Protocol):
    """A setting that names receivers, and the rules for what they get."""

    election: str
    outboxes: Sequence[Outbox[Any]]

    def write_news(self, view: Overview, fence: Fence, *, settled: bool) -> None:
        """Put what is new in `view` into the outboxes. Unless `settled`, late jobs mean nothing yet."""

    def report_store(self, error: str) -> None:
        """Report that the store cannot be used. With an empty `error`, report that it is back."""

    def end_unknown_outage(self) -> None:
        """End the incident that a process which is gone may have opened about an outage of the store."""

    def report_clash(self, beat: str, objection: str) -> None:
        """Report that this beat's namespace is another project's. With no `objection`, that is over."""


class Sender:
    """A candidate for sending one channel's alarms. `role` is BEAT or WEB."""

    def __init__(
        self, client: Client, channel: AlarmChannel, role: str, ttl: float, may_send: Callable[[], bool]
    ) -> None:
        self.channel = channel
        self._client = client
        self._role = role
        self._election = client.election(channel.election, ttl)
        self._page = ProblemsOnly(client)
        self._fence: Fence | None = None
        # A term belongs to one sender and one leading beat. The number is when it began.
        self._term: tuple[object, float] = (None, 0.0)
        # This process is a standby if its last campaign found another process in the election.
        self._is_standby = False
        self._emptied = EmptiedWatch(client)
        self._rollbacks = RollbackReport(client)
        self._failing_since: float | None = None
        self._has_reported_outage = False
        self._has_ended_outage = False
        self._note = OutageNote(client, channel.election)
        self._store_back_at = -math.inf
        # This is how far the store's clock was ahead of the monotonic one in the last round.
        self._clock_lead_s = math.inf
        self._clock_jumped_at = -math.inf
        self._closed = False
        self._thread = BackgroundWork("sender")
        self._thread.every(ALARM_ROUND_S, lambda: self.round() if may_send() else self._resign())
        self._outboxes = [
            BackgroundWork(f"outbox-{outbox.name}").every(ALARM_ROUND_S, partial(outbox.round, self.fence))
            for outbox in channel.outboxes
        ]

    def start(self) -> None:
        for thread in (self._thread, *self._outboxes):
            thread.start()

    def close(self, timeout_s: float = _RESIGN_S) -> None:
        """Let another process take over at once. A signal handler may call this, even twice."""
        if self._closed:
            return
        self._closed = True
        for thread in (self._thread, *self._outboxes):
            thread.close()
        self._resign(timeout_s)
        # If the thread is waiting in the election's queue, it must leave the queue itself.
        self._thread.stop(timeout_s)
        self._note.release()

    def fence(self) -> Fence | None:
        """Return the proof that this process is the one to send, or None if it is not."""
        return self._fence if self._election.is_leader() else None

    def round(self, timeout: float = math.inf) -> None:
        """Campaign, and if elected write the news to the outboxes. A standby waits for `timeout` seconds.

        Unlike a wait without a timeout, an endless one ends with its lease. So a standby notices an outage.
        """
        try:
            # Check for lost data here, because there may be no beat to notice it.
            self._emptied.check()
            self._rollbacks.check()
            if self._failing_since is not None:
                try_to_write(self._client)
            if self._is_elected(timeout):
                with one_look():
                    self._write_news()
        except NotHolder:
            self._resign()
        except JobguardError as error:
            self._note_failure(error)
        else:
            self._note_success()

    def _is_elected(self, timeout: float) -> bool:
        if not self._election.is_leader():
            self._fence = None
            # A standby's wait may never end. So first campaign without waiting, to find out whether another
            # process is elected, or whether an outage is over.
            wait = timeout if self._is_standby and self._failing_since is None else 0.0
            names = " ".join(outbox.name for outbox in self.channel.outboxes)
            self._is_standby = not self._election.campaign(f"{self._role} {names}", wait)
            if self._is_standby:
                return False
        gives_way = self._role == WEB and any(
            candidate.value.split()[:1] == [BEAT] for candidate in self._candidates(self.channel.election)
        )
        if gives_way or self._closed:
            self._resign()
            return False
        return True

    def _write_news(self) -> None:
        beat = next(iter(self._candidates("beat")), None)
        fence = self._fence = Fence(self._election.key.encode(), self._election.create_revision)
        term = (fence, beat and beat.nonce)
        if term != self._term[0]:
            self._term = (term, time.monotonic())
        # SETTLED_S is a whole number of rounds. Without the margin, a millisecond could cost one more round.
        settled = time.monotonic() - self._term[1] >= SETTLED_S - ALARM_ROUND_S / 10
        settled &= time.monotonic() - self._store_back_at >= AFTER_OUTAGE_S
        view = self._page.look()
        # Read the clock after the look, which may have seen a jump.
        self._note_clock_jump()
        if time.monotonic() - self._clock_jumped_at < AFTER_JUMP_S:
            settled &= not any(job.state in LATE for job in view.health)
        # An alarm about such a store could not be stored, so let the outage count from now.
        if view.cluster.health == "down":
            try_to_write(self._client)
        # A hold hides the problems of the beats, which must not seem to be over.
        self.channel.write_news(view, fence, settled=settled and not view.may_restart)

    def _note_clock_jump(self) -> None:
        lead_s = self._client.store_time().timestamp() - time.monotonic()
        if lead_s - self._clock_lead_s > GRACE.total_seconds():
            self._clock_jumped_at = time.monotonic()
        self._clock_lead_s = lead_s

    def _candidates(self, election: str) -> list[Contender]:
        kvs = self._client.prefix(Keys(self._client.namespace).prefix("elections", election)).kvs
        return [contender(kv) for kv in sorted(kvs, key=lambda kv: kv.create_revision)]

    def _note_success(self) -> None:
        # A note that no process holds is from a predecessor, which has reported an outage.
        self._note.release()
        if self._note.take() or self._has_reported_outage:
            self.channel.report_store("")
            self._store_back_at = time.monotonic()
            self._has_ended_outage = True
        # A new container has no note, and the store cannot know what was reported while it was down.
        elif self._fence and not self._has_ended_outage:
            self.channel.end_unknown_outage()
            self._has_ended_outage = True
        self._failing_since = None
        self._has_reported_outage = False

    def _note_failure(self, error: JobguardError) -> None:
        self._term = (None, 0.0)
        if self._failing_since is None:
            self._failing_since = time.monotonic()
            logger.warning("jobguard: jobs cannot be checked for alarms: %s", error)
        patience_s = STANDBY_OUTAGE_S if self._is_standby else OUTAGE_S
        if time.monotonic() - self._failing_since >= patience_s and not self._has_reported_outage:
            failure = str(error) or type(error).__name__
            self.channel.report_store(f"{slow_disks(self._client)} {failure}".lstrip())
            self._has_reported_outage = True
            self._note.leave()

    def _resign(self, timeout_s: float = _RESIGN_S) -> None:
        self._fence = None
        # If resigning fails, the lease expires by itself.
        with suppress(JobguardError):
            self._election.resign(timeout_s)


def senders(
    settings: Settings, role: str, client: Client | None = None, may_send: Callable[[], bool] = lambda: True
) -> list[Sender]:
    """Return a sender for each channel that is set up, not started yet. Raises ConfigurationError."""
    configured = []
    for channel, is_set in ((Webhook, settings.webhook), (Notify, settings.notify)):
        if is_set:
            own = client or Client.from_settings(settings)
            configured.append(Sender(own, channel(settings, own), role, settings.session_ttl, may_send))
    return configured


class EmptiedWatch:
    """Records in the store that it has lost its data, if it has come back empty.

    An emptied store looks like a new installation. Only a process that also used the old store can notice the
    loss, so this remembers which cluster a long-lived client uses, and since when.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._keys = Keys(client.namespace)
        self._known: tuple[str, datetime] | None = None

    def check(self) -> None:
        """Write the record if a new store has answered since the last call. Raises JobguardError."""
        cluster = cluster_name(number := self._client.cluster_id())
        # Nodes that have not formed their cluster yet answer without an id.
        if not number or (self._known and self._known[0] == cluster):
            return
        now = self._client.store_time()
        key = self._keys.emptied()
        if self._known and self._was_founded_after(self._known[1], cluster):
            record = Emptied(at=now, cluster=cluster, former=self._known[0])
            self._client.txn([compare_absent(key)], [put_op(key, encode(record))])
        self._known = cluster, now

    def _was_founded_after(self, moment: datetime, cluster: str) -> bool:
        """Whether the store began empty, and was not restored, recovered, or started with its old data."""
        for identity in readable(self._client.range(self._keys.identity()).kvs, Identity):
            if identity.former or is_from_backup(identity, cluster) or identity.since < moment:
                return False
        # Without beats there is no identity. But a restore also compacts all earlier revisions.
        try:
            self._client.range(self._keys.identity(), revision=1, count_only=True)
        except Compacted:
            return False
        return True
