"""Answer a read as an empty store would, so that a command which only reads need not create the schema."""

from collections.abc import Callable
from typing import Any

import msgspec

from jobguard.errors import ServerError
from jobguard.etcd import wire
from jobguard.postgres.neighbours import Neighbours
from jobguard.postgres.requests import Request
from jobguard.postgres.schema import Installed

_HEADER = {"member_id": 1, "revision": 1, "raft_term": 1}  # it belongs to no cluster yet
_NO_SCHEMA = (
    "this database has no schema jobguard: no beat or worker has used it yet, or it is being restored"
)


def empty_answer(request: Request, found: Installed, neighbours: Callable[[], Neighbours]) -> bytes:
    """Return what the SQL function `answer` would. Raises ServerError for a request that is no plain read."""
    answer: dict[str, Any]
    match request.kind:
        case "range" | "watch" | "list":
            answer = {}
        case "txn" if request.txn:
            answer = _txn(request.txn.txn)
        case "status":
            answer = {"version": found.server_version, "leader": 1, "neighbours": neighbours()}
        case _:
            raise ServerError(9, _NO_SCHEMA)
    return msgspec.json.encode(answer | {"header": _HEADER, "now": found.now})


def _txn(txn: wire.TxnRequest) -> dict[str, Any]:
    if txn.compare or any(op.request_range is None for op in txn.success):
        raise ServerError(9, _NO_SCHEMA)
    reads = len(txn.success)  # each is either a get or a step
    return {"began": 1, "taken": [1], "written": [], "got": [None] * reads, "answers": [{"count": 0}] * reads}
