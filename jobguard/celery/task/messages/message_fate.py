"""Decide what happens to a message that did not run, and to the callers who wait for its result.

Find the message's `NotRun` or `Death`, and then the first row for it that fits. `carry_out` in resend.py does
most of what the row says, and its caller then answers Celery. Some messages never get here. One with an
unreadable header is dropped, Celery itself revokes one that has expired or was revoked, and call_limits.py
drops a second delivery of a call that waits for a lock.

The leading beat sends an open run again, so a worker can usually just drop a message. But a beat knows only
the calls in the schedule. It cannot send a retry with other arguments or a replacement (`own_call`), and it
may never hear of a message that was sent without the store (`without_store`).

Invariant: if no beat can send a message that may still have to run, it is resent, requeued or given up as
lost. And a message has at most one successor. test_message_fate.py lists the exceptions.
"""

import dataclasses
from dataclasses import dataclass
from enum import Enum, auto
from typing import Literal

from msgspec.structs import replace

from jobguard.runs.records.header import Header

# A run that cannot start now is tried again after this time. A beat waits just as long.
LATER_S = 30.0
FOR_ROOM_S = 5.0
# How long a worker pauses before it sends a message on for the first time, the second time, and so on.
# Workers poll Redis each second, and Redis gives a message to the worker that has waited longest. After a
# pause of whole seconds, the sender would be that worker, and would get its own message back each time.
_PASS_ON_S = (0.0, 1.5, 2.5, 3.5, 7.5, 15.5, 30.5)
_HAND_ON_S = (0.0, 1.5, 1.5, 2.5, 3.5, 4.5, 7.5)
# Ten passes take two minutes.
_PASSES_OF_STRAY = 10
# These take about a day. By then, the beat that planned the run has ended it.
_PASSES_MAX = 3000
# The policy `on_lost: rerun` allows the same number of attempts.
_DEATHS_MAX = 4


class NotRun(Enum):
    """Why a pool process does not run a message."""

    # The claim got no answer. CANNOT_CLAIM means that the store is unreachable, the lease has ended, or the
    # process or worker is ending. Otherwise a time limit struck first. HARD_LIMIT is gevent's, because in the
    # prefork pool that limit kills the process.
    CANNOT_CLAIM = auto()
    SOFT_LIMIT = auto()
    HARD_LIMIT = auto()
    # The run is not in this worker's store. Ours has replaced a FORMER_STORE: see runs/restore.py. A run also
    # seems NOT_PLANNED if its history was trimmed.
    OTHER_NAMESPACE = auto()
    OTHER_STORE = auto()
    FORMER_STORE = auto()
    NOT_PLANNED = auto()
    # The store rejected the claim. An attempt is IN_USE if a copy of the message has claimed it, or if the
    # retry before it has not ended. A run MUST_WAIT if another run of its job is running and it is not
    # skipped for that. If a copy has run, the message is ANSWERED when Celery has the result or a retry
    # follows, and RESULT_MISSING when only our store has the result. OVER means that no delivery will give
    # this task id a result: the run was skipped, late, lost, released or handed over.
    IN_USE = auto()
    MUST_WAIT = auto()
    HELD = auto()
    ANSWERED = auto()
    RESULT_MISSING = auto()
    OVER = auto()
    # The body has begun, and has raised `Reject(requeue=True)`.
    HANDED_BACK = auto()
    # The task's `limit` is full, so the claim was given back.
    NO_ROOM = auto()


class Death(Enum):
    """At which moment a pool process died with a message, as the main process finds out.

    FOUND_LATE is before the body, too, but Celery has already reported a failure, after a hard time limit or
    because the store did not answer. The message is NOT_NEEDED if a copy has the claim, or if the body ran
    without the store and a beat repeats it. AFTER_VERDICT is between our verdict and Celery's storing of the
    result. OTHERWISE is in the body, after the result was stored, or by a revoke or a shutdown.
    """

    BEFORE_BODY = auto()
    FOUND_LATE = auto()
    NOT_NEEDED = auto()
    AFTER_VERDICT = auto()
    OTHERWISE = auto()


