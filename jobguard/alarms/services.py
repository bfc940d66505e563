"""Send messages through Apprise, to the services in `jobguard_notify`.

Each URL in that setting, such as slack://… or mailto://…, becomes a `Service` with a method `deliver`.
On-call services such as PagerDuty also get the incident's name, so that the all-clear resolves it.

Invariant: no text that comes from Apprise is passed on, because it may contain a part of the URL.
"""

import hashlib
import logging
import re
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from inspect import signature
from typing import Any

from jobguard.alarms.call_url import NotTaken, libraries_silenced, refusal
from jobguard.alarms.mail_urls import with_encoded_login
from jobguard.alarms.on_call import ON_CALL
from jobguard.alarms.plain_text import fitted, fitted_with_link, with_underscores
from jobguard.errors import ConfigurationError
from jobguard.runs.records.alarm import Message
from jobguard.system.extras import install_command

_STATUS = re.compile(r"\berror=([1-5]\d\d)\b")
# Apprise's plugins keep their list of recipients under one of these names.
_RECIPIENTS = ("targets", "channels", "topics")
# Apprise may add this many characters to a title that shares its room with the body.
_TITLE_MARKUP = 16
# Teams takes 28 kB, and JSON needs up to six bytes for a letter.
_TEAMS_ROOM = 4000

_ANSWER_S = (30.0, 120.0)
"""The shortest and the longest wait for an answer. In between, it is four times what the last try took.

A service may show a message long before it answers, so each try that is given up may be one more copy.
But a connection may still hang when the service is back, and all later alarms wait behind it.
"""

UNUSABLE = "Apprise cannot use its URL, and `apprise --dry-run -vv URL` says why"
_NO_HOST = "its URL has no host. In a password, write ? as %3F, / as %2F and @ as %40"


class _UnusableUrl(ConfigurationError):
    """Apprise does not know the URL's scheme, or misses a part of it."""


