"""The task that sends the digest, fenced inside Django's own transaction."""

import os
import uuid

from celery import shared_task
from django.db import transaction

import jobguard
from jobguard.fencing.django import fence
from shop.models import Sent


@shared_task(name="shop.send_digest")
def send_digest():
    """Send the digest of this run. Its reruns and repeats have the same key, so they send no second one."""
    with transaction.atomic():
        try:
            run = jobguard.current()
        except jobguard.NotGuarded:
            # jobguard is switched off, or the task was called by hand.
            key = uuid.uuid4()
        else:
            # First in the transaction: from here on, an earlier attempt that still runs cannot write.
            fence("digest", run)
            key = run.key
        Sent.objects.get_or_create(run=key, defaults={"worker": os.uname().nodename})