class MessageAction(Enum):
    """What to do with a message.

    DROP acknowledges it. If its run is open, the leading beat sends it again. RESEND publishes a copy, and
    REQUEUE has the broker deliver it again. After RETURN_TO_BEAT, the leading beat publishes the run when its
    job is free. GIVE_UP records the attempt as lost, so that the policy `on_lost` decides.
    """

    DROP = auto()
    RESEND = auto()
    REQUEUE = auto()
    RETURN_TO_BEAT = auto()
    GIVE_UP = auto()


class Callers(Enum):
    """What happens to the callers who wait for a message's result.

    They WAIT if the result belongs to another delivery. REVOKE marks the task as revoked, so that they do not
    wait forever. With RECORDED they get the result from the run's verdict, so that links and chains continue.
    With ERROR, Celery handles the error as it would without jobguard.
    """

    WAIT = auto()
    REVOKE = auto()
    RECORDED = auto()
    ERROR = auto()


class Spread(Enum):
    """How many queues get a copy of a message.

    ONE queue does if the message is addressed to it, which is Celery's default. ALL do with a fanout
    exchange. With any other exchange, its bindings decide, so the number is UNKNOWN.
    """

    ONE = auto()
    UNKNOWN = auto()
    ALL = auto()


# Handing a message on 45 times takes five minutes. A message that goes to several queues gets fewer tries,
# because it multiplies each time.
_HAND_ONS_MAX = {Spread.ONE: 45, Spread.UNKNOWN: 4, Spread.ALL: 0}


@dataclass(frozen=True, slots=True)
class MessageFacts:
    """What is known about a message that did not run.

    `r` is Celery's `retries`. The message is `unacknowledged` if the broker still has it because of
    `acks_late`, and `redelivered` if the broker says so. `celery_requeues` says that Celery returns it to the
    broker when it handles the error.
    """

    header: Header
    r: int
    unacknowledged: bool
    redelivered: bool
    celery_requeues: bool = False
    spread: Spread = Spread.ONE

    @property
    def is_redelivery(self) -> bool:
        """Whether this message replaces an earlier one whose pool process may have died."""
        return (self.unacknowledged and self.redelivered) or self.header.replaces == self.r

    @property
    def is_unknown_to_beats(self) -> bool:
        """Whether a beat may be unable to send this message again."""
        return self.header.own_call or self.header.without_store

    @property
    def is_stray(self) -> bool:
        """Whether workers have passed this message on for minutes, and none has found its run."""
        return self.header.passed_on >= _PASSES_OF_STRAY

    @property
    def handed_on(self) -> int:
        """How often workers that could not claim this message have sent it on."""
        return self.header.handed_on if self.header.handed_on_r == self.r else 0

    @property
    def copy(self) -> Header:
        """The header for a copy of this message, which stays a redelivery."""
        return replace(self.header, replaces=self.r) if self.is_redelivery else self.header


@dataclass(frozen=True, slots=True)
class Fate:
    """What happens to a message and to its callers.

    To resend the message, a copy with `header` is published, which is due in `after_s` seconds. If the broker
    does not take the copy, `if_unsent` applies, or else the message is dropped. With `waits_for_broker`, the
    process waits for an unreachable broker, and so do the tasks behind the message. `why` is a template for
    the log and the callers, into which the description of the event is put. With `postpones_expiry`, the
    copy also expires `after_s` seconds later.
    """

    action: MessageAction
    callers: Callers = Callers.WAIT
    header: Header | None = None
    after_s: float = 0.0
    if_unsent: Fate | None = None
    waits_for_broker: bool = True
    why: str = "{}"
    postpones_expiry: bool = False


_FAIL = Fate(MessageAction.DROP, Callers.ERROR)


def decide(event: NotRun | Death, message: MessageFacts) -> Fate:
    """Return a message's fate. No message is resent forever, because its event changes when its run ends."""
    fate = _first_row(event, message)
    is_only_copy = (
        message.header.own_call and fate.action is MessageAction.RESEND and fate.callers is Callers.WAIT
    )
    if is_only_copy and message.unacknowledged and fate.if_unsent is None:
        return dataclasses.replace(fate, if_unsent=Fate(MessageAction.REQUEUE))
    return fate


