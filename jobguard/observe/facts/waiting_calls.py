"""Show how many calls wait in the workers for each `limit`, and since when."""

from jobguard.client import Client
from jobguard.observe.reader import Reader
from jobguard.runs.records.waiting_calls import CallBacklog, WaitingCalls, added_up


def waiting_calls(
    client: Client, *, containing: str | None = None, arguments: bool = True, stale: bool = False
) -> list[CallBacklog]:
    """Return the keys for which calls wait, the largest backlog first.

    `arguments` says whether the caller may see, and search for, the task arguments in the names of keys.
    """
    records = Reader(client, stale).records("waiting-calls", WaitingCalls)
    stored = (backlog for record in records for backlog in record.backlogs)
    shown = stored if arguments else map(CallBacklog.without_arguments, stored)
    return added_up(backlog for backlog in shown if (containing or "").casefold() in backlog.name.casefold())
