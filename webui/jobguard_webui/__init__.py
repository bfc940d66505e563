"""The web UI and the REST API, which show what is in the store and let operators change it by hand.

To serve them, run `jobguard web`, or give `jobguard_webui:create_app()` to any WSGI server.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flask import Flask

    from jobguard import Client

__all__ = ["create_app"]


def create_app(client: "Client | None" = None, *, token: str | None = None) -> "Flask":
    """Return the WSGI application.

    Without `client`, it uses the store at JOBGUARD_ENDPOINTS. Without `token`, it takes JOBGUARD_WEB_TOKEN.
    JOBGUARD_CONFIG_DIR supplies both. If there is still no token, it generates a token and prints it once.
    With JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK, this process sends the alarms while no beat does.
    """
    try:
        from jobguard.alarms.sender import WEB, senders
        from jobguard.errors import ConfigurationError
        from jobguard.settings import Settings
        from jobguard_webui.app import build, send_alarms
    except ModuleNotFoundError as missing:
        if missing.name != "flask":
            raise
        raise SystemExit('the web UI needs: pip install "/path/to/jobguard[ui]"') from None
    try:
        app = build(client, token)
        send_alarms(senders(Settings.from_environment(), WEB, client))
    except ConfigurationError as error:
        raise SystemExit(f"jobguard web: {error}") from None
    return app
