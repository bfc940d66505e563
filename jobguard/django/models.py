"""The permissions that give staff a role. Django attaches them to a model, which needs no table."""

from typing import Any

from django.db import models


class NoRows(models.Manager):  # type: ignore[misc]
    """Keeps `dumpdata`, and other tools that read every model, from asking for the table."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Job(models.Model):  # type: ignore[misc]
    objects = NoRows()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ()
        permissions = (
            ("view", "Viewer: can see all jobs, with their arguments and errors"),
            ("operate", "Operator: can run, pause, stop and change jobs"),
            ("administer", "Admin: can also have any task run, and roll back a deploy"),
        )
