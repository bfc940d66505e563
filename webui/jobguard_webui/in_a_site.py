"""Finish the set-up at the first request, if another site serves the pages.

The site's import is too early. Its Celery app may not be configured yet, and tests and workers import it.
"""

import logging
from dataclasses import replace
from threading import Lock

from flask import Flask

from jobguard.alarms.sender import Sender
from jobguard.errors import ConfigurationError
from jobguard.inputs.variables import variable
from jobguard.settings import Settings, is_switched_off
from jobguard_webui.app import alarm_senders, client_for, send_alarms
from jobguard_webui.reading import store

log = logging.getLogger(__name__)

_STORE = ("endpoints", "cacert", "cert", "key", "username", "password", "password_file")


def start_once_asked(app: Flask, senders: list[Sender], given: Settings | None) -> None:
    """Choose the store, and start the senders. `given` is from the environment. None keeps the client."""
    starting = Lock()
    has_started = False

    def start() -> tuple[str, int] | None:
        nonlocal has_started, senders
        with starting:
            if has_started:
                return None
            try:
                if given and (settings := _completed_by_celery(given)) != given:
                    store().client = client_for(settings)
                    senders = senders and alarm_senders(settings)
            except ConfigurationError as error:
                return _refuse(error)
            has_started = True
        if not is_switched_off():
            send_alarms(senders)
        return None

    # Run this before the login check, which ends most first requests.
    app.before_request_funcs[None].insert(0, start)


def _completed_by_celery(given: Settings) -> Settings:
    """Take the store and the namespace from the Celery app, each unless the environment names it."""
    has_store = given.config_dir or variable("JOBGUARD_ENDPOINTS")
    has_namespace = given.namespace != Settings().namespace or variable("JOBGUARD_NAMESPACE")
    names = (() if has_store else _STORE) + (() if has_namespace else ("namespace",))
    try:
        of_app = Settings.current() if names else given
    except ConfigurationError as error:
        if not has_store:
            raise
        log.warning("jobguard: the pages ignore the Celery configuration: %s", error)
        return given
    return replace(given, **{name: getattr(of_app, name) for name in names})


def out_of_order(error: Exception) -> Flask:
    """Return an application that only logs the error, because our settings must not keep a site down."""
    app = Flask(__name__)
    app.before_request(lambda: _refuse(error))
    return app


def _refuse(error: Exception) -> tuple[str, int]:
    log.error("jobguard: %s", error)
    return "The site's log says what is wrong.\n", 500
