"""Kill the programs of a stopped body once its pool process is gone, when no thread can start another.

Invariant: a program that is older than the body is spared, with all that it has started.
"""

import os
import signal

from jobguard.celery.task.shared_files import WorkerDirectory
from jobguard.celery.worker.reaper import is_running
from jobguard.hosts.command_watchdog import processes, signal_each

# A program may start another one just before it is killed, so we look again.
_ROUNDS = 20


def end_leftovers(directory: WorkerDirectory) -> None:
    for pid, _, began in directory.retiring():
        if not is_running(pid):
            for _round in range(_ROUNDS):
                if not (programs := _programs_since(pid, began)):
                    break
                signal_each(programs, signal.SIGKILL)
            directory.forget_retiring(pid)


def _programs_since(group: int, began: float) -> set[int]:
    members = [each for each in processes() if each.group == group and not each.is_zombie]
    # Some sandboxes give 0 as the start of every process.
    older = {each.pid for each in members if 0 < each.start_tick < int(began * os.sysconf("SC_CLK_TCK"))}
    while children := {each.pid for each in members if each.parent in older} - older:
        older |= children
    return {each.pid for each in members} - older
