"""A test process always finds free ports."""

import socket
from contextlib import ExitStack

from tests.harness.ports import free_ports


def test_a_process_whose_span_is_used_up_takes_another() -> None:
    with ExitStack() as servers:
        for _ in range(110):
            first, second = free_ports(2)
            assert second == first + 1
            servers.enter_context(socket.create_server(("127.0.0.1", first)))
