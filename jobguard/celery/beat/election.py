"""Keep a beat in the election or outside it, as its role says. Exactly one of the beats leads.

    check ──▶ campaign ──▶ lead, and check now and then

A check asks whether this beat may lead. A campaign waits in the election's queue. Both may take long, so they
are probes, and the loop takes their answers. The library renews the lease, even while the loop waits.

Invariant: each campaign directly follows a check that has passed.

Invariant: the election and the loop have separate clients. A signal may interrupt the loop while it holds its
client's lock, and beat's signal handler must still be able to resign.
"""

import math
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from celery.utils.log import get_logger

from jobguard.alarms.rollbacks import RollbackReport
from jobguard.alarms.sender import EmptiedWatch
from jobguard.celery.beat.candidates import Candidacy
from jobguard.celery.beat.full_store import STORE_FULL, is_store_full
from jobguard.celery.beat.leader_store import LeadershipEnded
from jobguard.celery.beat.namespace import NamespaceOwner
from jobguard.celery.beat.probe import Probe
from jobguard.celery.beat.role import BeatAction, Condition, ElectionSeat, is_clock_wrong
from jobguard.client import Client
from jobguard.errors import START_OR_ASK, JobguardError, NotHolder, OutcomeUnknown, Unavailable, WrongCluster
from jobguard.etcd.probe import probe_store
from jobguard.runs.records.schedule import Deploy
from jobguard.runs.transaction_parts import Fence
from jobguard.session import hold_by
from jobguard.settings import Settings

logger = get_logger("jobguard.beat")

# These are the seconds between two checks. _EARLY_S is for a new leader, whose last full check may be old,
# and for a leader that is still unsure.
_AGAIN_S = 0.5
_REFUSED_S = 5.0
_STANDBY_S = 10.0
_EARLY_S = 3.0
_LEADER_S = 60.0

# A campaign that has not failed within this time is in the election's queue.
_ENTERED_S = 1.0
_RESIGN_S = 0.8
_RESIGN_AGAIN_S = 0.02


def beat_name() -> str:
    """Return the name of this beat, by which the election, the workers and the logs know it."""
    return f"{socket.gethostname()} pid {os.getpid()}"


@dataclass(frozen=True, slots=True)
class _Check:
    """The answer to whether this beat may lead.

    `seat` is where the beat was when the check began. `is_unsure` says that the objection may soon change.
    """

    seat: ElectionSeat
    objection: str = ""
    is_unsure: bool = False
    error: Exception | None = None


def _pause_s(check: _Check, seat: ElectionSeat) -> float:
    """Return the time from this check to the next, for a beat that now has this `seat`."""
    if seat is ElectionSeat.OUTSIDE:
        return _REFUSED_S if check.objection else _AGAIN_S
    if seat is ElectionSeat.QUEUED:
        return _STANDBY_S
    return _EARLY_S if check.is_unsure or check.seat is ElectionSeat.QUEUED else _LEADER_S


