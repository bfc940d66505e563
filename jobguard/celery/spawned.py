"""Imported by Celery in each spawned pool process of a worker with `jobguard_enabled`, to guard its tasks."""

from jobguard.celery.install import guard_if_spawned

guard_if_spawned()
