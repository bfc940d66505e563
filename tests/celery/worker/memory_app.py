"""The app of the worker tests, with objects that only the garbage collector can free."""

import atexit
import gc
import os
import threading
import warnings
import weakref

from tests.celery.worker_app import JOURNAL, app, note

# This would make a fork raise in a process with threads.
warnings.filterwarnings("error", "This process .* is multi-threaded")


class Cycle:
    def __init__(self) -> None:
        self.itself = self


class Farewell(Cycle):
    """Writes a file when the process that made it finalizes it."""

    def __init__(self) -> None:
        super().__init__()
        self.path, self.pid = os.fsencode(JOURNAL.with_name("farewell")), os.getpid()

    def __del__(self, getpid=os.getpid, mkdir=os.mkdir) -> None:  # type: ignore[no-untyped-def]
        if getpid() == self.pid:
            mkdir(self.path)


LOADED = Farewell()


@atexit.register
def wait_for_threads() -> None:
    """Let the stopped threads end. One that is slow would keep the app alive, see docs/celery.md."""
    for thread in threading.enumerate():
        if thread.daemon:
            thread.join(10)


@app.task(name="look_at_memory")
def look_at_memory() -> None:
    garbage = weakref.ref(Cycle())
    gc.collect()
    note("looked", visited=any(each is LOADED for each in gc.get_objects()), freed=garbage() is None)
