"""Frames of HTTP/2, and a node that cannot serve gRPC."""

import pytest

from jobguard_store.api import grpc_clients
from tests.store.api.conftest import Inside

SETTINGS = b"\0\0\0\4\0\0\0\0\0"
PING = b"\0\0\x08\6\0\0\0\0\0" + b"12345678"
# POST, http, and a content type: as it is; in Huffman code; by its place in the client's table.
PLAIN = b"\x83\x86\x40\x0ccontent-type\x10application/grpc"


def headers(stream: int, block: bytes) -> bytes:
    return b"%b\1\4%b%b" % (len(block).to_bytes(3), stream.to_bytes(4), block)


def uninstall_grpcio(inside: Inside, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(grpc_clients, "find_spec", lambda _: None)
    patch.setattr(inside.server._api.grpc, "_process", None)
