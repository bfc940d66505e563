"""Register the app, and extend the admin when the site gets its first request."""

from django.apps import AppConfig, apps
from django.core.signals import request_started
from django.urls import get_resolver


class JobguardConfig(AppConfig):  # type: ignore[misc]
    name = "jobguard.django"
    label = "jobguard"
    verbose_name = "jobguard"
    default_auto_field = "django.db.models.AutoField"

    def ready(self) -> None:
        if apps.is_installed("django.contrib.admin"):
            request_started.connect(_extend_the_admin)


def _extend_the_admin(**_: object) -> None:
    """Extend the admin at the first request. A later app, or the URLs, may register admin classes."""
    from jobguard.django import periodic_tasks

    get_resolver().url_patterns  # noqa: B018 - it imports the project's URLs
    periodic_tasks.extend_admins()
    request_started.disconnect(_extend_the_admin)
