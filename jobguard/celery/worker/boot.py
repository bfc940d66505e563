"""Celery's boot steps of a guarded worker: guard every task before the pool starts, then keep a lease.

Invariant: in a process that is no worker, this module starts no thread and opens no socket.
"""

import atexit
import gc
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import billiard
from celery import bootsteps, signals
from celery.app.trace import build_tracer
from celery.worker import state as worker_state

from jobguard.celery import compat
from jobguard.celery.compat import in_one_sentence
from jobguard.celery.log_output import ensure_output
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.options.call_limit_option import OPTION
from jobguard.celery.task.pool.shared_files import ENVIRONMENT, WorkerDirectory
from jobguard.celery.worker import remote_control
from jobguard.celery.worker.leases.broker_contact import self_check
from jobguard.celery.worker.lines.waiting_room import WaitingRoom
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.request import GuardedRequest, on_revoked
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.celery.worker.wrap_tasks import CannotGuard, wrap_tasks
from jobguard.jobs.policy import check_all
from jobguard.settings import Settings, current_app
from jobguard.system.forks import allow_forks_beside_threads
from jobguard.system.threads import has_eventlet_threads

_MAINTAIN_S = 0.5
# An idle event loop sleeps until its next timer, or for a second without one. A longer period would delay
# its shutdown, and the acknowledgements of a pool of threads.
_LOOP_RUNS_S = 1.0
_BRPOP_S = 1.0
_MAIN = "jobguard_main"
_ROOM = "jobguard_waiting_room"


def guard_if_spawned() -> None:
    """Prepare to guard the tasks of this process, if it is a pool process that was spawned and not forked."""
    if os.environ.get(ENVIRONMENT, "").partition(" ")[0] not in ("", str(os.getpid())):
        # Celery sends this signal only in pool processes. So nothing follows in a program that a task's body
        # starts. If that program is itself a worker, GuardTasks disconnects the receiver.
        signals.worker_process_init.connect(_guard_spawned_process, weak=False, dispatch_uid=__name__)


def _guard_spawned_process(sender: str, **_: object) -> None:
    """Guard the tasks of a spawned pool process, which has no boot steps and gets a pickled app."""
    # Nothing here talks to the store, because the pool gives a process four seconds to come up.
    ensure_output()
    app = current_app()
    wrap_tasks(app, TaskGuard(app))
    # Celery has already made the tracers, which call the tasks. Make them again for the guarded tasks.
    for name, task in app.tasks.items():
        compat.set_tracer(task, build_tracer(name, task, app.loader, sender, app=app))


def _refuse_eventlet(pool: str) -> None:
    # With eventlet, a green thread would renew the lease. A task that waits in C code would block it, and
    # lose its claim.
    if pool == "eventlet" or has_eventlet_threads():
        raise CannotGuard(
            "a worker with eventlet cannot keep its claims: use the pool gevent, threads or prefork, or "
            "switch jobguard off in this worker and give it no scheduled tasks"
        )


def _share_memory_with_pool() -> None:
    """Keep the garbage collector away from all that is loaded before the first fork.

    A collection writes to each object that it visits, and so gives its process a copy of the shared page.
    Celery collects before each fork, so each pool process would end up with its own copy of the app.

    This happens only once. Later it would also freeze passing objects, whose cycles would never be freed.
    """
    gc.collect()
    gc.freeze()
    # Python's last collection must still finalize these objects, which may flush the app's files.
    atexit.register(gc.unfreeze)


def _add_waiting_room(worker: Any) -> None:
    """Let calls with a `limit` wait between Celery's consumer and its pool."""
    room = WaitingRoom(getattr(worker, _MAIN).shared, worker)
    setattr(worker, _ROOM, room)
    on_lost_connection = worker.consumer.on_close

    def close_room_first() -> None:
        room.close()
        on_lost_connection()

    worker.consumer.on_task_request = room.receive
    worker.consumer.on_close = close_room_first


