"""Scheduled Celery jobs that start once, on any number of hosts; and distributed locks and elections.

    app.conf.jobguard_enabled = True
    app.conf.jobguard_endpoints = ["http://10.0.0.1:2379", "http://10.0.0.2:2379", "http://10.0.0.3:2379"]

The public API is the `__all__` of this package and of these modules, as listed in docs/api.md:

    apscheduler  client  errors  fencing.django  fencing.redis  fencing.sqlalchemy  once  schedules  testing

Every other module is internal. Import `Lock`, `Config` and the like from `jobguard` itself.

Each name is loaded at its first use, so neither a program that only takes a lock nor the store's server loads
Celery.

PYTEST_DONT_REWRITE keeps pytest from warning if a program imports this package before it starts pytest.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from jobguard.system import inheritance as _inheritance

if TYPE_CHECKING:
    from jobguard.body.current import Held, ParentRun, Run, current, held
    from jobguard.celery.at import at
    from jobguard.celery.cron import cron
    from jobguard.celery.install import install
    from jobguard.celery.task.subtasks import parent_run
    from jobguard.client import Client
    from jobguard.client import shared as client
    from jobguard.config import Config
    from jobguard.election import Election
    from jobguard.errors import (
        Compacted,
        ConfigurationError,
        Fenced,
        JobguardError,
        LeaseExpired,
        LockLost,
        NotAcquired,
        NotGuarded,
        NotHolder,
        OutcomeUnknown,
        ServerError,
        Skipped,
        Unavailable,
        WrongCluster,
    )
    from jobguard.lock import Lock, holders
    from jobguard.mirror import Mirror
    from jobguard.semaphore import Semaphore
    from jobguard.session import Session, State
    from jobguard.settings import Settings
    from jobguard.typed_config import TypedConfig
    from jobguard.watch import Watch

__all__ = [
    "Client",
    "Compacted",
    "Config",
    "ConfigurationError",
    "Election",
    "Fenced",
    "Held",
    "JobguardError",
    "LeaseExpired",
    "Lock",
    "LockLost",
    "Mirror",
    "NotAcquired",
    "NotGuarded",
    "NotHolder",
    "OutcomeUnknown",
    "ParentRun",
    "Run",
    "Semaphore",
    "ServerError",
    "Session",
    "Settings",
    "Skipped",
    "State",
    "TypedConfig",
    "Unavailable",
    "Watch",
    "WrongCluster",
    "at",
    "client",
    "cron",
    "current",
    "held",
    "holders",
    "install",
    "parent_run",
]

_HOME = {
    "celery.at": ("at",),
    "celery.cron": ("cron",),
    "body.current": ("Held", "ParentRun", "Run", "current", "held"),
    "celery.task.subtasks": ("parent_run",),
    "celery.install": ("install",),
    "client": ("Client",),
    "config": ("Config",),
    "election": ("Election",),
    "errors": (
        *("Compacted", "ConfigurationError", "Fenced", "JobguardError", "LeaseExpired", "LockLost"),
        *("NotAcquired", "NotGuarded", "NotHolder", "OutcomeUnknown"),
        *("ServerError", "Skipped", "Unavailable", "WrongCluster"),
    ),
    "lock": ("Lock", "holders"),
    "semaphore": ("Semaphore",),
    "session": ("Session", "State"),
    "settings": ("Settings",),
    "mirror": ("Mirror",),
    "typed_config": ("TypedConfig",),
    "watch": ("Watch",),
}
_MODULE = {name: f"jobguard.{module}" for module, names in _HOME.items() for name in names}


def _load(name: str) -> object:
    # Return the module, which can be called. Importing it would bind this name to the module anyway.
    if name == "client":
        return import_module("jobguard.client")
    if name in _MODULE:
        return getattr(import_module(_MODULE[name]), name)
    raise AttributeError(f"module 'jobguard' has no attribute {name!r}")


# With this function, a type checker would accept any name, also a misspelt one.
if not TYPE_CHECKING:
    __getattr__ = _load


# A program may start its pool before it uses any name, or may take its locks only in the pool.
_inheritance.pass_on("jobguard.settings", "store_for_child")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__} - {"TYPE_CHECKING", "import_module"})
