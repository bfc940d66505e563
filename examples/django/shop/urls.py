"""Django's admin, and the view by which nginx learns who may open jobguard's web UI."""

from django.contrib import admin
from django.http import HttpResponse
from django.urls import path


def jobguard_user(request):
    if not request.user.is_staff:
        return HttpResponse(status=401)
    if not request.user.has_perm("django_celery_beat.view_periodictask"):
        return HttpResponse(status=403)
    return HttpResponse(headers={"X-User": request.user.get_username().encode()})


urlpatterns = [path("admin/", admin.site.urls), path("jobguard-user/", jobguard_user)]
