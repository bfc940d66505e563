"""Find the admin's lists of periodic tasks, and give them jobguard's columns and its guarded action.

No admin class is replaced. The columns are added to whatever a project has registered. The action is changed
in django-celery-beat's own class, so a project's `run_tasks` stays, and is guarded if it calls `super()`.

Invariant: while jobguard is off, each extension only calls the original.
"""

import sys
from collections.abc import Callable
from functools import wraps
from threading import Lock
from types import MethodType
from typing import Any

from django.apps import apps
from django.http import HttpRequest

from jobguard.django import project
from jobguard.errors import ConfigurationError

_once = Lock()
_extended: list[Any] = []


def admins_of_rows(site: Any) -> list[Any]:
    """Return the site's admins of periodic tasks, also of a project's own model that is built on them."""
    if not apps.is_installed("django_celery_beat"):
        return []
    rows = apps.get_model("django_celery_beat", "PeriodicTask")
    return [each for model, each in site._registry.items() if issubclass(model, rows)]


def extend_admins() -> None:
    from django.contrib.admin.sites import all_sites

    with _once:  # several threads may each get a first request
        if _extended:
            return
        _extended.extend(each for site in all_sites for each in admins_of_rows(site))
        for each in _extended:
            # As a method, because Django's checks expect one.
            each.get_list_display = MethodType(_with_columns(each.get_list_display), each)
        if _extended and (library := sys.modules.get("django_celery_beat.admin")):
            library.PeriodicTaskAdmin.run_tasks = _guarded(library.PeriodicTaskAdmin.run_tasks)


def _with_columns(original: Callable[[HttpRequest], Any]) -> Callable[..., Any]:
    def get_list_display(self: Any, request: HttpRequest) -> Any:
        if not _is_on():
            return original(request)
        from jobguard.django.columns import columns

        own = list(original(request))
        at = own.index("enabled") + 1 if "enabled" in own else len(own)  # its green tick says nothing of runs
        return [*own[:at], *columns(), *own[at:]]

    return get_list_display


def _guarded(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run_tasks(self: Any, request: HttpRequest, queryset: Any) -> Any:
        if not _is_on():
            return original(self, request, queryset)
        from jobguard.django.run_selected import run_selected

        ordinary = run_selected(self, request, queryset)
        return original(self, request, ordinary) if ordinary else None

    return run_tasks


def _is_on() -> bool:
    try:
        return project.is_on()
    except ConfigurationError:  # the columns and the action report it
        return True
