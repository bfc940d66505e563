"""Real beats and workers, as simulated processes: their Celery app, and what each of them runs."""

import os
import signal
import socket
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping
from copy import copy
from importlib import import_module
from pathlib import Path
from typing import Any
from weakref import WeakSet

import celery.worker.components
import celery.worker.state as worker_state
import kombu.transport
from celery import Celery, _state, signals
from celery.app import trace
from celery.utils import nodenames
from celery.utils.imports import load_extension_class_names
from celery.worker import WorkController
from celery.worker.control import Panel
from kombu import pools
from kombu.asynchronous import hub

import jobguard
from jobguard.celery import log_writer
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.celery.kept_scheduler.service import GuardedService
from jobguard.celery.worker import remote_control
from jobguard.etcd import client, endpoints
from jobguard.system import host_files
from tests.simulation.fleet import addresses, broker, shortcuts, steps, store
from tests.simulation.fleet.kernel import Host
from tests.simulation.fleet.pool import Hub, TaskPool
from tests.simulation.fleet.processes import Program, SimProcess, Slot, System

SCHEME = "fleet"

# What beats and workers import late. Each history would import it again.
for _name in (
    "celery.app.control",
    "celery.app.events",
    "celery.apps.beat",
    "celery.backends.rpc",
    "celery.concurrency.solo",
    "celery.concurrency.thread",
    "celery.events.dispatcher",
    "celery.events.receiver",
    "celery.fixups.django",
    "celery.loaders.app",
    "celery.worker.autoscale",
    "celery.worker.consumer",
    "celery.worker.heartbeat",
    "celery.worker.pidbox",
    "celery.worker.strategy",
    "cronsim.explain",
    "jobguard.celery.kept_scheduler.choose",
    "jobguard.celery.stock_beat",
    "jobguard.celery.worker.boot",
    "jobguard.doctor.store",
):
    import_module(_name)
if celery.VERSION >= (5, 5):
    import_module("celery.worker.consumer.delayed_delivery")
for _name in ("celery.beat_schedulers", "celery.result_backends"):
    load_extension_class_names(_name)  # it reads the metadata of all packages, and remembers the result


def install() -> None:
    """Put the simulated network, broker, event loop and pool in place of the real ones."""
    endpoints.Connection = store.Connection  # type: ignore[misc,assignment]
    kombu.transport.TRANSPORT_ALIASES[SCHEME] = f"{broker.__name__}:Transport"
    celery.worker.components._Hub = Hub
    addresses.install()
    host_files.memory_folder = _memory_of_host
    log_writer._writer = _LogWriters()  # type: ignore[assignment]
    nodenames.gethostname = socket.gethostname  # which Celery asks once
    steps.install()
    shortcuts.install()
    Program.common = [
        Slot(os.environ, "_data", os.environ._data),  # type: ignore[attr-defined]
        # Celery's tracers refer to these very lists, and a child uses its worker's tracers.
        *(Slot(each, "receivers", each.receivers, _same) for each in _SIGNALS),
        *(Slot(each, "data", each.data) for each in _WEAK_SETS),
        *(
            Slot(worker_state.revoked, name, getattr(worker_state.revoked, name))
            for name in ("_data", "_heap")
        ),
        Slot(_Contents(worker_state.requests), "now", {}),
        Slot(remote_control, "messages_taken", remote_control.messages_taken),
        *(Slot(worker_state, name, None) for name in ("should_stop", "should_terminate")),
        Slot(client, "_arrivals", {}),
        Slot(client, "_revisions", {}),
        Slot(Panel, "data", Panel.data),  # the commands of remote control
        Slot(trace, "_localized", trace._localized),
        Slot(_HostName(), "now", ""),
        Slot(_state, "default_app", None, _same),
        Slot(_state, "_task_join_will_block", False),
        Slot(hub, "_current_loop", None, _same),
        *(
            Slot(pools, name, _NO_POOLS[name], lambda _, name=name: copy(_NO_POOLS[name]))
            for name in _NO_POOLS
        ),
    ]


class _LogWriters:
    """One writer for each process. `PerProcess` would take each switch of processes for a fork."""

    def __init__(self) -> None:
        self._by_pid = defaultdict[int, log_writer._Writer](log_writer._Writer)

    def get(self) -> log_writer._Writer:
        return self._by_pid[os.getpid()]


def _memory_of_host() -> Path:
    folder = Path(tempfile.gettempdir(), f"shm-{socket.gethostname()}")
    folder.mkdir(exist_ok=True)
    return folder