class BeatElection:
    """One beat's part in the election.

    Any thread may call `fence`, `clock`, `resign` and `close`. All other methods are for the loop alone.
    """

    def __init__(
        self,
        settings: Settings,
        owner: NamespaceOwner,
        source: str = "",
        code: Callable[[], Deploy | None] = lambda: None,
    ) -> None:
        """`source` names the project's own scheduler, if this beat has its jobs from one.

        `code` returns what a campaign announces. It is called in the loop's thread.
        """
        self._code = code
        self._settings = settings
        self._owner = owner
        self._source = source
        self._client = Client.from_settings(settings)
        self._election = Candidacy(self._client, "beat", settings.session_ttl)
        self._emptied = EmptiedWatch(self._client)
        self._rollbacks = RollbackReport(self._client)
        self._checking = Probe[_Check]("check")
        self._campaigning = Probe[Exception | None]("campaign")
        self._seat = ElectionSeat.OUTSIDE
        self._objection = ""
        self._error: Exception | None = None
        self._check_at = 0.0
        self._has_passed = False
        self._closed = False
        self.campaigning_since = 0.0

    # --- for the loop ---

    @property
    def known_cluster_id(self) -> int:
        return self._client.known_cluster_id

    def condition(self) -> Condition:
        """Return what the election knows about this beat."""
        self._note_seat()
        if check := self._checking.take():
            self._note_check(check)
        return Condition(
            seat=self._seat,
            objection=self._objection,
            clock_offset_s=self._client.clock_offset() or 0.0,
            store_error=_error_text(self._error) if self._error else "",
            has_two_stores=isinstance(self._error, WrongCluster),
        )

    def carry_out(self, action: BeatAction) -> None:
        """Enter or leave the election, and start the next check when it is due."""
        has_passed = self._has_passed
        self._has_passed = False
        if self._closed:
            return
        if action is BeatAction.RESIGN and self._seat is not ElectionSeat.OUTSIDE:
            self.resign()
        elif action is BeatAction.FOLLOW and has_passed:
            self._election.code = self._code()
            self.campaigning_since, self._check_at = time.monotonic(), time.monotonic() + _STANDBY_S
            self._seat = ElectionSeat.QUEUED
            self._campaigning.ask(self._campaign)
        elif time.monotonic() >= self._check_at or self._rollbacks.pending():
            self._checking.ask(partial(self._check, self._seat))

    def wait(self, timeout_s: float) -> None:
        """Return when a campaign or the check before it has ended, or after `timeout_s`."""
        if self._campaigning.is_open():
            self._campaigning.wait(timeout_s)
        elif self._checking.is_open():
            self._checking.wait(timeout_s)
        elif self.fence() is None and not self._checking.has_answer():
            time.sleep(timeout_s)

    def _note_seat(self) -> None:
        # Read this before the leadership, because the campaign may win at any moment.
        is_queued = self._campaigning.is_open()
        before = self._seat
        self._seat = self._leading_seat() or (ElectionSeat.QUEUED if is_queued else ElectionSeat.OUTSIDE)
        if error := self._campaigning.take():
            self._error, self._check_at = error, time.monotonic() + _AGAIN_S
        elif self._seat is ElectionSeat.LEADER or self._campaigning.open_s() >= _ENTERED_S:
            self._error = None
        if self._seat is ElectionSeat.LEADER and before in (ElectionSeat.OUTSIDE, ElectionSeat.QUEUED):
            self._check_at = time.monotonic() + _EARLY_S
        elif self._seat is ElectionSeat.OUTSIDE and before is not ElectionSeat.OUTSIDE:
            # The beat's key may outlive its leadership, and would hold up the next beat.
            self.resign()
            self._check_at = time.monotonic() + _AGAIN_S

    def _leading_seat(self) -> ElectionSeat | None:
        if self._election.is_leader():
            return ElectionSeat.LEADER
        with suppress(NotHolder):
            return ElectionSeat.UNCERTAIN if self._election.session.may_recover() else None
        return None

    def _note_check(self, check: _Check) -> None:
        is_outside = self._seat is ElectionSeat.OUTSIDE
        if not check.error:
            self._objection = check.objection
        # Only a beat outside the election notes the error. A beat in the election goes by its lease.
        if is_outside and (check.error or check.objection):
            self._error = check.error
        self._has_passed = is_outside and check.seat is ElectionSeat.OUTSIDE and not check.error
        self._check_at = time.monotonic() + _pause_s(check, self._seat)

    # --- for any thread ---

    def fence(self) -> Fence | None:
        """Return the fence that proves this beat's leadership, or None if it is not the leader.

        The leader sends the fence with each write. The store rejects the write if that leadership has ended.
        """
        # This does not ask the store. It goes by this host's clock and the time when the lease expires.
        if self._closed or not self._election.is_leader() or self._is_clock_wrong():
            return None
        return self._own_fence()

    def has_resigned(self, fence: Fence) -> bool:
        """Return whether this beat has given up the leadership that `fence` proves."""
        return self._own_fence() != fence

    def _own_fence(self) -> Fence | None:
        try:
            return Fence(self._election.key.encode(), self._election.create_revision)
        except NotHolder:
            return None

    def clock(self) -> datetime:
        """Return the time by which jobs become due. Raises LeadershipEnded if this host's clock is wrong.

        The clock is checked at each call, because an operator may set it while a tick waits for the store.
        """
        if self._is_clock_wrong():
            raise LeadershipEnded
        return datetime.now(UTC)

    def resign(self) -> None:
        """Leave the election. The loop enters it again if this beat's role says so."""
        try:
            self._election.resign(_RESIGN_S)
        except JobguardError as error:
            logger.debug("jobguard: resigning from a leadership that has ended: %s", error)

    def close(self) -> None:
        # A signal handler calls this, so it must take no lock, and must return soon.
        if self._closed:
            return
        self._closed, until = True, time.monotonic() + _RESIGN_S
        self.resign()
        while self._campaigning.is_open() and time.monotonic() < until:
            self._campaigning.wait(_RESIGN_AGAIN_S)
            # Resign again, because the campaign may have entered the queue after the first call.
            self.resign()

    def _is_clock_wrong(self) -> bool:
        return is_clock_wrong(self._client.clock_offset() or 0.0)

    # --- the probes' questions ---

    def _check(self, seat: ElectionSeat) -> _Check:
        try:
            self._rollbacks.check()
            if seat is ElectionSeat.QUEUED:
                return _Check(seat, self._owner.objection(self._client, ask_workers=False))
            # The answer to a ping has the store's time, which the test of our clock needs.
            self._client.ping()
            if seat is ElectionSeat.OUTSIDE and isinstance(self._error, Unavailable | OutcomeUnknown):
                # Make sure that the store is back, or a campaign that hangs would look like a place in the
                # queue.
                probe_store(self._client)
            self._emptied.check()
            objection = "" if self._is_clock_wrong() else self._owner.before_leading(self._client)
            return _Check(seat, objection, self._owner.is_unsure())
        except Exception as error:  # noqa: BLE001 - the loop reports it
            return _Check(seat, error=error)

    def _campaign(self) -> Exception | None:
        """Wait in the queue until this beat leads or resigns. Return the error that ended the wait."""
        try:
            self._election.ttl = self._ttl()
            # With a timeout, the campaign ends with its lease, so that a check comes before the next one.
            if not self._closed and self._election.campaign(self._source, math.inf):
                # The beat may have resigned meanwhile.
                with suppress(NotHolder):
                    session = self._election.session
                    session.recover_after_elections()
                    # Each write of the beat compares its key, so its frequent renewals need not look for it.
                    hold_by(session, None)
        except Exception as error:  # noqa: BLE001 - the loop reports it
            return error
        if self._closed:
            self.resign()
        return None

    def _ttl(self) -> float:
        """Return after how many seconds another beat leads if this one dies.

        The time may be short, because all writes of a leading beat are fenced, and each run is claimed. A
        beat that is only slow loses its leadership, and no harm is done. But the time must be long enough for
        the store to elect its own leader.
        """
        chosen = self._settings.beat_ttl
        if chosen is None:
            shortest = self._client.grant(1)
            self._client.revoke(shortest.id)
            chosen = 2 * shortest.ttl
        return min(chosen, self._settings.session_ttl)


def _error_text(error: Exception) -> str:
    if is_store_full(error):
        return STORE_FULL
    remedy = f"; {START_OR_ASK}" if isinstance(error, Unavailable) else ""
    return f"this beat cannot stand for election: {error}{remedy}"
