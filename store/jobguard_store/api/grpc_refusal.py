"""Tell gRPC clients, such as etcdctl, why this store does not speak gRPC with them.

They speak HTTP/2, and some, such as `etcdctl watch`, wait forever if they get no answer in HTTP/2. So this
module ends each call with the status UNIMPLEMENTED and a sentence. Other HTTP/2 clients are told to use
HTTP/1.1, which curl then does.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# A frame of HTTP/2 (RFC 9113) has a head with the payload's length, type, flags and stream; then the payload.
_HEAD = struct.Struct(">BHBBL")
_PAYLOAD_BYTES_MAX = 1 << 14  # the limit of HTTP/2 where no other has been agreed on
_HEADERS, _RST_STREAM, _SETTINGS, _PING = 1, 3, 4, 6
_ACK = _END_STREAM = 1
_END_HEADERS = 4
_HTTP_1_1_REQUIRED = struct.pack(">L", 0xD)

# The header value "application/grpc", as plain text and in the Huffman code of RFC 7541.
_GRPC = (b"application/grpc", bytes.fromhex("1d75d0620d263d4c4d6564"))


def _header(name: bytes, value: bytes) -> bytes:
    """Encode an HTTP/2 header without compression, as a "literal without indexing" of RFC 7541."""
    # A length from 127 on would take a second byte.
    assert len(value) < 127, value
    return b"\0%c%b%c%b" % (len(name), name, len(value), value)


_REFUSED = (
    b"\x88"  # :status 200, which gRPC uses for errors too
    + _header(b"content-type", b"application/grpc")
    + _header(b"grpc-status", b"12")
)


class GrpcRefusal(asyncio.Protocol):
    """Rejects all calls of a client that speaks HTTP/2."""

    def __init__(self, transport: asyncio.Transport, replaced: asyncio.Protocol, reason: bytes) -> None:
        self._transport = transport
        self._refused = _REFUSED + _header(b"grpc-message", reason)
        self._replaced = replaced  # the protocol for HTTP/1.1, which had the connection before
        self._unread = b""
        self._speaks_grpc = False
        transport.write(_frame(_SETTINGS, 0, 0))

    def data_received(self, data: bytes) -> None:
        self._unread += data
        self._transport.write(b"".join(self._answers()))

    def pause_writing(self) -> None:
        self._transport.abort()  # the client does not read the answers to its calls

    def connection_lost(self, exc: Exception | None) -> None:
        self._replaced.connection_lost(exc)

    def _answers(self) -> Iterator[bytes]:
        at = 0
        while len(self._unread) >= at + _HEAD.size:
            high, low, kind, flags, stream = _HEAD.unpack_from(self._unread, at)
            begin = at + _HEAD.size
            end = begin + (high << 16) + low
            if end - begin > _PAYLOAD_BYTES_MAX:
                self._transport.close()
                break
            if len(self._unread) < end:
                break
            yield self._answer(kind, flags, stream, self._unread[begin:end])
            at = end
        self._unread = self._unread[at:]

    def _answer(self, kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        if kind == _HEADERS:
            # Later calls may refer to the value by its index in a table, and we keep no such table.
            self._speaks_grpc = self._speaks_grpc or any(value in payload for value in _GRPC)
            if self._speaks_grpc:
                return _frame(_HEADERS, _END_HEADERS | _END_STREAM, stream, self._refused)
            return _frame(_RST_STREAM, 0, stream, _HTTP_1_1_REQUIRED)
        if kind in (_SETTINGS, _PING) and not flags & _ACK:
            return _frame(kind, _ACK, stream, payload if kind == _PING else b"")
        return b""


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload) >> 16, len(payload) & 0xFFFF, kind, flags, stream) + payload
