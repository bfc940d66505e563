"""The web UI and the REST API, which show what is in the store and let operators change it by hand.

To serve them, run `jobguard web`, or give `jobguard_webui:create_app()` to any WSGI server.
"""

import inspect
import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from jobguard.system.extras import install_command

if TYPE_CHECKING:
    from flask import Flask, Request

    from jobguard import Client

__all__ = ["create_app"]


def create_app(
    client: "Client | None" = None,
    *,
    token: str | None = None,
    user: "Callable[[Request], tuple[str, str] | None] | None" = None,
    login_url: str | None = None,
) -> "Flask":
    """Return the WSGI application.

    Without `client`, it uses the store at JOBGUARD_ENDPOINTS. Without `token`, it takes JOBGUARD_WEB_TOKEN.
    JOBGUARD_CONFIG_DIR supplies both. If there is still no token, it generates a token and prints it once.

    With `user`, your site's login opens the pages, and tokens open only the REST API and the metrics. That
    function gets Flask's request. It returns None, or a name and a role: "viewer", "operator" or "admin".
    After None, the visitor gets a 403, or is sent to `login_url` with the wanted page in `next`.

    With JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK, this process sends the alarms while no beat does. In a site,
    that begins with the first request for these pages. With JOBGUARD_ENABLED=0, it sends none.
    """
    try:
        from jobguard.errors import ConfigurationError
        from jobguard.settings import Settings, is_switched_off
        from jobguard_webui.app import alarm_senders, build, send_alarms, send_alarms_once_asked
        from jobguard_webui.auth import site_login
    except ModuleNotFoundError as missing:
        if missing.name != "flask":
            raise
        raise SystemExit(f"the web UI needs: {install_command('ui')}") from None
    if inspect.iscoroutinefunction(user):
        raise TypeError("create_app(user=…) calls that function in a thread: define it without async")
    is_own_server = any("jobguard_webui:create_app" in word for word in sys.argv)
    try:
        is_off = is_switched_off(ask_app=False)
        app = build(client, token, site=site_login(user, login_url) if user else None)
        senders = [] if is_off else alarm_senders(Settings.from_environment(), client)
    except ConfigurationError as error:
        if is_own_server:
            raise SystemExit(f"jobguard web: {error}") from None
        return _out_of_order(error)
    if is_own_server:
        send_alarms(senders)
    else:
        send_alarms_once_asked(app, senders)
    return app


def _out_of_order(error: Exception) -> "Flask":
    """Return an application that only logs the error, because our settings must not keep a site down."""
    from flask import Flask

    app = Flask(__name__)

    @app.before_request
    def refuse() -> tuple[str, int]:
        logging.getLogger(__name__).error("jobguard: %s", error)
        return "The site's log says what is wrong.\n", 500

    return app
