"""What the parts of a worker's main process have in common."""

from collections import deque
from collections.abc import Callable

from jobguard.celery.task.pool.shared_files import ActivityReport, WorkerDirectory, WorkerLease
from jobguard.celery.worker.leases.spared_time import Event
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.transaction_parts import Transaction
from jobguard.session import Session
from jobguard.settings import Settings
from jobguard.system.threads import BackgroundWork


class Shared:
    def __init__(
        self,
        settings: Settings,
        directory: WorkerDirectory,
        name: str,
        reports_here: Callable[[], list[ActivityReport]] = list,
    ) -> None:
        """The state that the threads of a worker's main process share.

        `name` is Celery's name for the worker. `reports_here` lists the bodies that run in the main process
        itself, in pools without processes. `clock_offset` is a copy of the client's, for code that must not
        ask the store.

        The background thread sets `session` and `lock_session`, which are None until their first leases. The
        lock lease is tied to the worker's lease `locks_go_with`. If that is 0, new calls do not use it: see
        runs/lock_leases.py. The keeper's thread sets `lease` to what the pool processes know, and takes the
        `events`, to which any thread may append.

        `tickets` has the nonces of the entries that the event loop keeps for waiting calls. It last looked
        after them at the monotonic time `tickets_checked_at`.
        """
        self.settings = settings
        self.directory = directory
        self.keys = Keys(settings.namespace)
        self.name = name
        self.reports_here = reports_here
        self.client = Client.from_settings(settings, timeout=min(settings.timeout, settings.session_ttl / 3))
        self.background = BackgroundWork()
        self.session: Session | None = None
        self.lease = WorkerLease()
        self.lock_session: Session | None = None
        self.locks_go_with = 0
        self.tickets: set[str] = set()
        self.tickets_checked_at = 0.0
        self.clock_offset: float | None = None
        self.events: deque[Event] = deque()

    @property
    def ttl(self) -> float:
        """The TTL that the store has granted, or 0 before the first lease."""
        return self.session.ttl if self.session else 0.0

    def send[T](self, step: Transaction[T]) -> T:
        return step.send(self.client)

    def reports(self) -> list[ActivityReport]:
        return [*self.directory.reports().values(), *self.reports_here()]
