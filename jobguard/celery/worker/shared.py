"""What the parts of a worker's main process have in common."""

from collections import deque
from collections.abc import Callable
from typing import TypeVar

from jobguard.celery.task.shared_files import ActivityReport, WorkerDirectory, WorkerLease
from jobguard.celery.worker.spared_time import Event
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.transaction_parts import Transaction
from jobguard.session import Session
from jobguard.settings import Settings
from jobguard.system.threads import BackgroundWork

T = TypeVar("T")


class Shared:
    def __init__(
        self,
        settings: Settings,
        directory: WorkerDirectory,
        name: str,
        reports_here: Callable[[], list[ActivityReport]] = list,
    ) -> None:
        self.settings, self.directory, self.keys = settings, directory, Keys(settings.namespace)
        self.name = name  # Celery's name for the worker
        self.reports_here = reports_here  # of bodies in the main process itself, in pools without processes
        self.client = Client.from_settings(settings, timeout=min(settings.timeout, settings.session_ttl / 3))
        self.background = BackgroundWork()
        self.session: Session | None = None  # set by the background thread, from the first lease on
        self.lease = WorkerLease()  # set by the keeper's thread, as the pool processes know it
        self.lock_session: Session | None = None  # as `session`; see runs/lock_leases.py
        self.locks_go_with = 0  # the worker's lease to which that is tied; 0 if new calls are not to use it
        self.clock_offset: float | None = None  # as the client knows it, for code that must not ask the store
        self.events: deque[Event] = deque()  # any thread appends, and the keeper's thread takes them

    @property
    def ttl(self) -> float:
        """The TTL that the store has granted, or 0 before the first lease."""
        return self.session.ttl if self.session else 0.0

    def send(self, step: Transaction[T]) -> T:
        return step.send(self.client)

    def reports(self) -> list[ActivityReport]:
        return [*self.directory.reports().values(), *self.reports_here()]
