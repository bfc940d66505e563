"""The URLs that a project includes, best at `admin/jobguard/`, so that rules for the admin's path apply."""

from django.urls import re_path

from jobguard.django import views

app_name = "jobguard"
urlpatterns = [
    re_path(r"^(?P<path>api/.*|metrics)\Z", views.for_programs),
    re_path(r"^(?P<path>.*)\Z", views.for_staff, name="page"),
]
