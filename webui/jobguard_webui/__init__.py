"""The web UI and the REST API, which show what is in the store and let operators change it by hand.

To serve them, run `jobguard web`, or give `jobguard_webui:create_app()` to any WSGI server.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before pytest asks for it.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from jobguard.system.extras import install_command

if TYPE_CHECKING:
    from flask import Flask, Request

    from jobguard import Client

__all__ = ["create_app"]


def create_app(
    client: Client | None = None,
    *,
    token: str | None = None,
    user: Callable[[Request], tuple[str, str] | None] | None = None,
    login_url: str | None = None,
) -> Flask:
    """Return the WSGI application.

    Without `client`, it uses the store at JOBGUARD_ENDPOINTS. Without `token`, it takes JOBGUARD_WEB_TOKEN.
    JOBGUARD_CONFIG_DIR supplies both. If there is still no token, it generates a token and prints it once.
    In a site, the Celery app supplies the store and the namespace, unless a variable does.

    With `user`, your site's login opens the pages, and tokens open only the REST API and the metrics. That
    function gets Flask's request. It returns None, or a name and a role: "viewer", "operator" or "admin".
    After None, the visitor gets a 403, or is sent to `login_url` with the wanted page in `next`.

    With JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK, this process sends the alarms while no beat does. In a site,
    that begins with the first request for these pages. With JOBGUARD_ENABLED=0, it sends none.
    """
    try:
        from jobguard.errors import ConfigurationError
        from jobguard.settings import Settings, is_switched_off
        from jobguard_webui.app import alarm_senders, build, send_alarms
        from jobguard_webui.auth import site_login
        from jobguard_webui.in_a_site import out_of_order, start_once_asked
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
        settings = None if is_off and client else Settings.from_environment()
        senders = alarm_senders(settings, client) if settings and not is_off else []
    except ConfigurationError as error:
        if is_own_server:
            raise SystemExit(f"jobguard web: {error}") from None
        return out_of_order(error)
    if is_own_server:
        send_alarms(senders)
    else:
        start_once_asked(app, senders, None if client else settings)
    return app
