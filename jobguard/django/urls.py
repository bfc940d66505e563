"""The URLs that a project includes: `path("jobs/", include("jobguard.django.urls"))`."""

from django.urls import re_path

from jobguard.django import views

app_name = "jobguard"
urlpatterns = [
    re_path(r"^(?P<path>api/.*|metrics)\Z", views.for_programs),
    re_path(r"^(?P<path>.*)\Z", views.for_staff, name="page"),
]
