"""Talk to the beats through remote control about bodies that outlive their lease: see spared_time.py."""

from collections.abc import Callable
from contextlib import suppress
from threading import Thread
from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from celery.worker.control import Panel, inspect_command

from jobguard.celery import compat
from jobguard.celery.ask_workers import CLOCK, PROMISE, SPARED, Question, can_be_asked
from jobguard.celery.broker_link import BrokerLink
from jobguard.celery.control_links import read_late_replies
from jobguard.celery.task.pool.shared_files import NOT_SPARED
from jobguard.celery.worker.leases.spared_time import Beats, Promised, Reached
from jobguard.celery.worker.shared import Shared
from jobguard.system.clock import boottime
from jobguard.system.threads import LOOK_S, Work

logger = get_logger(__name__)

# A lease is renewed when two thirds of its TTL are left. With less than this share left, it is overdue.
_OVERDUE = 0.6


def _ping(previous: Callable[..., dict[str, Any]], state: Any, **arguments: object) -> dict[str, Any]:
    """Add this worker's clock if a beat asks for it. Every worker knows `ping`, so none logs an error."""
    shared: Shared | None = getattr(state.app, SPARED, None)
    clock = {CLOCK: boottime()} if CLOCK in arguments and shared and _running(shared) else {}
    return previous(state, **arguments) | clock


compat.wrap_command("ping", _ping)


@inspect_command(name=PROMISE, visible=False)  # type: ignore[untyped-decorator]
def promise(state: Any, beat: str, clocks: dict[str, float], **_: object) -> None:
    """Note a beat's promise. It counts from the answer to `ping`, because this message may have been slow."""
    shared: Shared = getattr(state.app, SPARED)
    shared.events.append(Promised(beat, min(clocks[shared.name], boottime()) + shared.ttl))


@inspect_command(name=SPARED, visible=False)  # type: ignore[untyped-decorator]
def spared(state: Any, nonces: list[str], stop: list[str], **_: object) -> dict[str, str]:
    """Say which of the claims `nonces` this worker still has, and stop the bodies of the claims `stop`.

    The answer maps each claim to "" if its body still runs, or else to the transaction that records its end.
    """
    shared: Shared = getattr(state.app, SPARED)
    running = _running(shared)
    unsent = shared.directory.unsent()
    # The beat that asks can reach the store, and may have joined after we read the election. So forget the
    # promises.
    if nonces:
        shared.events.append(Beats())
    for nonce in running.intersection(stop):
        shared.directory.ask_to_stop(nonce)
    ended = {nonce: unsent[nonce].decode() for nonce in nonces if nonce in unsent}
    return dict.fromkeys(running.intersection(nonces), "") | ended


def _running(shared: Shared) -> set[str]:
    return {report.nonce for report in shared.reports() if report.sparing != NOT_SPARED}


def self_check(app: Celery, shared: Shared) -> Work:
    """Answer beats from now on. Returns the work that gives spared bodies time while the lease is overdue."""
    listener = Thread()
    question = Question(app, SPARED)

    def check() -> float:
        nonlocal listener
        now = boottime()
        ttl = shared.ttl
        is_overdue = shared.lease.expires_at - now < ttl * _OVERDUE
        try:
            if not (is_overdue and _running(shared) and can_be_asked(app)):
                read_late_replies(app)
            elif shared.directory.is_shutting_down() and not listener.is_alive():
                listener = Thread(target=_listen, args=(app, shared), name="jobguard-control", daemon=True)
                listener.start()
            elif shared.lease.spared_until - now < ttl * _OVERDUE:
                for reply in question.ask([shared.name], nonces=[], stop=[]).values():
                    shared.events.append(Reached(reply.asked_at + ttl))
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            logger.warning("jobguard: remote control does not reach this worker either: %s", error)
        return LOOK_S

    setattr(app, SPARED, shared)
    return check


def _listen(app: Celery, shared: Shared) -> None:
    """Answer our commands in a worker that is shutting down. Celery stops before the last task has ended."""
    mailbox = app.control.mailbox
    # The queue has a name of its own, because the worker's successor may have the same name.
    queue = mailbox.get_queue(f"{shared.name}.stopping")

    def answer(body: dict[str, Any], message: Any) -> None:
        if body.get("method") in (SPARED, PROMISE) or CLOCK in (body.get("arguments") or ()):
            node.handle_message(body, message)

    try:
        with BrokerLink(app, reads=True) as connection:
            node = mailbox.Node(shared.name, SimpleNamespace(app=app), connection.default_channel, Panel.data)
            with connection.Consumer(
                [queue], node.channel, no_ack=True, accept=mailbox.accept, callbacks=[answer]
            ):
                while _running(shared) or shared.directory.unsent():
                    with suppress(TimeoutError):
                        connection.drain_events(timeout=LOOK_S)
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        logger.warning("jobguard: remote control does not reach this worker either: %s", error)
