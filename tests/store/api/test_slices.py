"""Large answers are encoded in slices, so that other tasks on the loop get turns."""

import asyncio
import json
from collections.abc import Awaitable

import pytest

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard_store.api import responses
from jobguard_store.machine.results import ChangeEvent, DeleteResult, RangeResult, Record, TxnResult
from tests.harness.api_requests import DELETE, RANGE, TXN, delete, put_op, range_, range_op, txn
from tests.harness.gateway import Gateway, b64

HEAD = wire.ResponseHeader(revision=int64(9))
RECORDS = [Record(b"key-%06d" % number, b"v" * 20, 2, 3, 2, 0) for number in range(20_000)]
LARGE = [Record(b"large-%d" % number, b"v" * 100_000, 2, 3, 2, 0) for number in range(40)]


def turns_while[T](work: Awaitable[T]) -> tuple[T, int]:
    """Run `work`. Returns its result, and how many turns another task on the loop had meanwhile."""

    async def measured() -> tuple[T, int]:
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        task = asyncio.create_task(other())
        result = await work
        task.cancel()
        return result, turns

    return asyncio.run(measured())


def joined(body: responses.Body) -> bytes:
    return body if isinstance(body, bytes) else b"".join(body)


@pytest.mark.covers("S13")
def test_a_large_range_is_encoded_in_slices() -> None:
    body, turns = turns_while(responses.range_body(HEAD, RangeResult(9, RECORDS, len(RECORDS), True)))
    assert turns >= len(RECORDS) // responses.SLICE_RECORDS
    document = json.loads(joined(body))
    assert [pair["key"] for pair in document["kvs"]] == [b64(record.key) for record in RECORDS]
    assert list(document) == ["header", "kvs", "more", "count"]
    assert not isinstance(body, bytes)
    assert max(map(len, body)) < 64 * 1024


def test_large_values_make_small_slices() -> None:
    body, turns = turns_while(responses.range_body(HEAD, RangeResult(9, LARGE, len(LARGE))))
    assert turns >= len(LARGE) // 2
    assert len(json.loads(joined(body))["kvs"]) == len(LARGE)


@pytest.mark.slow
def test_answers_to_deletions_txns_and_watches_are_encoded_in_slices() -> None:
    deleted = DeleteResult(9, len(RECORDS), tuple(RECORDS))
    body, turns = turns_while(responses.delete_body(HEAD, deleted))
    assert turns >= len(RECORDS) // responses.SLICE_RECORDS
    assert list(json.loads(joined(body))) == ["header", "deleted", "prev_kvs"]

    nested = TxnResult(True, (RangeResult(9, RECORDS, len(RECORDS)), TxnResult(False, (deleted,))))
    body, turns = turns_while(responses.txn_body(HEAD, nested))
    assert turns >= 2 * len(RECORDS) // responses.SLICE_RECORDS
    document = json.loads(joined(body))
    assert len(document["responses"][0]["response_range"]["kvs"]) == len(RECORDS)
    inner = document["responses"][1]["response_txn"]["responses"][0]["response_delete_range"]
    assert len(inner["prev_kvs"]) == len(RECORDS)

    changes = [ChangeEvent(record, None) for record in RECORDS]
    line, turns = turns_while(responses.watch_body(wire.WatchResponse(header=HEAD), changes, prev_kv=False))
    assert turns >= len(RECORDS) // responses.SLICE_RECORDS
    assert len(json.loads(line)["events"]) == len(RECORDS)


def test_sliced_and_whole_answers_look_the_same() -> None:
    for records in (
        [],
        RECORDS[:1],
        RECORDS[: responses.SLICE_RECORDS],
        RECORDS[: responses.SLICE_RECORDS + 1],
    ):
        for more in (False, True):
            result = RangeResult(9, records, len(records), more)
            whole = wire.encode(
                wire.RangeResponse(
                    header=HEAD,
                    kvs=tuple(map(responses.key_value, records)),
                    more=more,
                    count=int64(len(records)),
                )
            )
            body, _ = turns_while(responses.range_body(HEAD, result))
            assert joined(body) == whole


@pytest.mark.slow
def test_ten_thousand_keys_over_the_wire(gateway: Gateway) -> None:
    for start in range(0, 10_000, 100):
        gateway.ok(TXN, txn(*(put_op(f"k{start + number:05d}", "v" * 50) for number in range(100))))
    answer = gateway.post(RANGE, range_("k", "l"))
    assert int(answer.headers["content-length"]) == len(answer.body) > 1_000_000
    assert answer.json["count"] == "10000"
    assert [pair["key"] for pair in answer.json["kvs"]] == [b64(f"k{number:05d}") for number in range(10_000)]
    twice = gateway.ok(TXN, txn(range_op("k", "l"), range_op("k", "l", count_only=True)))
    assert len(twice["responses"][0]["response_range"]["kvs"]) == 10_000
    gone = gateway.ok(DELETE, delete("k", "l", prev_kv=True))
    assert len(gone["prev_kvs"]) == 10_000
