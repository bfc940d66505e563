"""Give the admin's lists of periodic tasks jobguard's columns and its guarded action, and its menu our pages.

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
from jobguard.django.rights import Refused, admins_of_rows, role_of, url_of
from jobguard.errors import ConfigurationError

_once = Lock()
_extended: list[Any] = []


def extend_admins() -> None:
    from django.contrib.admin.sites import all_sites

    # Several threads may each get a first request.
    with _once:
        if _extended:
            return
        _extended.extend(all_sites)
        for site in _extended:
            site.get_app_list = _with_our_pages(site.get_app_list)
        admins = [row_admin for site in _extended for row_admin in admins_of_rows(site)]
        for of_rows in admins:
            # Bind the function as a method, because Django's checks expect one.
            of_rows.get_list_display = MethodType(_with_columns(of_rows.get_list_display), of_rows)
        if admins and (library := sys.modules.get("django_celery_beat.admin")):
            library.PeriodicTaskAdmin.run_tasks = _guarded(library.PeriodicTaskAdmin.run_tasks)


def _with_our_pages(original: Callable[..., Any]) -> Callable[..., Any]:
    def get_app_list(request: HttpRequest, *args: Any, **how: Any) -> Any:
        listed = original(request, *args, **how)
        # The admin's page for a single app passes that app's label, and gets no entry of ours.
        if any(args) or how.get("app_label") or not _is_on() or not (url := url_of("jobguard:page", "")):
            return listed
        try:
            role_of(request)
        except Refused:
            return listed
        page = {"name": "Scheduled jobs", "object_name": "Job", "model": apps.get_model("jobguard", "Job")}
        page |= {"admin_url": url, "add_url": None, "view_only": True, "perms": {"view": True}}
        ours = {"name": "Jobguard", "app_label": "jobguard", "app_url": url, "has_module_perms": True}
        return [*listed, ours | {"models": [page]}]

    return get_app_list


def _with_columns(original: Callable[[HttpRequest], Any]) -> Callable[..., Any]:
    def get_list_display(self: Any, request: HttpRequest) -> Any:
        if not _is_on():
            return original(request)
        from jobguard.django.columns import columns

        own = list(original(request))
        # Put our columns next to "enabled", whose green tick says nothing about the job's runs.
        at = own.index("enabled") + 1 if "enabled" in own else len(own)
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
    # Count a wrong setting as "on", so that the columns and the action report it.
    except ConfigurationError:
        return True
