"""Carry out the fate of a message that a worker took from the queue and did not run: see message_fate.py."""

import logging
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from datetime import timedelta
from typing import Any, NoReturn

import msgspec
from celery.canvas import Signature
from celery.exceptions import Reject
from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601

from jobguard.celery import send_locks
from jobguard.celery.broker_link import BrokerLink
from jobguard.celery.compat import Context, Task, confirm_option
from jobguard.celery.message_header import header_kept, set_header
from jobguard.celery.task.messages.delivery import SERIALIZER, Delivery, Dropped, Revoked
from jobguard.celery.task.messages.message_fate import Callers, Fate, MessageAction
from jobguard.celery.task.messages.saved_results import store_revoked
from jobguard.celery.task.stopping import without_soft_limit
from jobguard.runs.records.header import HEADER, Header

logger = get_logger(__name__)

_BROKER_WAIT_S = 600.0
"""How long to wait for a broker. A host that cannot reach the store may not reach the broker either, and then
the process has nothing else to do.
"""
_CONNECT_S = 1.0
_DELAY_MIN_S = 1.0
"""On quorum queues, Celery rounds a countdown down to whole seconds, and then rejects it if that gives 0."""
_CONFIRM_S = 3.0
"""How long to wait for RabbitMQ to confirm. The main process waits in its event loop, so it must be short."""


def carry_out(
    delivery: Delivery,
    fate: Fate,
    why: str = "",
    *,
    notify_beat: Callable[[], None] | None = None,
    wait_s: float = _BROKER_WAIT_S,
) -> Fate:
    """Do what `fate` says, and return the fate that the message has met. The caller then answers Celery.

    `notify_beat` writes to the store that the run is returned to the leading beat, or given up.
    """
    if not fate.waits_for_broker:
        wait_s = min(wait_s, _CONNECT_S)
    if fate.postpones_expiry and (expires := getattr(delivery.request, "expires", None)):
        delivery.request.expires = maybe_iso8601(expires) + timedelta(seconds=fate.after_s)
    if fate.action in (MessageAction.RETURN_TO_BEAT, MessageAction.GIVE_UP):
        assert notify_beat is not None, "its event can lead to this"
        notify_beat()
    elif fate.header is not None and not send(delivery, fate.header, fate.after_s, wait_s):
        fate = fate.if_unsent or Fate(MessageAction.DROP, fate.callers)
    if fate.callers is Callers.REVOKE or fate.action is MessageAction.RETURN_TO_BEAT:
        free_send_lock(delivery)
    if fate.callers is Callers.REVOKE:
        store_revoked(delivery.task, delivery.request, why)
    return fate


def free_send_lock(delivery: Delivery) -> None:
    """Free the lock that a library took for this message, whose task will not end: see send_locks.py."""
    request = delivery.request
    send_locks.free(delivery.task, request.args, request.kwargs, [request.id])


def drop(
    delivery: Delivery,
    fate: Fate,
    why: str,
    *,
    level: int = logging.INFO,
    error: Dropped | None = None,
    **how: Any,
) -> NoReturn:
    """End a delivery in a pool process. After `Ignore`, Celery acknowledges it, and stores no result."""
    why = fate.why.format(why)
    logger.log(level, "%s not run: %s", delivery, why)
    if carry_out(delivery, fate, why, **how).action is MessageAction.REQUEUE:
        raise Reject(why, requeue=True)
    raise Revoked(why) if fate.callers is Callers.REVOKE else error or Dropped(why)


def copy_of(task: Task, request: Context) -> Signature:
    """Return a call as it was sent. Celery's own copy changes the serializer, and shows hidden arguments."""
    names = {"serializer": SERIALIZER, "argsrepr": "argsrepr", "kwargsrepr": "kwargsrepr"}
    sent = {option: value for option, name in names.items() if (value := getattr(request, name, None))}
    return task.signature_from_request(request).set(**sent)


def send(delivery: Delivery, header: Header, after_s: float = 0.0, wait_s: float = 0.0) -> bool:
    """Publish a run's message again, with a new jobguard header. Returns whether that succeeded."""
    again = copy_of(delivery.task, delivery.request)
    set_header(again, msgspec.to_builtins(header))
    with header_kept(delivery.request.id, lambda: again.options["headers"][HEADER]):
        is_sent = publish(again, after_s, delivery, wait_s)
        if is_sent or not (header.own_call and after_s and wait_s):
            return is_sent
        # No beat can send this message, and perhaps only the broker's delayed delivery has failed. If the
        # first copy has arrived after all, only one of the two can claim the run.
        with _undisturbed(wait_s):
            time.sleep(_DELAY_MIN_S)
            return publish(again, 0.0, delivery, _CONNECT_S)


def _undisturbed(wait_s: float) -> AbstractContextManager[None]:
    """Ignore a soft time limit. It would lose the message, or leave unknown whether the broker has it."""
    may_strike = wait_s and threading.current_thread() is threading.main_thread()
    return without_soft_limit() if may_strike else nullcontext()


def publish(again: Signature, after_s: float, call: object, wait_s: float = _BROKER_WAIT_S) -> bool:
    """Publish a copy of the message of `call`, which is named in the log. Returns whether that succeeded.

    `wait_s` is the time to wait for an unreachable broker. It is 0 in the worker's event loop, which must not
    wait.
    """
    if after_s and any(
        str(again.options.get(option)).endswith(".fifo") for option in ("queue", "routing_key")
    ):
        # A worker holds the copy until it is due, and meanwhile SQS delivers no other message of its group.
        again.set(MessageGroupId=secrets.token_hex(16))
    countdown = max(after_s, _DELAY_MIN_S) if after_s else 0.0
    try:
        # Use a new connection, and none of Celery's pool. A process that is forked in place of a dead one
        # shuts those down, perhaps before the broker has confirmed the message. kombu would then publish it a
        # second time.
        with _undisturbed(wait_s), closing(BrokerLink(again.type.app, is_patient=True)) as link:
            # The link is patient, because this copy may be the only one. So a stalled node is waited for.
            connection = link.open(wait_s)
            how = {"countdown": countdown, "connection": connection, confirm_option(): _CONFIRM_S}
            if apply_async := send_locks.past_the_lock(again.type):
                apply_async(again.args, again.kwargs, **again.options | how)
            else:
                again.apply_async(**how)
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        logger.warning("%s: cannot be sent again by its worker: %s", call, error)
        return False
    return True
