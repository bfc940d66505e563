"""Find the stack of a body that runs in this worker, in whichever pool, for an operator who asks."""

from jobguard.celery.task.body_stack import stack_here
from jobguard.celery.task.stopping import StoppableBody
from jobguard.celery.task.worker_directory import WorkerDirectory
from jobguard.host.stacks import Call, read_stacks

_ENTRY = StoppableBody.call.__code__


def stack_of(directory: WorkerDirectory, nonce: str) -> list[Call] | None:
    """Return the calls of a body, or None if this worker has no claim with this nonce."""
    pid = _process_with(directory, nonce)
    return stack_here(nonce) if pid is None else _in_pool_process(directory, pid, nonce)


def _process_with(directory: WorkerDirectory, nonce: str) -> int | None:
    return next((pid for pid, each in directory.reports().items() if each.nonce == nonce), None)


def _in_pool_process(directory: WorkerDirectory, pid: int, nonce: str) -> list[Call]:
    threads = read_stacks(pid, *directory.stack_files(pid))
    if _process_with(directory, nonce) != pid:  # these may be the stacks of its next task
        return []
    for calls in threads:
        for at, call in enumerate(calls):
            if (call.file, call.function) == (_ENTRY.co_filename, _ENTRY.co_name):
                return calls[at:]
    return threads[0] if threads else []  # a deep stack lacks its first calls
