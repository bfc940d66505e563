"""Messages survive protobuf, and bytes that are no message are rejected."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.grpc.protobuf import CALLS, FIELD_NUMBERS, MalformedMessage, decode, encode

INT64 = st.integers(-(2**63), 2**63 - 1).map(int64)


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


def test_fields_have_their_names_in_json() -> None:
    for message, numbers in FIELD_NUMBERS.items():
        assert set(numbers) == set(message.__struct_fields__) - {"jobguard", "jobguard_node", "backups"}, (
            message
        )
