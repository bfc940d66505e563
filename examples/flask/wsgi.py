"""The entry point of gunicorn, `flask` and `celery`."""

from shop import create_app

app = create_app()
celery = app.extensions["celery"]