@dataclass(frozen=True, slots=True)
class UnusableService:
    """Keeps the name and the tags of a URL that Apprise cannot use. Its messages wait for a corrected URL."""

    name: str
    tags: Sequence[str]
    has_incidents = False
    url_digest = ""

    def deliver(self, message: Message) -> None:
        raise NotTaken(UNUSABLE, is_final=True)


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
        options: dict[str, Any] = {"async_mode": False, "interpret_emojis": False}
        # With a timeout of its own, Apprise 2 sends in a thread for which Python waits at exit.
        if "service_timeout" in signature(apprise.AppriseAsset).parameters:
            options["service_timeout"] = 0
        asset = apprise.AppriseAsset(**options)
        asset.app_id = asset.app_desc = "jobguard"
        asset.http_redirects = False
        self._apprise = apprise.Apprise(asset=asset)
        with libraries_silenced():
            self._plugin: Any = apprise.Apprise.instantiate(with_encoded_login(url), asset=asset)
            if self._plugin is None or not self._apprise.add(self._plugin):
                raise _UnusableUrl(
                    f"Apprise cannot use the {name} URL in jobguard_notify: `apprise --dry-run -vv URL` "
                    "says why"
                )
        plugin_name = type(self._plugin).__name__
        self._on_call = ON_CALL.get(plugin_name)
        self._is_fitted = not re.search("[?&]overflow=", url)
        # Apprise's own markup may make a fitted message too long again.
        if self._is_fitted:
            self._plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
        self._is_teams = plugin_name == "NotifyWorkflows"
        if self._is_teams:
            self._plugin.body_maxlen = _TEAMS_ROOM
        self._is_mail = plugin_name == "NotifyEmail"
        if self._is_mail:
            _make_copies_recipients(self._plugin)
        if self._is_mail and not re.search("[?&]format=", url):
            # In HTML, Apprise makes each space a no-break space, so a command could not be pasted.
            self._plugin.notify_format = apprise.NotifyFormat.TEXT
        sent_as = _format_of(self._plugin)
        self._is_plain_mail = self._is_mail and sent_as == "text"
        self._is_html = sent_as == "html"
        # Apprise 2 would put backslashes into commands and links. Our text has no Markdown left to escape.
        is_markdown = type(self._plugin).notify_format == "markdown" or (
            plugin_name == "NotifyDiscord" and sent_as == "markdown"
        )
        self._format = None if is_markdown else "text"
        self._last_try_s = 0.0

    @property
    def has_incidents(self) -> bool:
        """Whether this is an on-call service, in which an incident stays open until it is resolved."""
        return self._on_call is not None

    @cached_property
    def url_digest(self) -> str:
        """Tells this destination from others of its scheme. It is stored, so no secret goes into it."""
        with libraries_silenced():
            shown = self._plugin.url(privacy=True)
        return hashlib.sha256(shown.encode(errors="replace")).hexdigest()[:12]

    def by_recipient(self) -> list[Service]:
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
        if self._is_mail and not self._plugin.smtp_host:
            raise NotTaken(_NO_HOST, is_final=True)
        timeout_s = self._set_timeout()
        began = time.monotonic()
        with libraries_silenced() as logged:
            try:
                title, body = self._fitted(message) if self._is_fitted else (message.title, message.body)
                accepted = self._apprise.notify(
                    self._shown(body), self._shown(title), kind, body_format=self._format
                )
            except Exception as error:  # noqa: BLE001 - each plugin has its own, whose text may be secret
                raise NotTaken(f"Apprise raised {type(error).__name__}") from None
        self._last_try_s = time.monotonic() - began
        if not accepted:
            raise _failure(logged, has_timed_out=self._last_try_s >= timeout_s)

    def _set_timeout(self) -> float:
        """Choose how long to wait for an answer, unless the URL says so, and return that time."""
        # Apprise uses one timeout for all steps of a mail.
        option, attribute = (
            ("cto", "socket_connect_timeout") if self._is_mail else ("rto", "socket_read_timeout")
        )
        if not re.search(f"[?&]{option}=", self._url):
            shortest, longest = _ANSWER_S
            setattr(self._plugin, attribute, min(max(4 * self._last_try_s, shortest), longest))
        return float(getattr(self._plugin, attribute))

    def _shown(self, text: str) -> str:
        # In a card of Teams, only an empty line ends a line.
        if self._is_teams:
            return text.replace("\n", "\n\n")
        return with_underscores(text) if self._is_plain_mail else text

    def _fitted(self, message: Message) -> tuple[str, str]:
        title_max = self._plugin.title_maxlen
        room = self._plugin.body_maxlen
        if title_max > 0 and not self._plugin.overflow_amalgamate_title:
            return fitted(message.title, title_max), self._fitted_body(message, room)
        title = fitted(message.title, room // 2)
        return title, self._fitted_body(message, room - self._length(title) - _TITLE_MARKUP)

    def _fitted_body(self, message: Message, room: int) -> str:
        """Fit the body so that it also has room in the service's format. Otherwise Apprise would cut it."""
        body = fitted_with_link(message.body, room, message.link)
        while len(body) > 1 and (length := self._length(body)) > room:
            body = fitted_with_link(message.body, len(body) * room // length, message.link)
        return body

    def _length(self, text: str) -> int:
        if self._is_html:
            return len(self._plugin.escape_html(text, convert_new_lines=True))
        return len(self._shown(text))


def _format_of(plugin: Any) -> object:
    """Return the format in which a plugin sends plain text. In Apprise 2, it may choose among several."""
    return plugin.resolve_format("text") if hasattr(plugin, "resolve_format") else plugin.notify_format


def _make_copies_recipients(mail: Any) -> None:
    """Give each address in `cc` and `bcc` its own mail, so that a refused one costs the others no repeat."""
    if shown := sorted(mail.cc - mail.bcc):
        mail.headers["Cc"] = ", ".join(shown)
    addressed = {address for _, address in mail.targets}
    copies = [address for address in (*shown, *sorted(mail.bcc)) if address not in addressed]
    mail.targets += [(mail.names.get(address, False), address) for address in copies]
    mail.cc.clear()
    mail.bcc.clear()


def services(urls: Sequence[str]) -> list[Service | UnusableService]:
    """Name each service after its scheme: slack, mailto, slack-2. Its second recipient is mailto.2.

    A service keeps its name if its token is replaced. So it then gets the messages that waited for it.
    Raises ConfigurationError if Apprise can use none of the URLs.
    """
    seen: Counter[str] = Counter()
    receivers: list[Service | UnusableService] = []
    errors = []
    for text in urls:
        start, separator, rest = text.partition("://")
        tagged, _, scheme = start.lower().rpartition("=")
        tags = tagged.split(",") if tagged else ()
        seen[scheme] += 1
        name = scheme if seen[scheme] == 1 else f"{scheme}-{seen[scheme]}"
        try:
            receivers += Service(name, scheme + separator + rest, tags).by_recipient()
        except _UnusableUrl as error:
            errors.append(error)
            receivers.append(UnusableService(name, tags))
    if errors and len(errors) == len(urls):
        raise ConfigurationError(str(errors[0]))
    return receivers


def _failure(logged: Iterable[logging.LogRecord], *, has_timed_out: bool) -> NotTaken:
    """Pick what is safe to repeat from Apprise's log, which is its only report of a failure."""
    text = " ".join(record.getMessage() for record in logged if record.levelno >= logging.WARNING)
    if status := _STATUS.search(text):
        return refusal(int(status[1]))
    if has_timed_out:
        return NotTaken("it did not answer in time")
    if "connection error" in text.lower():
        return NotTaken("the connection or the login failed")
    if "sending email to" in text.lower():
        return NotTaken("the mail server refused the address or the message")
    return NotTaken("Apprise could not deliver the message")
