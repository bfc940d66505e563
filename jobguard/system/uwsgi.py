"""What differs under uWSGI, which loads a site once, and then forks its workers in C.

It does not wait for the GIL before a fork. If one of our threads has the GIL or waits for it, the new worker
hangs forever. Workers are replaced at any time, so the process that loads the site should keep no thread.

With the option py-call-uwsgi-fork-hooks, it forks as Python does, and needs none of this care.
"""

import os
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

_IMPORTED_BY = os.getpid()
_in_workers: set[Callable[[], None]] = set()


def _server() -> Any:
    """Return the module that uWSGI gives its sites, or None in any other program."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") else None


def is_server() -> bool:
    return _server() is not None


def is_master() -> bool:
    server = _server()
    return server is not None and os.getpid() == server.masterpid()


def is_loading_site() -> bool:
    """Whether the caller is loading a site from which uWSGI will fork its workers without Python's hooks."""
    server = _server()
    if server is None or server.worker_id() != 0 or _calls_fork_hooks(server):
        return False
    # Mules and spoolers have no worker id either. Without a master, `masterpid` is 0.
    will_fork = os.getpid() == (server.masterpid() or _IMPORTED_BY)
    return will_fork and threading.current_thread() is threading.main_thread()


def _calls_fork_hooks(server: Any) -> bool:
    # An option that is given twice is a list.
    given = server.opt.get("py-call-uwsgi-fork-hooks", b"false")
    last = given[-1] if isinstance(given, list) else given
    return last is True or last.lower() not in (b"false", b"off", b"no", b"0")


def will_patch_for_gevent() -> bool:
    """Whether uWSGI has gevent patch each worker, which it does only after the worker's hooks."""
    return "gevent-monkey-patch" in _server().opt


def call_in_workers(function: Callable[[], None]) -> None:
    """Have each worker call `function` at its start, after the site's own hook."""
    server = _server()
    _in_workers.add(function)
    if not isinstance(server, _ModuleThatKeepsOurHook):
        server.__class__ = _ModuleThatKeepsOurHook
        server.post_fork_hook = getattr(server, "post_fork_hook", None)


class _ModuleThatKeepsOurHook(ModuleType):
    """uWSGI has only one hook, which a site may replace later. Importing `uwsgidecorators` does so."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, partial(_start_worker, value) if name == "post_fork_hook" else value)


def _start_worker(sites_hook: Callable[[], None] | None) -> None:
    try:
        if sites_hook is not None:
            sites_hook()
    finally:
        for function in _in_workers:
            function()
