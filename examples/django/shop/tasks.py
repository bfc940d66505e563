"""The task that sends the digest, fenced inside Django's own transaction."""

import os

from celery import shared_task
from django.db import transaction

import jobguard
from jobguard.fencing.django import fence
from shop.models import Sent


@shared_task(name="shop.send_digest")
def send_digest():
    """Send the digest of this run, once."""
    run = jobguard.current()
    with transaction.atomic():
        # First in the transaction: from here on, an earlier attempt that still runs cannot write any more.
        fence("digest", run)
        Sent.objects.get_or_create(occurrence=run.nominal_time, defaults={"worker": os.uname().nodename})
