"""The least that Django needs for a task with a database, and the settings of Celery and jobguard."""

import os

SECRET_KEY = "of no use outside of this example"
INSTALLED_APPS = ["jobguard.fencing.django", "shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("OUTBOX", "outbox.db")}
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"

CELERY_BROKER_URL = CELERY_RESULT_BACKEND = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379/0")
CELERY_BEAT_SCHEDULE = {"digest": {"task": "shop.send_digest", "schedule": 10.0}}

CELERY_BEAT_SCHEDULER = "jobguard"
CELERY_JOBGUARD_JOBS = {"digest": {"on_lost": "rerun"}}