class GuardTasks(bootsteps.StartStopStep):  # type: ignore[misc]
    """The boot step that guards the tasks. It starts first and stops last.

    When it stops, it also ends the worker's lease, which running tasks need until the pool has ended.
    """

    label = "Guard"

    @in_one_sentence()
    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        # This runs after the task modules are imported, and before the first pool process. An exception here
        # ends the worker. In a signal's receiver it would be logged and forgotten.
        ensure_output()
        compat.check()
        app = worker.app
        settings = Settings.from_app(app)
        # A mistake must show now, and not at the first delivery.
        check_all(settings.jobs)
        # `guard_if_spawned` has connected this receiver if a task of another worker has started this worker.
        signals.worker_process_init.disconnect(dispatch_uid=__name__)
        pool = worker.pool_cls.__module__.rpartition(".")[2]
        _refuse_eventlet(pool)
        starts = getattr(worker, "pool_start_method", "fork"), billiard.get_start_method(allow_none=True)
        spawns = sys.platform != "linux" or not {*starts} <= {"fork", None}
        self._is_prefork = pool == "prefork"
        self._forks = pool == "prefork" and not spawns
        directory = WorkerDirectory.make(spawns=spawns)
        self._guard = TaskGuard(app)
        entry = advertisement(worker.hostname, pool, worker.concurrency or 0, app)
        main = MainProcess(Shared(settings, directory, worker.hostname, self._guard.reports), entry)
        try:
            wrap_tasks(app, self._guard, main)
        except CannotGuard:
            directory.remove()
            raise
        setattr(worker, _MAIN, main)
        has_options = any(getattr(task, OPTION, None) is not None for task in app.tasks.values())
        main.lock_lease.is_wanted = has_options and bool(entry.answers)
        main.entry.report_routes_of(worker)
        remote_control.report_serves(app, main.entry.serves)
        remote_control.report_incarnation(app, settings.namespace, entry.incarnation)
        remote_control.give_up_replies(app)
        signals.task_revoked.connect(partial(on_revoked, main.shared), weak=False, dispatch_uid=__name__)
        signals.task_unknown.connect(main.subtasks.on_unknown_task, weak=False, dispatch_uid=__name__)

        def shutting_down(**_: object) -> None:
            main.entry.takes_no_more()
            directory.announce_shutdown()

        signals.worker_shutting_down.connect(shutting_down, weak=False, dispatch_uid=__name__)

    def include(self, worker: Any) -> bool:
        worker.steps.insert(0, self)
        return True

    def start(self, worker: Any) -> None:
        """Guard the tasks that a later boot step has added, and all that are added while the worker runs."""
        wrap = partial(wrap_tasks, worker.app, self._guard, getattr(worker, _MAIN))
        wrap()
        look_at_tasks = worker.consumer.update_strategies

        # Celery calls `update_strategies` after it has added tasks, for example for
        # `control.pool_restart(modules=…)`.
        def guard_them_first() -> None:
            wrap()
            look_at_tasks()

        worker.consumer.update_strategies = guard_them_first
        if self._is_prefork:
            _add_waiting_room(worker)
        allow_forks_beside_threads()
        if self._forks:
            _share_memory_with_pool()

    def close(self, worker: Any) -> None:
        """Let resumable bodies end. Celery sends no `worker_shutting_down` for `control shutdown`."""
        getattr(worker, _MAIN).entry.takes_no_more()
        getattr(worker, _MAIN).shared.directory.announce_shutdown()

    def stop(self, worker: Any) -> None:
        signals.task_revoked.disconnect(dispatch_uid=__name__)
        signals.task_unknown.disconnect(dispatch_uid=__name__)
        signals.worker_shutting_down.disconnect(dispatch_uid=__name__)
        getattr(worker, _MAIN).stop()

    def terminate(self, worker: Any) -> None:
        self.stop(worker)


class KeepLease(bootsteps.StartStopStep):  # type: ignore[misc]
    """Starts MainProcess after the pool, so that the first pool processes are forked without its threads."""

    label = "Guard's lease"
    requires = ("celery.worker.components:Hub", "celery.worker.components:Pool")
    _timers: Sequence[Any] = ()
    _held: Sequence[GuardedRequest] = ()

    def start(self, worker: Any) -> None:
        hub = worker.hub
        main = getattr(worker, _MAIN)
        if hub is not None:
            compat.finish_reading_before_reset(hub)
        main.start(hub.call_soon if hub is not None else None)
        main.broker_calls.add(self_check(worker.app, main.shared))

    def close(self, worker: Any) -> None:
        """Note which runs the worker holds, because Celery forgets them when it stops consuming."""
        if worker.hub is not None:
            compat.finish_reading_results(worker.hub)
        self._held = [request for request in remote_control.held_requests() if not request.waits_in_line]
        if room := getattr(worker, _ROOM, None):
            room.close()

    def stop(self, worker: Any) -> None:
        """Requeue the waiting calls and runs. Celery would keep the runs until the last task has ended."""
        unpooled = [request for request in self._held if request.leave_pool()]
        unstarted = [
            request for request in unpooled if request.time_start is None and not request.acknowledged
        ]
        room: WaitingRoom | None = getattr(worker, _ROOM, None)
        if not (room and room.has_messages) and not (unstarted and worker_state.active_requests):
            return
        transport = worker.consumer.connection and worker.consumer.connection.transport
        if transport and transport.driver_type == "redis":
            # The worker's last BRPOP still waits in Redis, and would take a message straight back.
            time.sleep((transport.polling_interval or _BRPOP_S) + _BRPOP_S / 2)
        for request in unstarted:
            # Do not use `request.reject`, which leaves the work to an event loop that has ended.
            # If the broker is unreachable, the leading beat sends the run again.
            with suppress(*worker.consumer.connection_errors):
                request.message.requeue()
        if room:
            room.hand_back()

    def terminate(self, worker: Any) -> None:
        """Requeue the waiting calls at a cold shutdown too. Celery knows only those that it has counted."""
        if room := getattr(worker, _ROOM, None):
            room.hand_back()

    def register_with_event_loop(self, worker: Any, hub: Any) -> None:
        """Keep noting that the event loop runs, and let Celery soon notice a killed pool process."""
        # An earlier connection to the broker may have left its timers.
        for timer in self._timers:
            timer.cancel()
        entry = getattr(worker, _MAIN).entry
        entry.note_loop_runs()
        timers = [hub.call_repeatedly(_LOOP_RUNS_S, entry.note_loop_runs)]
        # When the pool hears that a process died, the exit status is not there yet. By itself the pool would
        # look again after up to five seconds, so make it look more often.
        if maintain := getattr(worker.pool, "maintain_pool", None):
            timers.append(hub.call_repeatedly(_MAINTAIN_S, maintain))
        self._timers = timers
        if room := getattr(worker, _ROOM, None):
            room.open(hub)
