"""The digests that were sent."""

from django.db import models


class Sent(models.Model):
    """A digest that was sent, with the key of its run."""

    run = models.UUIDField(primary_key=True)
    worker = models.CharField(max_length=200)
