"""Messages survive protobuf, and bytes that are no message are rejected."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.grpc.protobuf import CALLS, MalformedMessage, decode, encode, field_numbers

INT64 = st.integers(-(2**63), 2**63 - 1).map(int64)

# The numbers of the fields in etcd's .proto files.
FIELD_NUMBERS: dict[type[wire.Message], dict[str, int]] = {
    wire.Message: {},
    wire.ResponseHeader: {"cluster_id": 1, "member_id": 2, "revision": 3, "raft_term": 4},
    wire.Response: {"header": 1},
    wire.KeyValue: {
        "key": 1,
        "create_revision": 2,
        "mod_revision": 3,
        "version": 4,
        "value": 5,
        "lease": 6,
    },
    # --- kv
    wire.RangeRequest: {
        "key": 1,
        "range_end": 2,
        "limit": 3,
        "revision": 4,
        "sort_order": 5,
        "sort_target": 6,
        "serializable": 7,
        "keys_only": 8,
        "count_only": 9,
        "min_mod_revision": 10,
        "max_mod_revision": 11,
        "min_create_revision": 12,
        "max_create_revision": 13,
    },
    wire.RangeResponse: {"header": 1, "kvs": 2, "more": 3, "count": 4},
    wire.PutRequest: {"key": 1, "value": 2, "lease": 3, "prev_kv": 4, "ignore_value": 5, "ignore_lease": 6},
    wire.PutResponse: {"header": 1, "prev_kv": 2},
    wire.DeleteRangeRequest: {"key": 1, "range_end": 2, "prev_kv": 3},
    wire.DeleteRangeResponse: {"header": 1, "deleted": 2, "prev_kvs": 3},
    wire.Compare: {
        "result": 1,
        "target": 2,
        "key": 3,
        "version": 4,
        "create_revision": 5,
        "mod_revision": 6,
        "value": 7,
        "lease": 8,
        "range_end": 64,
    },
    wire.RequestOp: {"request_range": 1, "request_put": 2, "request_delete_range": 3, "request_txn": 4},
    wire.ResponseOp: {"response_range": 1, "response_put": 2, "response_delete_range": 3, "response_txn": 4},
    wire.TxnRequest: {"compare": 1, "success": 2, "failure": 3},
    wire.TxnResponse: {"header": 1, "succeeded": 2, "responses": 3},
    wire.CompactionRequest: {"revision": 1, "physical": 2},
    # --- watch
    wire.WatchCreateRequest: {
        "key": 1,
        "range_end": 2,
        "start_revision": 3,
        "progress_notify": 4,
        "filters": 5,
        "prev_kv": 6,
        "watch_id": 7,
        "fragment": 8,
    },
    wire.WatchCancelRequest: {"watch_id": 1},
    wire.WatchRequest: {"create_request": 1, "cancel_request": 2, "progress_request": 3},
    wire.Event: {"type": 1, "kv": 2, "prev_kv": 3},
    wire.WatchResponse: {
        "header": 1,
        "watch_id": 2,
        "created": 3,
        "canceled": 4,
        "compact_revision": 5,
        "cancel_reason": 6,
        "fragment": 7,
        "events": 11,
    },
    # --- lease
    wire.LeaseGrantRequest: {"TTL": 1, "ID": 2},
    wire.LeaseGrantResponse: {"header": 1, "ID": 2, "TTL": 3, "error": 4},
    wire.LeaseRevokeRequest: {"ID": 1},
    wire.LeaseKeepAliveRequest: {"ID": 1},
    wire.LeaseKeepAliveResponse: {"header": 1, "ID": 2, "TTL": 3},
    wire.LeaseTimeToLiveRequest: {"ID": 1, "keys": 2},
    wire.LeaseTimeToLiveResponse: {"header": 1, "ID": 2, "TTL": 3, "grantedTTL": 4, "keys": 5},
    wire.LeaseStatus: {"ID": 1},
    wire.LeaseLeasesResponse: {"header": 1, "leases": 2},
    # --- cluster and maintenance
    wire.Member: {"ID": 1, "name": 2, "peerURLs": 3, "clientURLs": 4, "isLearner": 5},
    wire.MemberListRequest: {"linearizable": 1},
    wire.MemberListResponse: {"header": 1, "members": 2},
    wire.MemberAddRequest: {"peerURLs": 1, "isLearner": 2},
    wire.MemberAddResponse: {"header": 1, "member": 2, "members": 3},
    wire.MemberRemoveRequest: {"ID": 1},
    wire.MemberPromoteRequest: {"ID": 1},
    wire.MemberUpdateRequest: {"ID": 1, "peerURLs": 2},
    wire.MemberChangeResponse: {"header": 1, "members": 2},
    wire.MoveLeaderRequest: {"targetID": 1},
    wire.AlarmRequest: {"action": 1, "memberID": 2, "alarm": 3},
    wire.AlarmMember: {"memberID": 1, "alarm": 2},
    wire.AlarmResponse: {"header": 1, "alarms": 2},
    wire.SnapshotResponse: {"header": 1, "remaining_bytes": 2, "blob": 3},
    wire.HashKVRequest: {"revision": 1},
    wire.HashKVResponse: {"header": 1, "hash": 2, "compact_revision": 3, "hash_revision": 4},
    wire.StatusResponse: {
        "header": 1,
        "version": 2,
        "dbSize": 3,
        "leader": 4,
        "raftIndex": 5,
        "raftTerm": 6,
        "raftAppliedIndex": 7,
        "errors": 8,
        "dbSizeInUse": 9,
        "isLearner": 10,
    },
    wire.HashResponse: {"header": 1, "hash": 2},
    wire.DowngradeRequest: {"action": 1, "version": 2},
    # --- auth
    wire.AuthStatusResponse: {"header": 1, "enabled": 2, "authRevision": 3},
    wire.AuthenticateRequest: {"name": 1, "password": 2},
    wire.AuthenticateResponse: {"header": 1, "token": 2},
    wire.UserAddOptions: {"no_password": 1},
    wire.UserAddRequest: {"name": 1, "password": 2, "options": 3},
    wire.UserRequest: {"name": 1},
    wire.UserGetResponse: {"header": 1, "roles": 2},
    wire.UserListResponse: {"header": 1, "users": 2},
    wire.UserChangePasswordRequest: {"name": 1, "password": 2, "hashedPassword": 3},
    wire.UserGrantRoleRequest: {"user": 1, "role": 2},
    wire.UserRevokeRoleRequest: {"name": 1, "role": 2},
    wire.RoleAddRequest: {"name": 1},
    wire.RoleRequest: {"role": 1},
    wire.Permission: {"permType": 1, "key": 2, "range_end": 3},
    wire.RoleGetResponse: {"header": 1, "perm": 2},
    wire.RoleListResponse: {"header": 1, "roles": 2},
    wire.RoleGrantPermissionRequest: {"name": 1, "perm": 2},
    wire.RoleRevokePermissionRequest: {"role": 1, "key": 2, "range_end": 3},
    # --- lock and election
    wire.LockRequest: {"name": 1, "lease": 2},
    wire.LockResponse: {"header": 1, "key": 2},
    wire.UnlockRequest: {"key": 1},
    wire.LeaderKey: {"name": 1, "key": 2, "rev": 3, "lease": 4},
    wire.CampaignRequest: {"name": 1, "lease": 2, "value": 3},
    wire.CampaignResponse: {"header": 1, "leader": 2},
    wire.ProclaimRequest: {"leader": 1, "value": 2},
    wire.ResignRequest: {"leader": 1},
    wire.LeaderRequest: {"name": 1},
    wire.LeaderResponse: {"header": 1, "kv": 2},
}


@given(st.binary(), INT64, st.booleans())
def test_a_message_comes_back_as_it_was(data: bytes, number: wire.Int64, flag: bool) -> None:
    put = wire.PutRequest(key=data, lease=number, prev_kv=flag)
    compare = wire.Compare(target=3, key=data, value=data, range_end=b"far field")
    nested = wire.RequestOp(request_txn=wire.TxnRequest(success=(wire.RequestOp(request_put=put),)))
    txn = wire.TxnRequest(compare=(compare, compare), success=(nested,), failure=(wire.RequestOp(),))
    assert decode(encode(txn), wire.TxnRequest) == txn


def test_enums_are_numbers() -> None:
    deleted = wire.Event(type="DELETE", kv=wire.KeyValue(key=b"k"))
    assert encode(deleted) == b"\x08\x01\x12\x03\x0a\x01k"
    assert encode(wire.AlarmMember(alarm="NOSPACE")) == b"\x10\x01"


@pytest.mark.parametrize("body", [b"\x2a\x02\x00\x01", b"\x28\x00\x28\x01"])
def test_repeated_numbers_may_be_packed(body: bytes) -> None:
    assert decode(body, wire.WatchCreateRequest).filters == (0, 1)


def test_unknown_fields_are_ignored() -> None:
    new = b"\xf8\x01\x05\xfa\x01\x01x\xfd\x01abcd\xf9\x01abcdefgh"
    assert decode(new + b"\x0a\x01k", wire.PutRequest) == wire.PutRequest(key=b"k")


@given(st.binary(), st.sampled_from(sorted(CALLS)))
def test_any_bytes_are_a_message_or_malformed(data: bytes, method: str) -> None:
    with contextlib.suppress(MalformedMessage):
        decode(data, CALLS[method].request)


def test_fields_have_the_numbers_that_etcd_gives_them() -> None:
    """The numbers follow from the order of the fields in `wire`, so this fails if that order changes."""
    assert {kind for call in CALLS.values() for kind in (call.request, call.response)} <= FIELD_NUMBERS.keys()
    assert {message: field_numbers(message) for message in FIELD_NUMBERS} == FIELD_NUMBERS
