"""The digests that were sent."""

from django.db import models


class Sent(models.Model):
    """A digest that was sent, with the time it was planned for."""

    occurrence = models.DateTimeField(primary_key=True)
    worker = models.CharField(max_length=200)