def _first_row(event: NotRun | Death, message: MessageFacts) -> Fate:
    match event:
        case Death():
            return _after_death(event, message)
        case NotRun.CANNOT_CLAIM | NotRun.SOFT_LIMIT | NotRun.HARD_LIMIT:
            return _after_unanswered_claim(event, message)
        case NotRun.OTHER_NAMESPACE | NotRun.OTHER_STORE | NotRun.FORMER_STORE | NotRun.NOT_PLANNED:
            return _for_unknown_run(event, message)
        case NotRun.IN_USE | NotRun.MUST_WAIT | NotRun.HELD | NotRun.HANDED_BACK | NotRun.NO_ROOM:
            return _for_later(event, message)
        case NotRun.ANSWERED:
            return Fate(MessageAction.DROP)
        case NotRun.RESULT_MISSING:
            return Fate(MessageAction.DROP, Callers.RECORDED)
        case NotRun.OVER:
            return Fate(MessageAction.DROP, Callers.REVOKE)


def _after_unanswered_claim(
    event: Literal[NotRun.CANNOT_CLAIM, NotRun.SOFT_LIMIT, NotRun.HARD_LIMIT], message: MessageFacts
) -> Fate:
    header = message.header
    # Beats would not replace a redelivery whose run has ended without a result, or that is a retry whose
    # header lacks `own_call`. So the worker resends these, too.
    is_irreplaceable = message.is_unknown_to_beats or message.is_redelivery
    match event:
        # Perhaps only this worker is cut off from the store. A beat would wait half a minute or longer.
        case NotRun.CANNOT_CLAIM if message.handed_on < _HAND_ONS_MAX[message.spread]:
            return _hand_on(message, irreplaceable=is_irreplaceable)
        case NotRun.CANNOT_CLAIM if is_irreplaceable:
            return Fate(MessageAction.RESEND, Callers.WAIT, message.copy, LATER_S)
        case NotRun.CANNOT_CLAIM:
            return Fate(MessageAction.DROP)

        # A message that was sent without the store is not resent here. It would reach its soft time limit
        # again before its body, and such messages would pile up.
        case NotRun.SOFT_LIMIT if header.own_call or message.is_redelivery:
            return Fate(MessageAction.RESEND, Callers.WAIT, message.copy, LATER_S, if_unsent=_FAIL)
        case NotRun.HARD_LIMIT if message.celery_requeues:
            return Fate(MessageAction.REQUEUE, Callers.ERROR)
        case NotRun.HARD_LIMIT if header.own_call:
            return Fate(MessageAction.RESEND, Callers.ERROR, header, LATER_S)
        case NotRun.SOFT_LIMIT | NotRun.HARD_LIMIT:
            return _FAIL


def _for_unknown_run(
    event: Literal[NotRun.OTHER_NAMESPACE, NotRun.OTHER_STORE, NotRun.FORMER_STORE, NotRun.NOT_PLANNED],
    message: MessageFacts,
) -> Fate:
    """Return the fate of a message whose run is not in this worker's store."""
    # A fanout exchange has given the other workers their own copies.
    others_have_copies = message.spread is Spread.ALL and not message.is_redelivery
    match event:
        case NotRun.OTHER_NAMESPACE if message.is_unknown_to_beats:
            return _pass_on(message)
        # This worker may have a typo in its namespace. The message goes round only briefly, because its
        # namespace may be gone.
        case NotRun.OTHER_NAMESPACE if not (message.is_stray or others_have_copies):
            return _pass_on(message)
        case NotRun.OTHER_NAMESPACE:
            return Fate(MessageAction.DROP)

        case NotRun.OTHER_STORE:
            return _pass_on(message)
        case NotRun.NOT_PLANNED if message.header.without_store and not message.is_stray:
            return _pass_on(message, "it was sent without the store, and no beat has planned it yet")
        # Dropping is safe for FORMER_STORE, too. If that store comes back, its beat sends the run again.
        case NotRun.NOT_PLANNED | NotRun.FORMER_STORE:
            return Fate(MessageAction.DROP, Callers.REVOKE)


