"""Choose the link on which each of a beat's messages leaves.

A run's own message may be sent twice, because only one copy is claimed. So the beat gives up on a silent node
after five seconds, and sends that message again later. That would double or lose a broadcast, or the messages
for further tenants. These take a patient link instead, which sits out a stall.

The patient link stays open, because all jobs would wait two seconds for a new connection to a distant broker.
But on RabbitMQ, its test could take all of the patience. So it is replaced without one if it has been idle
for long, or if the other link has needed a new connection.

Invariant: once a run has used up its patience, its remaining messages fail at once.
"""

import time
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError

from jobguard.celery import compat
from jobguard.celery.broker_link import BrokerBlocked, BrokerLink, retry_pauses
from jobguard.runs.records.header import HEADER

PATIENCE_S = 27.0
"""For how long the messages of one run wait for the broker. Meanwhile, other jobs may have to wait, too."""

# After a pause of this length, the node may have gone silent.
_IDLE_S = 1.0
_KEEP_ALIVE_S = 20.0


class Producers:
    """Makes the producers that a scheduler gets. Only one thread may use them.

    `link` is for claimed messages. `show_progress` is called between the waits for the others, so
    that the beat is not taken for hanging.
    """

    def __init__(self, app: Celery, show_progress: Callable[[], None] = lambda: None) -> None:
        self.link = BrokerLink(app)
        self._app = app
        self._show_progress = show_progress
        # This is how many connections `link` had made when the patient link last worked.
        self._connections_made = 0
        self._patience_s = PATIENCE_S
        self.gave_up_with: Exception | None = None

    @cached_property
    def _patient_link(self) -> BrokerLink:
        # Redis has acknowledged each message. A slow connection to RabbitMQ may still carry some.
        is_replaceable = self.link.connection.transport.driver_type == "redis"
        return BrokerLink(self._app, answer_s=PATIENCE_S, tests_briefly=is_replaceable)

    def make(self) -> Any:
        producer = self._app.amqp.Producer(self.link.connection, auto_declare=False)
        producer.publish = partial(self._publish, producer.publish)
        return producer

    def begin_run(self) -> None:
        """Call this just after `link` was opened. So frequent jobs keep the patient link alive, too."""
        self._patience_s = PATIENCE_S
        self.gave_up_with = None
        is_due = self._patient_link.idle_s > _KEEP_ALIVE_S
        if is_due and not self._is_stale() and self._test_patient_link():
            self._note_use()

    def _test_patient_link(self) -> bool:
        works = self._patient_link.test()
        self._show_progress()
        return works

    def _is_stale(self) -> bool:
        has_other_reconnected = self.link.connections_made != self._connections_made
        return self._patient_link.may_be_forgotten or has_other_reconnected

    def _note_use(self) -> None:
        self._patient_link.note_use()
        self._connections_made = self.link.connections_made

    def _publish(self, publish: Callable[..., Any], body: Any, *args: Any, **how: Any) -> Any:
        headers = how.get("headers") or {}
        header = headers.get(HEADER)
        if header or "task" not in headers:
            try:
                return publish(body, *args, **how)
            except OperationalError as error:
                # If a project's own scheduler sends a run, further messages may follow this one.
                if isinstance(error, BrokerBlocked) or not (header and header.get("own_call")):
                    raise
        return self._publish_patiently(body, *args, **how)

    def _publish_patiently(self, body: Any, *args: Any, **how: Any) -> Any:
        if self.gave_up_with:
            raise OperationalError(str(self.gave_up_with)) from self.gave_up_with
        policy = how.get("retry_policy") or {}
        pauses = retry_pauses(policy) if how.get("retry") else iter(())
        retried = (OperationalError, *(policy.get("retry_errors") or ()))
        confirm_s = max(how.get(compat.confirm_option()) or 0.0, PATIENCE_S)
        how |= {"retry": True, "retry_policy": {"max_retries": 0}, compat.confirm_option(): confirm_s}
        until = time.monotonic() + self._patience_s
        is_retry = False
        while True:
            producer = self._patient_producer(until)
            self._show_progress()
            try:
                answer = producer.publish(body, *args, **how)
            except retried as error:
                self._show_progress()
                pause_s = next(pauses, None)
                self._patience_s = until - time.monotonic() - (pause_s or 0.0)
                # After a long wait, another node may take the message at once. So one retry is always left.
                if self._patience_s <= 0 and (is_retry or pause_s is None):
                    self.gave_up_with = error
                if self.gave_up_with or pause_s is None:
                    raise
                time.sleep(pause_s if self._patience_s > 0 else 0.0)
                is_retry = True
            else:
                self._note_use()
                return answer

    def _patient_producer(self, until: float) -> Any:
        """Connect to a node that answers. Keep trying while there is patience, as that doubles nothing."""
        link = self._patient_link
        while True:
            self._show_progress()
            try:
                # The other link finds out sooner that a node is silent.
                if link.idle_s > _IDLE_S:
                    self.link.open()
                if self._is_stale():
                    link.distrust()
                if not self._test_patient_link():
                    self.link.open()
                return self._app.amqp.Producer(link.open(), auto_declare=False)
            except OperationalError as error:
                self._patience_s = until - time.monotonic()
                if self._patience_s <= 0:
                    self.gave_up_with = error
                    raise
                time.sleep(min(self._patience_s, 1.0))