class _Contents:
    """What is in a dict that other modules refer to, so that the dict itself must stay."""

    def __init__(self, owner: dict[Any, Any]) -> None:
        self._owner = owner

    @property
    def now(self) -> dict[Any, Any]:
        return dict(self._owner) if self._owner else {}

    @now.setter
    def now(self, contents: dict[Any, Any]) -> None:
        if self._owner:
            self._owner.clear()
        if contents:
            self._owner.update(contents)


class _HostName:
    """The name of the host, as all modules know it that have asked when they were imported."""

    now = property(lambda self: _KNOW_THEIR_HOST[0].HOST)  # type: ignore[attr-defined]

    @now.setter
    def now(self, name: str) -> None:
        if name != self.now:
            for each in _KNOW_THEIR_HOST:
                each.HOST = name  # type: ignore[attr-defined]


def _same(value: Any) -> Any:
    return value


# Connections to the broker. A child of a process opens its own.
_NO_POOLS = {"connections": copy(pools.connections), "producers": copy(pools.producers)}
# Those that Celery or jobguard connects to, or that the tracer looks at.
_SIGNALS = (
    signals.task_postrun,
    signals.task_revoked,
    signals.task_received,
    signals.worker_shutting_down,
    signals.worker_process_init,
    signals.before_task_publish,
    signals.after_task_publish,
    signals.beat_init,
)
# Modules that have asked for the host's name when they were imported.
_KNOW_THEIR_HOST = [
    each for name, each in sys.modules.items() if name.startswith("jobguard.") and hasattr(each, "HOST")
]
_WEAK_SETS = (
    worker_state.reserved_requests,
    worker_state.active_requests,
    getattr(worker_state, "scheduled_requests", WeakSet()),  # since Celery 5.7
    remote_control.requests_received,
)


def make_app(
    settings: Mapping[str, Any], add_tasks: Callable[[Celery], None], *, guarded: bool = True
) -> Celery:
    app = Celery("fleet", broker=f"{SCHEME}://broker.example//", set_as_current=False)
    app.conf.update(
        result_backend=f"{broker.__name__}:ResultBackend",
        result_backend_always_retry=True,
        broker_connection_retry_on_startup=True,
        worker_prefetch_multiplier=1,
        worker_hijack_root_logger=False,
        jobguard_endpoints=[store.URL],
    )
    app.conf.update(settings)
    add_tasks(app)
    if guarded:
        jobguard.install(app)
    else:
        Panel.data.pop(remote_control.RECEIVED, None)  # which only jobguard's workers know
    program = Program.loaded
    assert program is not None
    program.add(
        Slot(app, "_pool", None, lambda _: None), Slot(app.amqp, "_producer_pool", None, lambda _: None)
    )
    return app


def start_worker(
    system: System, host: Host, name: str, make: Callable[[], Celery], pool: Any = TaskPool
) -> SimProcess:
    def main() -> None:
        _HostName().now = host.name
        app, hostname = make(), f"{name}@{host.name}"
        trace.setup_worker_optimizations(app, hostname)  # as `celery worker` does first
        worker = WorkController(
            app=app,
            hostname=hostname,
            pool_cls=pool,
            concurrency=1 if pool == "solo" else 2,
            use_eventloop=True,
            without_mingle=True,
            without_gossip=True,
            without_heartbeat=True,
            loglevel="INFO",
        )
        signal.signal(signal.SIGTERM, _stop_warmly)
        worker.start()

    process = system.start(host, name, main)
    process.on_exit.append(lambda: broker.Transport.broker.connection_lost(process))
    process.on_exit.append(lambda: _end_children(system, process))
    return process


def _stop_warmly(_signum: int, _frame: object) -> None:
    signals.worker_shutting_down.send(sender=None, sig="SIGTERM", how="Warm", exitcode=0)
    worker_state.should_stop = 0


def _end_children(system: System, worker: SimProcess) -> None:
    """Kill the pool processes of a dead worker, as the kernel does by PR_SET_PDEATHSIG, and reap all."""
    worker.reaped = True
    for each in system.processes.values():
        if each.parent is worker:
            each.signal(signal.SIGKILL)
            each.reaped = True


def start_beat(
    system: System, host: Host, name: str, make: Callable[[], Celery], scheduler: type = Scheduler
) -> SimProcess:
    def main() -> None:
        app = make()
        app.set_current()
        # A simulated host has no disk, and a real file would carry one history into the next.
        app.conf.beat_schedule_filename = None
        service = GuardedService(app, scheduler_cls=scheduler)

        def stop(_signum: int, _frame: object) -> None:
            service.sync()
            raise SystemExit(0)

        signal.signal(signal.SIGTERM, stop)
        service.start()

    return system.start(host, name, main)