def _for_later(
    event: Literal[NotRun.IN_USE, NotRun.MUST_WAIT, NotRun.HELD, NotRun.HANDED_BACK, NotRun.NO_ROOM],
    message: MessageFacts,
) -> Fate:
    """Return the fate of a message that cannot run now, but may still have to."""
    header = message.header
    match event:
        case NotRun.NO_ROOM:
            return Fate(MessageAction.RESEND, Callers.WAIT, header, FOR_ROOM_S)
        case NotRun.HANDED_BACK if message.unacknowledged:
            return Fate(MessageAction.REQUEUE)
        # This includes IN_USE, because the claim of the other copy may be about to be taken back.
        case NotRun.IN_USE | NotRun.MUST_WAIT | NotRun.HANDED_BACK if header.own_call:
            return Fate(MessageAction.RESEND, Callers.WAIT, header, LATER_S)
        # A beat sends a retry again only if it can prove that the message is lost, which may take long.
        case NotRun.HELD if header.own_call or (message.r and message.spread is Spread.ONE):
            return Fate(MessageAction.RESEND, Callers.WAIT, header, LATER_S, postpones_expiry=True)
        case NotRun.MUST_WAIT | NotRun.HELD:
            return Fate(MessageAction.RETURN_TO_BEAT)
        case NotRun.IN_USE | NotRun.HANDED_BACK:
            return Fate(MessageAction.DROP)


def _after_death(death: Death, message: MessageFacts) -> Fate:
    header = message.header
    is_first = message.header.replaces != message.r
    copy = replace(header, replaces=message.r, deaths=1 if is_first else header.deaths + 1)
    match death:
        # The next delivery returns the recorded result, and Celery calls the task's links.
        case Death.AFTER_VERDICT if message.unacknowledged:
            return Fate(MessageAction.REQUEUE)
        case Death.AFTER_VERDICT:
            return Fate(MessageAction.RESEND, Callers.WAIT, copy, if_unsent=_FAIL)
        case _ if message.celery_requeues:
            return Fate(MessageAction.REQUEUE, Callers.ERROR)

        # The message may itself kill each process that takes it. So only its first replacement is sent at
        # once. The leading beat sends later ones after a pause, and so does the worker if no beat can.
        case Death.BEFORE_BODY | Death.FOUND_LATE if header.own_call and copy.deaths >= _DEATHS_MAX:
            return Fate(MessageAction.GIVE_UP, Callers.ERROR)
        case Death.BEFORE_BODY if is_first:
            return Fate(MessageAction.RESEND, Callers.WAIT, copy)
        case Death.BEFORE_BODY if header.own_call:
            return Fate(MessageAction.RESEND, Callers.WAIT, copy, LATER_S)
        case Death.FOUND_LATE if header.own_call:
            return Fate(MessageAction.RESEND, Callers.ERROR, copy, LATER_S)

        case Death.BEFORE_BODY | Death.NOT_NEEDED:
            return Fate(MessageAction.DROP)
        case Death.FOUND_LATE | Death.OTHERWISE:
            return _FAIL


def _hand_on(message: MessageFacts, *, irreplaceable: bool) -> Fate:
    """Publish the message again for a worker that reaches the store. The pauses grow, in case none does."""
    header = replace(message.copy, handed_on=message.handed_on + 1, handed_on_r=message.r)
    pause = _HAND_ON_S[min(message.handed_on, len(_HAND_ON_S) - 1)]
    return Fate(MessageAction.RESEND, Callers.WAIT, header, pause, waits_for_broker=irreplaceable)


def _pass_on(message: MessageFacts, why: str = "{}") -> Fate:
    """Publish the message again, so that sooner or later it reaches a worker whose store has its run."""
    passes = message.header.passed_on + 1
    if passes > _PASSES_MAX:
        return Fate(MessageAction.DROP, Callers.REVOKE, why="{}, and no worker there took it")
    header = replace(message.copy, passed_on=passes)
    pause = _PASS_ON_S[min(passes, len(_PASS_ON_S)) - 1]
    if_unsent = Fate(MessageAction.REQUEUE) if message.unacknowledged else None
    return Fate(MessageAction.RESEND, Callers.WAIT, header, pause, if_unsent, why=f"{why}, so it is sent on")
