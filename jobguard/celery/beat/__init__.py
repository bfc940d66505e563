"""The `celery beat` process. Settings name its scheduler `jobguard.celery.beat:Scheduler`."""

from jobguard.celery.beat.scheduler import Scheduler

# `jobguard doctor` of every version recognises our scheduler by this path.
Scheduler.__module__ = __name__

__all__ = ["Scheduler"]
