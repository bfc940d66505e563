"""Publish a task's message again, because a worker took it from the queue and did not complete the task."""

import threading
from contextlib import nullcontext
from typing import Any

import msgspec
from celery.app.task import Context
from celery.utils.log import get_logger

from jobguard.celery.message_header import header_kept
from jobguard.celery.task.delivered_message import Delivery
from jobguard.celery.task.stopping import without_soft_limit
from jobguard.runs.records.header import HEADER, Header

logger = get_logger(__name__)

LATER_S = 30.0
"""How long to wait before the next try of a run that cannot start now. A beat waits as long."""
BROKER_PATIENCE_S = 600.0
"""How long to wait for a broker. A host that cannot reach the store may not reach the broker either, and then
the process has nothing else to do.
"""
_CONFIRM_S = 3.0
"""How long to wait for RabbitMQ to confirm. The main process waits in its event loop, so it must be short."""


def send(
    task: Any, request: Context, header: Header, *, after_s: float = 0.0, patience_s: float = 0.0
) -> bool:
    """Publish a request's message again, with a new jobguard header. Returns whether that succeeded.

    `patience_s` is the time to wait for an unreachable broker. Only a process that runs tasks has any.
    """
    again = task.signature_from_request(request)
    again.set(headers={**(again.options.get("headers") or {}), HEADER: msgspec.to_builtins(header)})
    # A soft time limit would lose the message, or leave it open whether the broker has it.
    may_strike = patience_s and threading.current_thread() is threading.main_thread()
    try:
        with without_soft_limit() if may_strike else nullcontext():
            if patience_s:
                # Wait for the connection only. A message that was not confirmed may be out, and repeating it
                # would multiply it.
                with task.app.connection_for_write() as connection:
                    connection.ensure_connection(timeout=patience_s)
            with header_kept(request.id, lambda: again.options["headers"][HEADER]):
                again.apply_async(countdown=after_s, confirm_timeout=_CONFIRM_S)
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        what = header.text(int(request.retries or 0), request.id)
        logger.warning("%s: cannot be sent again by its worker: %s", what, error)
        return False
    return True


def send_own_call(delivery: Delivery) -> None:
    """Publish the message again later if its arguments come from a retry or a replacement.

    The leading beat sends other messages again, but it knows only the arguments in the schedule.
    """
    if delivery.header.own_call:
        _send_later(delivery)


def send_handed_back(delivery: Delivery) -> None:
    """See to it that a message comes again whose body has raised `Reject(requeue=True)`."""
    if not delivery.task.acks_late:  # Celery has acknowledged it, so the broker does not deliver it again
        send_own_call(delivery)


def send_unclaimed(delivery: Delivery) -> bool:
    """Publish a message again later that could not be claimed, unless a beat does. Returns whether it was."""
    # No beat sends a redelivery if its run has ended without a result, or if it is an old worker's retry.
    if delivery.is_unknown_to_beats or delivery.is_redelivery:
        return _send_later(delivery.to_send_again())
    return False


def _send_later(delivery: Delivery) -> bool:
    # This does not go on for ever. When the run has ended, the store rejects the claim, and the message
    # is not published again.
    message = delivery.task, delivery.request, delivery.header
    return send(*message, after_s=LATER_S, patience_s=BROKER_PATIENCE_S)


def is_the_same_call(request: Context, retry: Any) -> bool:
    if retry is None:
        return True
    asked = tuple(request.args or ()), dict(request.kwargs or {})
    try:
        return bool((tuple(retry.args), dict(retry.kwargs)) == asked)
    except Exception:  # noqa: BLE001 - an array's == gives an array
        return False
