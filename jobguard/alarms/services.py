"""Send messages through Apprise, to the services in `jobguard_notify`.

Each URL in that setting, such as slack://… or mailto://…, becomes a `Service` with a method `deliver`.
On-call services such as PagerDuty also get the incident's name, so that the all-clear resolves it.

Invariant: no text that comes from Apprise is passed on, because it may contain a part of the URL.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from jobguard.alarms.call_url import NotTaken, libraries_silenced
from jobguard.alarms.on_call import ON_CALL
from jobguard.alarms.plain_text import fitted, with_underscores
from jobguard.errors import ConfigurationError
from jobguard.runs.records.alarm import Message
from jobguard.system.extras import install_command

_STATUS = re.compile(r"\berror=([1-5]\d\d)\b")
# Apprise's plugins keep their list of recipients under one of these names.
_RECIPIENTS = ("targets", "channels", "topics")
# Apprise may add this many characters to a title that shares its room with the body.
_TITLE_MARKUP = 16


class Service:
    """One URL of `jobguard_notify`, or one of its recipients. `tags` are those written before the URL."""

    def __init__(self, name: str, url: str, tags: Sequence[str] = ()) -> None:
        """Raises ConfigurationError if Apprise is not installed, or cannot use the URL."""
        try:
            import apprise
        except ModuleNotFoundError:
            raise ConfigurationError(f"jobguard_notify needs: {install_command('notify')}") from None
        self.name = name
        self.tags = tags
        self._url = url
        asset = apprise.AppriseAsset(async_mode=False, interpret_emojis=False)
        asset.app_id = asset.app_desc = "jobguard"
        asset.http_redirects = False
        self._apprise = apprise.Apprise(asset=asset)
        with libraries_silenced():
            self._plugin: Any = apprise.Apprise.instantiate(url, asset=asset)
            if self._plugin is None or not self._apprise.add(self._plugin):
                raise ConfigurationError(
                    f"Apprise cannot use the {name} URL in jobguard_notify: `apprise --dry-run -vv URL` "
                    "says why"
                )
        plugin_name = type(self._plugin).__name__
        self._on_call = ON_CALL.get(plugin_name)
        # Apprise 2 would put backslashes into commands and links. Our text has no Markdown left to escape.
        self._format = None if type(self._plugin).notify_format == "markdown" else "text"
        self._is_fitted = not re.search("[?&]overflow=", url)
        # Apprise's own markup may make a fitted message too long again.
        if self._is_fitted:
            self._plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
        if plugin_name == "NotifyEmail" and not re.search("[?&]format=", url):
            # In HTML, Apprise makes each space a no-break space, so a command could not be pasted.
            self._plugin.notify_format = apprise.NotifyFormat.TEXT
        self._is_plain_mail = plugin_name == "NotifyEmail" and self._plugin.notify_format == "text"

    @property
    def has_incidents(self) -> bool:
        """Whether this is an on-call service, in which an incident stays open until it is resolved."""
        return self._on_call is not None

    def by_recipient(self) -> list["Service"]:
        """Return a service for each recipient to which Apprise sends a request of its own.

        Apprise reports only that one of them has failed. A retry would then reach all others again.
        """
        for attribute in () if self.has_incidents else _RECIPIENTS:
            recipients = getattr(self._plugin, attribute, None)
            if isinstance(recipients, list) and len(recipients) == len(self._plugin) > 1:
                names = [self.name, *(f"{self.name}.{n}" for n in range(2, len(recipients) + 1))]
                parts = [Service(name, self._url, self.tags) for name in names]
                for part, recipient in zip(parts, recipients, strict=True):
                    setattr(part._plugin, attribute, [recipient])
                return parts
        return [self]

    def deliver(self, message: Message) -> None:
        """Send a message. Raises NotTaken unless the service has accepted it."""
        if self._on_call:
            self._on_call(self._plugin, message, lambda kind: self._notify(message, kind))
        else:
            self._notify(message, message.kind)

    def _notify(self, message: Message, kind: str) -> None:
        with libraries_silenced() as logged:
            try:
                title, body = self._fitted(message) if self._is_fitted else (message.title, message.body)
                if self._is_plain_mail:
                    title = with_underscores(title)
                    body = with_underscores(body)
                accepted = self._apprise.notify(body, title, kind, body_format=self._format)
            except Exception as error:  # noqa: BLE001 - each plugin has its own, whose text may be secret
                raise NotTaken(f"Apprise raised {type(error).__name__}") from None
        if not accepted:
            raise NotTaken(_reason(logged))

    def _fitted(self, message: Message) -> tuple[str, str]:
        title_max = self._plugin.title_maxlen
        room = self._plugin.body_maxlen
        if title_max > 0 and not self._plugin.overflow_amalgamate_title:
            return fitted(message.title, title_max), fitted(message.body, room)
        title = fitted(message.title, room // 2)
        return title, fitted(message.body, room - len(title) - _TITLE_MARKUP)


def services(urls: Sequence[str]) -> list[Service]:
    """Name each service after its scheme: slack, mailto, slack-2. Its second recipient is mailto.2.

    A service keeps its name if its token is replaced. So it then gets the messages that waited for it.
    """
    seen: Counter[str] = Counter()
    receivers = []
    for text in urls:
        start, separator, rest = text.partition("://")
        tags, _, scheme = start.lower().rpartition("=")
        seen[scheme] += 1
        name = scheme if seen[scheme] == 1 else f"{scheme}-{seen[scheme]}"
        receivers += Service(name, scheme + separator + rest, tags.split(",") if tags else ()).by_recipient()
    return receivers


def _reason(logged: Iterable[logging.LogRecord]) -> str:
    """Pick what is safe to repeat from Apprise's log, which is its only report of a failure."""
    text = " ".join(record.getMessage() for record in logged if record.levelno >= logging.WARNING)
    if status := _STATUS.search(text):
        return f"it answered {status[1]}"
    if "connection error" in text.lower():
        return "the connection or the login failed"
    if "sending email to" in text.lower():
        return "the mail server refused the address or the message"
    return "Apprise could not deliver the message"
