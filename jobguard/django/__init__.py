"""jobguard as a Django app: the web UI behind the site's login, job states in the admin, and a command.

    INSTALLED_APPS = [..., "jobguard.django"]
    urlpatterns = [path("admin/jobguard/", include("jobguard.django.urls")), ...]

Invariant: only a request for one of these pages loads Flask or asks the store. Workers load this app, too.
"""
