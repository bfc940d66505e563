"""A client that hands its requests to the simulated store as objects, which saves JSON and HTTP."""

from typing import Any

from jobguard.client import Client
from jobguard.etcd import wire
from jobguard_store.api import kv
from jobguard_store.machine.results import DeleteResult, PutResult, RangeResult, TxnResult
from jobguard_store.machine.txn import writes
from tests.simulation.fleet import store


class DirectClient(Client):
    def __init__(self, there: store.Store) -> None:
        super().__init__([store.URL])
        self._store = there

    def clock_offset(self) -> float:
        return 0.0

    def _post(self, path: str, request: Any, kind: Any, *how: Any) -> Any:
        machine = self._store.machine
        if path == "/v3/kv/range":
            result = machine.range(kv.range_command(request))
            return _range(result, self._header())
        if path != "/v3/kv/txn":
            return super()._post(path, request, kind, *how)
        command = kv.txn_command(request)
        if writes(command):
            return _txn(store._result(self._store.propose(command)).result, self._header())
        return _txn(machine.read_txn(command), self._header())

    def _header(self) -> wire.ResponseHeader:
        return wire.ResponseHeader(cluster_id=self._store.cluster_id, revision=self._store.machine.revision)


def _range(result: RangeResult, header: wire.ResponseHeader) -> wire.RangeResponse:
    """The store's records have the attributes of a `KeyValue`, so they need no copy."""
    return wire.RangeResponse(header=header, kvs=tuple(result.kvs), more=result.more, count=result.count)


def _txn(result: TxnResult, header: wire.ResponseHeader) -> wire.TxnResponse:
    responses = []
    for each in result.responses:
        if type(each) is RangeResult:
            responses.append(wire.ResponseOp(response_range=_range(each, header)))
        elif type(each) is PutResult:
            responses.append(wire.ResponseOp(response_put=wire.PutResponse(header=header)))
        elif type(each) is DeleteResult:
            deleted = wire.DeleteRangeResponse(header=header, deleted=each.deleted)
            responses.append(wire.ResponseOp(response_delete_range=deleted))
        else:
            responses.append(wire.ResponseOp(response_txn=_txn(each, header)))
    return wire.TxnResponse(header=header, succeeded=result.succeeded, responses=tuple(responses))
