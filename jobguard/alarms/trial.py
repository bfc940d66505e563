"""Send a test message to each receiver in this process's own settings, without an outbox or an election."""

import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import msgspec

from jobguard.alarms.apprise_service import services
from jobguard.alarms.call_url import NotTaken
from jobguard.alarms.message_text import Writer
from jobguard.alarms.outbox import delivered
from jobguard.alarms.webhook import Webhook
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.runs.keys import Keys
from jobguard.runs.webhook_events import JobEvent
from jobguard.settings import Settings


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """What became of a test message. `error` is empty if the receiver has accepted it."""

    receiver: str
    error: str = ""


def send_test(settings: Settings, client: Client, by: str) -> list[Trial]:
    """Raises ConfigurationError if there is no receiver. Works while the store is down, too."""
    now = datetime.now(UTC)
    message = Writer(settings.namespace, settings.ui_url).test(by, now)
    sends: dict[str, Callable[[], None]] = {
        each.name: partial(each.deliver, message) for each in services(settings.notify)
    }
    if settings.webhook:
        event = JobEvent(id=secrets.token_hex(16), at=now, event="test", job="", why=f"A test by {by}.")
        sends["webhook"] = partial(Webhook(settings, client).post, event)
    if not sends:
        raise ConfigurationError("set JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK here, as for the beats")
    with ThreadPoolExecutor(len(sends)) as threads:
        trials = list(threads.map(_try, sends, sends.values()))
    keys = Keys(client.namespace)
    with suppress(JobguardError):  # the time is only for the web UI
        client.txn(success=[op for each in trials if not each.error for op in delivered(keys, each.receiver)])
    return trials


def _try(receiver: str, send: Callable[[], None]) -> Trial:
    try:
        send()
    except NotTaken as error:
        return Trial(receiver=receiver, error=str(error))
    return Trial(receiver=receiver)
