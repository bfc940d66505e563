"""`jobguard workers`: show which workers are there, and what each of them does."""

from jobguard import observe
from jobguard.cli.command import Invocation, command, print_table, utc

_QUEUES_MAX = 4


@command(epilog="Example: jobguard workers -o json")
def workers(call: Invocation) -> None:
    """List the guarded workers, and what each is running.

    Workers without jobguard are not listed. `-o json` has all the queues of each worker.
    """
    page = observe.workers(call.client, stale=call.stale)
    rows = [
        (
            each.worker,
            f"{each.host} pid {each.pid}",
            utc(each.since),
            "none, shutting down" if each.shutting_down else _queues(each.queues),
            f"{each.concurrency or 'any'}{', all busy' * each.full}",
            ", ".join(lock.name for lock in each.holds) or "none",
        )
        for each in page.items
    ]
    heads = ("WORKER", "PROCESS", "CONNECTED SINCE", "QUEUES", "CAPACITY", "GUARDED TASKS")
    call.answer(page, lambda: print_table(heads, rows, "No worker with jobguard is connected."))


def _queues(names: list[str] | None) -> str:
    if names is None:
        return "unknown"
    more = f" and {len(names) - _QUEUES_MAX} more" if len(names) > _QUEUES_MAX else ""
    return ",".join(names[:_QUEUES_MAX]) + more or "none"
