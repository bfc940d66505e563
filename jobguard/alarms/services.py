"""Send messages through Apprise, to the services in `jobguard_notify`.

Each URL in that setting, such as slack://… or mailto://…, becomes a `Service` with a method `deliver`.
On-call services such as PagerDuty also get the incident's name, so that the all-clear resolves it.

Invariant: no text that comes from Apprise is passed on, because it may contain a part of the URL.
Invariant: nothing is remembered between messages, because another process may resolve an incident.
"""

import logging
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Any

from jobguard.alarms.call_url import NotTaken, libraries_silenced
from jobguard.alarms.plain_text import fitted, with_underscores
from jobguard.errors import ConfigurationError
from jobguard.runs.records.alarm import Message
from jobguard.system.extras import install_command

_STATUS = re.compile(r"\berror=([1-5]\d\d)\b")
# Apprise's plugins keep their list of recipients under one of these names.
_RECIPIENTS = ("targets", "channels", "topics")
# Apprise may add this many characters to a title that shares its room with the body.
_TITLE_MARKUP = 16
# PagerDuty answers 400 to a longer summary.
_SUMMARY_MAX = 1024

ThroughApprise = Callable[[str], None]
"""Sends the message through the plugin, as one of Apprise's kinds: failure, success or info."""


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


# --- on-call services, in which all messages of a subject are one incident ------------------------
# Apprise reads each URL into a plugin, and sends what it can. Where it cannot name the incident, the
# service's API is called directly, with the plugin's settings.


def _pagerduty(plugin: Any, message: Message, _: ThroughApprise) -> None:
    """Use the Events API v2, because Apprise 1.9 has no key for duplicates, and cannot resolve."""
    action = _action(message, "trigger", "acknowledge", "resolve")
    event: dict[str, Any] = {
        "routing_key": plugin.integration_key,
        "event_action": action,
        "dedup_key": _key(message),
    }
    if action == "trigger":
        optional = {"component": plugin.component, "group": plugin.group, "class": plugin.class_id}
        first_line = message.body.partition("\n")[0]
        event["client"] = "jobguard"
        event["links"] = [{"href": link} for link in (message.link, plugin.click) if link]
        event["payload"] = {
            "summary": fitted(f"{message.title}. {first_line}", _SUMMARY_MAX),
            "severity": plugin.severity or "critical",
            "source": plugin.source,
            "custom_details": {"alarm": message.body, **plugin.details},
            **{name: value for name, value in optional.items() if value},
        }
    _post(plugin, _address(plugin, "PAGERDUTY_API_LOOKUP"), event, f"Token token={plugin.apikey}")


def _opsgenie(plugin: Any, message: Message, send: ThroughApprise) -> None:
    """Serve Opsgenie, and Jira Service Management, which has the same API.

    Apprise would close only an alert that this very process has opened, and would report success otherwise.
    """
    if action := _action(message, "", "acknowledge", "close"):
        alerts = _address(plugin, "OPSGENIE_API_LOOKUP", "JIRA_API_LOOKUP")
        url = f"{alerts}/{_key(message)}/{action}?identifierType=alias"
        _post(plugin, url, {"source": "jobguard", "note": message.body}, f"GenieKey {plugin.apikey}")
    else:
        # With a request for each responder, all but the first would be dropped as duplicates.
        plugin.alias, plugin.action, plugin.batch_size = _key(message), "new", plugin.default_batch_size
        send("failure")


def _splunk(plugin: Any, message: Message, send: ThroughApprise) -> None:
    plugin.entity_id = _key(message)
    plugin.mapping["info"] = "ACKNOWLEDGEMENT"
    send(_action(message, "failure", "info", "success"))


def _pagertree(plugin: Any, message: Message, send: ThroughApprise) -> None:
    plugin.thirdparty, plugin.action = _key(message), _action(message, "create", "acknowledge", "resolve")
    send(message.kind)


ON_CALL: Mapping[str, Callable[[Any, Message, ThroughApprise], None]] = {
    "NotifyPagerDuty": _pagerduty,
    "NotifyOpsgenie": _opsgenie,
    "NotifyJira": _opsgenie,
    "NotifySplunk": _splunk,
    "NotifyPagerTree": _pagertree,
}
"""How to deliver a message, by the class of Apprise's plugin. Each function raises NotTaken."""


def _action(message: Message, to_open: str, to_acknowledge: str, to_resolve: str) -> str:
    """Choose the service's word for what a message does. A test message opens an incident, too."""
    return to_resolve if message.kind == "success" else to_acknowledge if message.acknowledges else to_open


def _key(message: Message) -> str:
    return f"jobguard-{sha256(message.subject.encode()).hexdigest()[:24]}"


def _address(plugin: Any, *tables: str) -> str:
    """Look up the API of the plugin's region, in whichever of these tables its module has."""
    names = vars(sys.modules[type(plugin).__module__])
    return str(next(names[table] for table in tables if table in names)[plugin.region_name])


def _post(plugin: Any, url: str, body: Mapping[str, Any], authorization: str) -> None:
    # Use the same library as Apprise, so that the same proxy and certificate authorities apply.
    import requests

    try:
        with libraries_silenced():
            answer = requests.post(
                url,
                json=body,
                headers={"Authorization": authorization, "User-Agent": "jobguard"},
                timeout=plugin.request_timeout,
                verify=plugin.verify_certificate,
                allow_redirects=False,
            )
    # Pass on only the error's class, because its text may quote the key.
    except (OSError, ValueError) as error:
        raise NotTaken(f"the request failed with {type(error).__name__}") from None
    if not 200 <= answer.status_code < 300:
        raise NotTaken(f"it answered {answer.status_code}")
