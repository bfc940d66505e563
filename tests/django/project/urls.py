"""The site's URLs. It registers its own admin class as late as a project can."""

import os
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.contrib.auth.views import LoginView
from django.urls import include, path
from django_celery_beat.admin import PeriodicTaskAdmin
from django_celery_beat.models import PeriodicTask

admin.site.unregister(PeriodicTask)
# Stands for a second factor that a user has not shown.
admin.site.has_permission = lambda request: request.user.is_staff and request.user.username != "unverified"


@admin.register(PeriodicTask)
class OwnAdmin(PeriodicTaskAdmin):
    def get_list_display(self, request: Any) -> tuple[str, ...]:
        return "name", "enabled", "own_column"

    def get_queryset(self, request: Any) -> Any:
        rows = super().get_queryset(request)
        return rows.filter(name="digest") if request.user.username == "tenant" else rows

    def own_column(self, row: Any) -> str:
        return "own cell"

    def run_tasks(self, request: Any, queryset: Any) -> None:
        self.message_user(request, "Own action")
        super().run_tasks(request, queryset)


urlpatterns = [
    path("admin/", admin.site.urls),
    path("login/", LoginView.as_view(template_name="admin/login.html")),
]
if apps.is_installed("jobguard.django"):
    urlpatterns.append(path("ops/jobs/", include("jobguard.django.urls")))
if "SITE_ADMIN_IS_PATIENT" in os.environ:
    from jobguard.django import web_ui

    # No setting changes how long the admin's list waits for the store.
    web_ui.STORE_TIMEOUT_S = 60.0
