"""Read when the certificates in PEM files expire.

The standard library decodes only a peer's certificate, and workers do not install `cryptography`. So this
module walks the few fields of X.509 (RFC 5280, section 4.1) that come before the dates.
"""

import base64
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from jobguard.etcd.tls import Path

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
_VERSION, _UTC_TIME = 0xA0, 0x17  # tags


class _Certificate(NamedTuple):
    issuer: bytes
    subject: bytes
    expires: datetime


def expiries(cert: Path | None, cacert: Path | None) -> dict[str, datetime]:
    """Return when the chain in `cert` and the authority in `cacert` expire, by the path of each file.

    Of several authorities, the ones that signed `cert` count, or else all. The one that lasts longest
    decides, because an old one stays in the file during a renewal. Files that cannot be read are left out:
    loading them for a connection reports that.
    """
    chain, trusted = _read(cert), _read(cacert)
    signers = [each for each in trusted if any(each.subject == link.issuer for link in chain)]
    found = {str(cacert): max(each.expires for each in signers or trusted)} if trusted else {}
    return found | ({str(cert): min(each.expires for each in chain)} if chain else {})


def _read(path: Path | None) -> list[_Certificate]:
    if not path:
        return []
    try:
        with open(path, "rb") as file:
            return [_decode(base64.b64decode(block)) for block in _PEM.findall(file.read())]
    except (OSError, ValueError, IndexError):
        return []


def _decode(der: bytes) -> _Certificate:
    (_, whole), *_ = _fields(der)
    (_, signed), *_ = _fields(whole)
    _serial, _algorithm, issuer, validity, subject, *_ = (
        value for tag, value in _fields(signed) if tag != _VERSION
    )
    _, (tag, end) = _fields(validity)
    century = b"" if tag != _UTC_TIME else b"20" if end < b"50" else b"19"
    expires = datetime.strptime((century + end).decode(), "%Y%m%d%H%M%S%z").astimezone(UTC)
    return _Certificate(issuer, subject, expires)


def _fields(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each value in `der`."""
    while der:
        length, start = der[1], 2
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        yield der[0], der[start : start + length]
        der = der[start + length :]
