"""Stopping a node, as its clients see it."""

import asyncio
import threading
from pathlib import Path

import pytest

from jobguard_store.api.server import bind
from jobguard_store.errors import StartupError
from tests.harness.api_requests import KEEPALIVE, PUT, WATCH, create, put
from tests.harness.clocks import HOUR_S
from tests.harness.gateway import Gateway
from tests.harness.patience import ANSWER_S, in_time
from tests.harness.stores import eventually
from tests.store.api.conftest import Inside


def test_a_stop_ends_streams_with_an_error_and_closes_idle_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard_store.api.server.STOP_GRACE_S", HOUR_S)  # it waits for none of them
    inside = Inside(tmp_path)
    with Gateway(inside.url) as idle:
        idle.put("k")
        stream = idle.stream(WATCH, create("k"))
        open_body = idle.stream(KEEPALIVE, {"ID": 1}, more=True)
        silent = idle.stream(WATCH, {})
        stream.result()
        open_body.result()
        eventually(lambda: inside.see(lambda: len(inside.server._api._streams)) == 3, what="all three")
        inside.stop()
        told = stream.next()["error"]
        assert (told["grpc_code"], told["http_code"]) == (14, 503)
        assert told["message"] == "etcdserver: server stopped"
        assert open_body.next()["error"]["message"] == "etcdserver: server stopped"
        for each in (stream, open_body):
            with pytest.raises(EOFError):
                each.next()
        silent.chunk()
        assert silent.status == 503
        with pytest.raises(OSError):
            idle.put("k")
        for each in (stream, open_body, silent):
            each.close()
    with pytest.raises(OSError, match="refused"):
        idle.put("k")


def test_a_busy_port_is_one_sentence(tmp_path: Path) -> None:
    first = Inside(tmp_path / "first")
    try:
        with pytest.raises(StartupError, match=r"--listen-client-urls http://\S+: [Aa]ddress already in use"):
            bind(first.config)
    finally:
        first.stop()


@pytest.mark.slow
def test_a_write_cut_short_by_the_nodes_stop_has_an_unknown_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may wait for a quorum, and be committed later by other members, so no definite error will do."""
    inside = Inside(tmp_path)
    under_way = threading.Event()

    async def never(command: object, caller: object) -> None:
        under_way.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(inside.node._replica, "propose", never)
    answers: list[tuple[int, int, str]] = []
    with Gateway(inside.url) as gateway:
        writer = threading.Thread(target=lambda: answers.append(gateway.post(PUT, put("k", "v")).error))
        writer.start()
        in_time(under_way.wait(ANSWER_S))
        inside.stop()
        writer.join(ANSWER_S)
    assert answers == [(503, 14, "etcdserver: request timed out")]
