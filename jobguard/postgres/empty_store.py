"""Answer a read as an empty store would, so that a process which only reads need not create the schema."""

from collections.abc import Callable
from typing import Any

import msgspec

from jobguard.errors import ServerError
from jobguard.postgres.neighbours import Neighbours
from jobguard.postgres.requests import SqlRequest
from jobguard.postgres.schema import InstalledSchema

# The header has no cluster id, because there is no cluster yet.
_HEADER = {"member_id": 1, "revision": 1, "raft_term": 1}
_NO_SCHEMA = (
    "this database has no schema jobguard: no beat or worker has used it yet, or it is being restored"
)


def is_plain_read(request: SqlRequest) -> bool:
    if request.txn:
        txn = request.txn.txn
        return not txn.compare and all(op.request_range is not None for op in txn.success)
    return request.kind in ("range", "watch", "list", "status")


def empty_answer(
    request: SqlRequest, installed: InstalledSchema, neighbours: Callable[[], Neighbours]
) -> bytes:
    """Return what the SQL function `answer` would. Raises ServerError for a request that is no plain read."""
    if not is_plain_read(request):
        raise ServerError(9, _NO_SCHEMA)
    answer: dict[str, Any] = {}
    if request.txn:
        # Each read is either a get or a step.
        reads = len(request.txn.txn.success)
        answer = {"began": 1, "taken": [1], "written": [], "got": [None] * reads}
        answer["answers"] = [{"count": 0}] * reads
    elif request.kind == "status":
        answer = {"version": installed.server_version, "leader": 1, "neighbours": neighbours()}
    return msgspec.json.encode(answer | {"header": _HEADER, "now": installed.now})
