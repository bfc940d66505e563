"""Print how the pages answer an admin who lacks a second factor, and where they send a signed-out user."""

import sys
from types import ModuleType
from typing import Any

import django

django.setup()

from django.contrib import admin  # noqa: E402
from django.contrib.auth.models import User  # noqa: E402
from django.http import HttpResponse  # noqa: E402
from django.test import Client, override_settings  # noqa: E402
from django.urls import include, path  # noqa: E402


class Closed(admin.AdminSite):
    def has_permission(self, request: Any) -> bool:
        return False


LAYOUTS = {
    "a lax second site": [path("admin/", Closed("a").urls), path("partners/", admin.AdminSite("b").urls)],
    "an own first page": [path("admin/", lambda _: HttpResponse()), path("admin/", Closed("a").urls)],
    "a strict second site": [path("admin/", admin.AdminSite("a").urls), path("partners/", Closed("b").urls)],
}

for name, layout in LAYOUTS.items():
    urls: Any = sys.modules.setdefault(name, ModuleType(name))
    urls.urlpatterns = [path("admin/jobguard/", include("jobguard.django.urls")), *layout]
    with override_settings(ROOT_URLCONF=name, ALLOWED_HOSTS=["*"]):
        browser = Client()
        browser.force_login(User.objects.get(username="admin"))
        print(f"{name}: {browser.get('/admin/jobguard/runs/').status_code}")

for place in ("admin/jobguard/", "jobs/"):
    urls = sys.modules.setdefault(place, ModuleType(place))
    urls.urlpatterns = [path(place, include("jobguard.django.urls")), path("admin/", admin.site.urls)]
    with override_settings(ROOT_URLCONF=place, ALLOWED_HOSTS=["*"], LOGIN_URL="/auth/"):
        print(f"signed out: {Client().get(f'/{place}')['Location']}")
