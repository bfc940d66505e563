"""Find the project's Celery app, and build the web UI with its settings, once in each process."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from celery import Celery

from jobguard.errors import ConfigurationError
from jobguard.inputs.django_tests import in_django_tests
from jobguard.settings import Settings, current_app, is_enabled
from jobguard.system.extras import install_command

if TYPE_CHECKING:
    from jobguard.client import Client
    from jobguard.django.web_ui import WebUI


def own_celery_app() -> Celery | None:
    """Return the project's app, if this process has imported it."""
    app = current_app()
    # Celery's stand-in for a missing app has no fixups.
    return app if app is not None and app.fixups else None


def celery_app() -> Celery:
    """Return the project's app, or else one with the `CELERY_` settings of Django."""
    return own_celery_app() or _app_from_settings()


@cache
def _app_from_settings() -> Celery:
    app = Celery(set_as_current=False, fixups=[])
    app.config_from_object("django.conf:settings", namespace="CELERY")
    return app


def is_on() -> bool:
    """Return whether the site shows jobguard. Raises ConfigurationError."""
    return not in_django_tests() and is_enabled(celery_app())


@cache
def web_ui() -> WebUI:
    """Return this process's web UI. Raises ConfigurationError."""
    try:
        from jobguard.django.web_ui import WebUI
    except ModuleNotFoundError as missing:
        if missing.name not in ("flask", "werkzeug"):
            raise
        raise ConfigurationError(f"the site needs: {install_command('django')}") from None
    return WebUI(Settings.from_app(celery_app()), _another_environment)


def _another_environment(client: Client) -> str:
    from jobguard.celery.beat.namespace import another_environment

    return another_environment(client, celery_app())
