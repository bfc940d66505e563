"""The app's label, which would otherwise be "django"."""

from django.apps import AppConfig


class FencingConfig(AppConfig):  # type: ignore[misc]
    name = "jobguard.fencing.django"
    label = "jobguard_fencing"
