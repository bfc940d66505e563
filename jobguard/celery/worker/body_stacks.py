"""Find the stack of a body that runs in this worker, in whichever pool, for an operator who asks."""

from jobguard.celery.task.body_stack import stack_here
from jobguard.celery.task.shared_files import WorkerDirectory
from jobguard.host.stacks import Call, read_stack


def stack_of(directory: WorkerDirectory, nonce: str) -> list[Call] | None:
    """Return the calls of a body, or None if this worker has no claim with this nonce."""
    pid = _process_with(directory, nonce)
    if pid is None:
        return stack_here(nonce)
    calls = read_stack(*directory.stack_files(pid))
    return calls if _process_with(directory, nonce) == pid else []  # else they may be those of its next task


def _process_with(directory: WorkerDirectory, nonce: str) -> int | None:
    return next((pid for pid, each in directory.reports().items() if each.nonce == nonce), None)
