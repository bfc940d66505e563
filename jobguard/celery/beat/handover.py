"""Let a leader that cannot do its work find a standby that can.

1. The leader stores its fault, as the record `Unfit`.
2. Each standby that finds the record tests its own broker and scheduler. If both work, it adds its name.
3. The leader finds a name, and tests the broker again. If its fault is still there, its role is to resign.

Standbys test themselves only when the leader asks, so they cause no traffic on ordinary days.

Some faults show only in a beat that leads, such as rejected messages. So a beat that has resigned for such a
fault makes no offer while the leaders after it keep asking. If all beats have it, each leads once, and the
last one stays.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from jobguard.celery.beat.election import beat_name
from jobguard.celery.beat.probe import Probe
from jobguard.celery.beat.role import FAULT_AFTER_S, BeatAction, Condition, Fault, Role
from jobguard.client import Client
from jobguard.etcd.txn import compare_mod, delete_op, get_op, keys_read, put_op
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Obstacle, Unfit
from jobguard.runs.transaction_parts import Fence, Seen, see

# The leader and each standby look at the record this often.
_LEADER_S = 2.0
_STANDBY_S = 5.0
# The loop waits at most this long for the store here.
_STORE_S = 1.0
# A fault counts as over when no leader has asked for a successor for this long.
_CALM_S = 120.0


@dataclass(frozen=True, slots=True)
class _SelfTest:
    """The result of a beat's test of its broker and, in a standby, of the project's own scheduler.

    `request` is the leader's request as it was before the test began.
    """

    request: Seen[Unfit] | None = None
    broker_error: str = ""
    can_read: bool = False


def _of_term(request: Seen[Unfit] | None, fence: Fence | None) -> Unfit | None:
    """Return the request if the leader with this `fence` has made it, and not an earlier leader."""
    return request.record if request and fence and request.record.leader == fence.create_revision else None


class Handover:
    """One beat's side of this exchange. Only the loop calls it, and a probe runs the tests."""

    def __init__(self, client: Client, broker_error: Callable[[], str], can_read: Callable[[], bool]) -> None:
        """`broker_error` and `can_read` are the two tests. They may hang."""
        self._client = client
        self._keys = Keys(client.namespace)
        self._key = self._keys.unfit()
        self._broker_error = broker_error
        self._can_read = can_read
        self._testing = Probe[_SelfTest]("self-test")
        self._test = _SelfTest()
        self._look_at = self._no_offer_until = 0.0
        # This is set for one tick after a test has ended.
        self._may_offer = False
        # This is what the store says about this leader's fault.
        self._asked: tuple[Fence, Fault | None] | None = None

    def added_to(self, beat: Condition, fence: Fence | None) -> Condition:
        """Return the condition of a beat with what the tests and the standbys have said."""
        if test := self._testing.take():
            if test.broker_error != self._test.broker_error:
                self._look_at = 0.0
            self._test = test
            self._may_offer = True
        ours = _of_term(self._test.request, fence)
        return replace(
            beat,
            broker_error=self._test.broker_error,
            has_asked=self._asked is not None and self._asked[0] == fence and self._asked[1] is not None,
            successor=ours.reached_by if ours else "",
        )

    def carry_out(self, role: Role, fence: Fence | None, *, suspects_broker: bool) -> None:
        """Ask for a successor, or offer to be one. Raises JobguardError.

        A leader `suspects_broker` if a message has just failed, or if broker_watch.py says so.
        """
        may_offer, self._may_offer, now = self._may_offer, False, time.monotonic()
        if role.action is BeatAction.RESIGN and role.fault and not role.fault.is_testable:
            self._no_offer_until = now + _CALM_S
        elif role.action is BeatAction.LEAD and fence and now >= self._look_at:
            self._look_at = now + _LEADER_S
            self._ask(fence, role.fault, suspects_broker=suspects_broker)
        elif role.action is BeatAction.FOLLOW and may_offer and role.is_healthy:
            self._offer()
        elif role.action is BeatAction.FOLLOW and now >= self._look_at:
            self._look_at = now + _STANDBY_S
            self._listen(role.fault, now)

    # --- the leader ---

    def _ask(self, fence: Fence, fault: Fault | None, *, suspects_broker: bool) -> None:
        request = self._read() if fault or self._asked != (fence, None) else None
        ours = _of_term(request, fence)
        if fault and not (ours and ours.obstacle is fault.obstacle):
            record = Unfit(leader=int(fence.create_revision), obstacle=fault.obstacle, error=fault.error)
            self._client.txn([fence.holds()], [put_op(self._key, encode(record))], timeout=_STORE_S)
        # This beat has recovered, or the leader before it has left the record behind.
        elif request and not fault:
            self._client.txn([fence.holds()], [delete_op(self._key)], timeout=_STORE_S)
        self._asked = fence, fault
        # A new leader must find its predecessor's fault again, or the alarm would end until a run is due.
        was_down = request is not None and request.record.obstacle is Obstacle.BROKER
        if fault or suspects_broker or was_down:
            # Test only after the request was read. If a standby has reached the broker, the broker may be
            # back for this beat, too.
            self._start_test(request if fault else None, is_standby=False)
        else:
            self._test = _SelfTest()

    # --- a standby ---

    def _listen(self, fault: Fault | None, now: float) -> None:
        # Store the fault, so that `jobguard status` does not count on this standby.
        if fault:
            record = Unfit(leader=0, obstacle=fault.obstacle, error=fault.error)
            lease = self._client.grant(3 * _STANDBY_S, timeout=_STORE_S).id
            told = put_op(self._keys.unfit_standby(beat_name()), encode(record), lease=lease)
            self._client.txn(success=[told], timeout=_STORE_S)
        request = self._read()
        if request and now < self._no_offer_until:
            self._no_offer_until = now + _CALM_S
            request = None
        if (request and not request.record.reached_by) or self._test.broker_error:
            self._start_test(request, is_standby=True)

    def _offer(self) -> None:
        request = self._test.request
        if request and self._test.can_read and not request.record.reached_by:
            offer = put_op(self._key, encode(msgspec.structs.replace(request.record, reached_by=beat_name())))
            self._client.txn([compare_mod(self._key, request.mod_revision)], [offer], timeout=_STORE_S)

    # --- both ---

    def _read(self) -> Seen[Unfit] | None:
        try:
            (unfit,) = keys_read(self._client.txn(success=[get_op(self._key)], timeout=_STORE_S))
            return see(unfit, Unfit)
        # A newer version of jobguard has written the record.
        except msgspec.DecodeError:
            return None

    def _start_test(self, request: Seen[Unfit] | None, *, is_standby: bool) -> None:
        if self._testing.open_s() >= FAULT_AFTER_S:
            self._test = _SelfTest(request, "it does not answer")
        self._testing.ask(partial(self._run_test, request, is_standby=is_standby))

    def _run_test(self, request: Seen[Unfit] | None, *, is_standby: bool) -> _SelfTest:
        error = self._broker_error()
        return _SelfTest(request, error, can_read=is_standby and not error and self._can_read())
