"""A site with an admin class of its own. Its database is a file in the working directory."""

import os

import django
from celery import Celery, shared_task

SECRET_KEY = "of no use outside of the tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.django.project.urls"
STATIC_URL = "static/"
FORCE_SCRIPT_NAME = os.environ.get("SITE_PREFIX")
INSTALLED_APPS = [
    "jobguard.django",  # before the admin, which has then not found its classes yet
    *(f"django.contrib.{each}" for each in ("admin", "auth", "contenttypes", "messages", "sessions")),
    "django_celery_beat",
]
if "SITE_HAS_NO_APP" in os.environ:
    INSTALLED_APPS.remove("jobguard.django")
MIDDLEWARE = [
    "django.middleware.cache.UpdateCacheMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
]
_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _PROCESSORS},
    }
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "ATOMIC_REQUESTS": True}}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = True
ADMINS = ["ops@example.org"] if django.VERSION >= (6, 0) else [("Ops", "ops@example.org")]
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"

CELERY_TASK_ALWAYS_EAGER = True  # so the site's log shows an ordinary call
CELERY_BROKER_URL = "memory://"
CELERY_JOBGUARD_NAMESPACE = os.environ["SITE_NAMESPACE"]

if "SITE_IMPORTS_NO_APP" not in os.environ:
    app = Celery("site")
    app.config_from_object("django.conf:settings", namespace="CELERY")


@shared_task(name="t.nightly")
def nightly(*args: object) -> None:
    print(f"an ordinary call with {list(args)}", flush=True)
