"""A task with checkpoints, for the Django project. Unlike that project, it must name jobguard."""

import itertools
import time

from celery import shared_task
from django.db import connection, transaction

import jobguard


@shared_task(name="shop.mail")
def mail(issue):
    """Write one item in each transaction, until the table `last_item` says which is the last."""
    run = jobguard.current()
    for item in itertools.count((run.last_checkpoint or 0) + 1):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT 1 FROM last_item WHERE item < %s", [item])
            if cursor.fetchone():
                return
            cursor.execute("INSERT INTO sent VALUES (%s, %s, %s)", [item, issue, run.attempt])
            time.sleep(0.1)
            run.checkpoint(item)
