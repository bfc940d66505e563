"""Deliver to on-call services such as PagerDuty, in which all messages of a subject are one incident.

Apprise reads each URL into a plugin, and sends what it can. Where it cannot name the incident, the service's
API is called directly, with the plugin's settings.

Invariant: nothing is remembered between messages, because another process may resolve an incident.
"""

import sys
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any

from jobguard.alarms.call_url import NotTaken, libraries_silenced, refusal
from jobguard.alarms.plain_text import fitted
from jobguard.runs.records.alarm import Message

# PagerDuty answers 400 to a longer summary.
_SUMMARY_MAX = 1024

ThroughApprise = Callable[[str], None]
"""Sends the message through the plugin, as one of Apprise's kinds: failure, success or info."""


def _pagerduty(plugin: Any, message: Message, _: ThroughApprise) -> None:
    """Use the Events API v2, because Apprise 1 has no key for duplicates, and cannot resolve."""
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
        plugin.alias = _key(message)
        plugin.action = "new"
        plugin.batch_size = plugin.default_batch_size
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
        raise refusal(answer.status_code)
