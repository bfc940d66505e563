"""Send messages through Apprise, to the services in `jobguard_notify`.

Invariant: no text that comes from Apprise is passed on, because it may contain a part of the URL.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Sequence

from jobguard.alarms.call_url import NotTaken
from jobguard.alarms.secret_logs import libraries_silenced
from jobguard.errors import ConfigurationError
from jobguard.runs.records.alarm import Message

_STATUS = re.compile(r"\berror=([1-5]\d\d)\b")


class Service:
    """One URL of `jobguard_notify`."""

    def __init__(self, name: str, url: str) -> None:
        """Raises ConfigurationError if Apprise is not installed, or cannot use the URL."""
        try:
            import apprise
        except ModuleNotFoundError:
            raise ConfigurationError(
                'jobguard_notify needs: pip install "/path/to/jobguard[notify]"'
            ) from None
        self.name = name
        asset = apprise.AppriseAsset(async_mode=False, interpret_emojis=False)
        asset.app_id = asset.app_desc = "jobguard"
        asset.http_redirects = False
        self._apprise = apprise.Apprise(asset=asset)
        with libraries_silenced():
            service = apprise.Apprise.instantiate(url, asset=asset)
            if service is None or not self._apprise.add(service):
                raise ConfigurationError(
                    f"Apprise cannot use the {name} URL in jobguard_notify: `apprise --dry-run -vv URL` "
                    "says why"
                )

    def deliver(self, message: Message) -> None:
        """Raises NotTaken unless the service has accepted the message."""
        with libraries_silenced() as logged:
            try:
                accepted = self._apprise.notify(message.body, message.title, message.kind, body_format="text")
            except Exception as error:  # noqa: BLE001 - each plugin has its own, whose text may be secret
                raise NotTaken(f"Apprise raised {type(error).__name__}") from None
        if not accepted:
            raise NotTaken(_reason(logged))


def services(urls: Sequence[str]) -> list[Service]:
    """Name each service after its scheme: slack, mailto, slack-2.

    A service keeps its name if its token is replaced. So it then gets the messages that waited for it.
    """
    seen: Counter[str] = Counter()
    found = []
    for url in urls:
        scheme = url.partition("://")[0].lower()
        seen[scheme] += 1
        found.append(Service(scheme if seen[scheme] == 1 else f"{scheme}-{seen[scheme]}", url))
    return found


def _reason(logged: Iterable[logging.LogRecord]) -> str:
    """Pick what is safe to repeat from Apprise's log, which is its only report of a failure."""
    text = " ".join(each.getMessage() for each in logged if each.levelno >= logging.WARNING)
    if status := _STATUS.search(text):
        return f"it answered {status[1]}"
    if "connection error" in text.lower():
        return "the connection or the login failed"
    return "Apprise could not deliver the message"
