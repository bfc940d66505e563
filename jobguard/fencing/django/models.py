"""The table of guards."""

from django.db import models


class Guard(models.Model):  # type: ignore[misc]
    """The largest fencing token that a resource has seen, and the cluster that gave it out."""

    resource = models.CharField(max_length=255, primary_key=True)
    # The id is text, because SQL has no unsigned 64-bit integers.
    cluster = models.CharField(max_length=20)
    token = models.BigIntegerField()

    class Meta:
        db_table = "jobguard_guards"
        default_permissions = ()
