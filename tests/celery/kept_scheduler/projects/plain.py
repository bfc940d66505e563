"""A project with its schedule in the code."""

from tests.celery.kept_scheduler.projects.common import make_app

app = make_app()
app.conf.imports = [__name__]
app.conf.beat_schedule = {"work": {"task": "shop.work", "schedule": 1.0, "args": ["work"]}}
