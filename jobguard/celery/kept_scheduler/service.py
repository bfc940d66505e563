"""Put jobguard's service in the place of Celery's, in case this process starts a beat.

Invariant: only `get_scheduler` imports the beat, because every worker with `jobguard_enabled` loads this
module.
"""

from functools import partial
from typing import Any

import celery.apps.beat
import celery.beat

from jobguard.celery.compat import in_one_sentence
from jobguard.settings import is_enabled


class GuardedService(celery.beat.Service):  # type: ignore[misc]
    """Celery's beat service, with jobguard in charge of what is due."""

    @in_one_sentence()
    def get_scheduler(self, lazy: bool = False, **how: Any) -> Any:
        create = partial(super().get_scheduler, lazy=lazy, **how)
        if not is_enabled(self.app):
            return create()
        from jobguard.celery.kept_scheduler.choose import guarded_scheduler

        return guarded_scheduler(self, create, lazy=lazy)


def serve_beats() -> None:
    """Make `celery beat` and `celery worker -B` use our service. Celery has no hook that comes in time."""
    celery.beat.Service = celery.apps.beat.Beat.Service = GuardedService
