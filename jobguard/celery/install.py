"""Switch jobguard on for a Celery app: by the setting `jobguard_enabled`, or by `jobguard.install(app)`.

Both let the app's workers guard its tasks. Nothing happens until a worker boots. Then every task is guarded,
or the worker refuses to start.

The setting also puts jobguard in charge of every beat. Without it, a beat that uses another scheduler than
jobguard's stops when a jobguard beat sends the same jobs. So no job is sent twice for long.

Invariant: this module imports nothing that only a worker or a beat needs, because web processes and every
`celery` command load it, too. So it names the boot steps as text.
"""

import os
import re
import signal
import time
from importlib import import_module
from threading import Thread
from typing import Any

from celery import Celery, signals
from celery.app import utils
from celery.utils.log import get_logger

STEPS = frozenset(("jobguard.celery.worker.boot:GuardTasks", "jobguard.celery.worker.boot:KeepLease"))

_SPAWNED = "jobguard.celery.spawned"
_PARENT_LOOK_S = 1.0
_SECRET_SETTINGS = "|JOBGUARD_(?:NOTIFY|WEBHOOK|HEARTBEAT|ENDPOINTS)"

# Celery registers its own tasks by an import that it never uses, which PYTHON_LAZY_IMPORTS=all leaves out.
import_module("celery.app.builtins")


def install(app: Celery) -> None:
    """Guard the tasks of `app` in every worker that boots with it. A second call changes nothing."""
    app.steps["worker"].update(STEPS)
    obey_setting()
    signals.worker_init.connect(_refuse_windows, weak=False, dispatch_uid=f"{__name__}.windows")
    signals.beat_init.connect(_on_beat_init, weak=False, dispatch_uid=__name__)
    signals.beat_embedded_init.connect(_end_with_worker, weak=False, dispatch_uid=__name__)
    guard_if_spawned()


def guard_if_spawned() -> None:
    """Guard the tasks of this process, if a guarded worker has spawned it for its pool."""
    # The worker's main process sets this variable. Celery's own FORKED_BY_MULTIPROCESSING may come too late:
    # where billiard spawns by itself, as on macOS, a pool process sets that after it has loaded the app.
    if "JOBGUARD_WORKER_DIRECTORY_AT" in os.environ:
        from jobguard.celery.worker import boot

        boot.guard_if_spawned()


def obey_setting() -> None:
    """Switch jobguard on for each app that has `jobguard_enabled`, when a worker or a beat starts with it."""
    # The secrets are hidden even for an app that has jobguard off.
    hide_secret_settings()
    signals.import_modules.connect(_on_import_modules, weak=False, dispatch_uid=__name__)


def _is_enabled(app: Celery) -> bool:
    from jobguard.celery.compat import in_one_sentence
    from jobguard.settings import is_enabled

    with in_one_sentence():
        return is_enabled(app)


def _on_import_modules(sender: Celery, **_: object) -> None:
    if _is_enabled(sender):
        from jobguard.celery.kept_scheduler.service import serve_beats

        install(sender)
        serve_beats()
        signals.worker_init.connect(_on_worker_init, weak=False, dispatch_uid=__name__)
    else:
        # The warning waits for these signals, because the log is not set up yet.
        for started in (signals.worker_ready, signals.beat_init):
            started.connect(_warn_of_typo, weak=False, dispatch_uid=f"{__name__}.typo")


def _warn_of_typo(sender: Any, **_: object) -> None:
    """Warn of a misspelt setting if jobguard is off, because that may be why. If it is on, it refuses one."""
    from jobguard.settings import typo_that_left_it_off

    if not sender.app.steps["worker"] >= STEPS and (wrong := typo_that_left_it_off(sender.app)):
        get_logger(__name__).warning("jobguard is not switched on, and has found an %s", wrong)


def _refuse_windows(sender: Any, **_: object) -> None:
    """End a guarded worker before it loads our boot steps, which cannot be imported on Windows."""
    from jobguard.system.posix import IS_POSIX, NEEDS_POSIX

    if not IS_POSIX and sender.app.steps["worker"] >= STEPS:
        raise SystemExit(f"jobguard: {NEEDS_POSIX}")


def _on_worker_init(sender: Any, **_: object) -> None:
    if _is_enabled(sender.app):
        # A pool process that is spawned and not forked loads no entry point, but it imports what this names.
        sender.app.conf.include = (*sender.app.conf.include, _SPAWNED)


def _on_beat_init(sender: Any, **_: object) -> None:
    from jobguard.celery.log_output import ensure_output

    ensure_output()
    if _is_enabled(sender.app):
        from jobguard.celery.kept_scheduler.service import GuardedService

        if not isinstance(sender, GuardedService):
            raise SystemExit(
                "jobguard: this beat was started in a way that jobguard does not support: use celery beat "
                "or celery worker -B"
            )
    elif sender.app.steps["worker"] >= STEPS:
        from jobguard.celery.stock_beat import end_when_replaced

        end_when_replaced(sender)


def _end_with_worker(**_: object) -> None:
    """End the beat of `celery worker -B` if its worker is killed. It would keep running with the old code."""

    def watch(worker: int) -> None:
        while os.getppid() == worker:
            time.sleep(_PARENT_LOOK_S)
        os.kill(os.getpid(), signal.SIGTERM)

    Thread(target=watch, args=(os.getppid(),), name="jobguard-worker-watch", daemon=True).start()


def hide_secret_settings() -> None:
    """Keep our secret URLs out of `celery report`, `celery inspect conf` and Flower."""
    # Celery masks a setting only if its name has a word such as SECRET or TOKEN.
    hidden = utils.HIDDEN_SETTINGS
    if _SECRET_SETTINGS not in hidden.pattern:
        utils.HIDDEN_SETTINGS = re.compile(hidden.pattern + _SECRET_SETTINGS, hidden.flags)
