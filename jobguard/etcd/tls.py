"""Make TLS contexts from certificate files that may be renewed at any time, and explain their problems.

The files are checked before each connection, with one `stat` each, and read again if one has changed.
Existing connections stay as they are. While only one of a certificate and its key is replaced, the two do not
match. Then the old context stays in use, and one line is logged.
"""

import base64
import logging
import os
import re
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple, NoReturn

from jobguard.system.forks import no_fork
from jobguard.system.threads import write_log

log = logging.getLogger("jobguard.tls")

Path = str | os.PathLike[str]

_KEPT = "%s; the previously loaded files stay in use"


class UnusableCertificate(ValueError):
    """A certificate file cannot be used. The text names the file and says why."""


class _Unreadable(UnusableCertificate):
    """The system refused to read a certificate file. A later try may succeed with the same file."""


class Certificates:
    """The certificate files of a client or a server, for its side of TLS connections.

    `cert` and `key` are its own certificate. `cacert` holds the authorities that may sign the other side's;
    by default the system's authorities may.

    A server also gives `server`, the class of its contexts. It asks clients for a certificate only if there
    is a `cacert`.

    Raises UnusableCertificate when it is made. Later problems are only logged.
    """

    def __init__(
        self,
        *,
        server: type[ssl.SSLContext] | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        cacert: Path | None = None,
    ) -> None:
        if (cert is None) != (key is None):
            raise UnusableCertificate("a certificate and its key must be given together")
        self.cert = cert
        self._key = key
        self.cacert = cacert
        self._server = server
        # These are one tuple, so that no thread sees half of a change.
        self._in_use = self._identify_files(), self._load()
        # This identifies the files that were last logged as unreadable.
        self._logged: list[tuple[int, ...]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle only the names of the files."""
        make = partial(Certificates, server=self._server, cert=self.cert, key=self._key, cacert=self.cacert)
        return make, ()

    def context(self) -> ssl.SSLContext:
        """Return a TLS context for the next connection, made from the files as they are now.

        If changed files cannot be used, it logs a warning and returns the context from before.
        """
        seen, context = self._in_use
        # A context from before gevent's patches cannot wrap gevent's sockets.
        is_usable = isinstance(context, self._server or ssl.SSLContext)
        if (identity := self._identify_files()) == seen and is_usable:
            return context
        try:
            with no_fork():
                context = self._load()
        except _Unreadable as error:
            # The files are not marked as seen, so the next connection tries them again.
            if identity != self._logged:
                self._logged = identity
                write_log(log.warning, _KEPT, error)
            return context
        except UnusableCertificate as error:
            write_log(log.warning, _KEPT, error)
        else:
            write_log(log.info, "read again: %s", ", ".join(map(str, self._files())))
        self._in_use = (identity, context)
        self._logged = []
        return context

    def _files(self) -> list[Path]:
        return [path for path in (self.cert, self._key, self.cacert) if path is not None]

    def _identify_files(self) -> list[tuple[int, ...]]:
        return [_identity(path) for path in self._files()]

    def _load(self) -> ssl.SSLContext:
        try:
            return self._read()
        except OSError as error:
            # OpenSSL opens the files again, and its errors name no file.
            which = error.filename or " or ".join(map(str, self._files()))
            raise _Unreadable(f"{which} cannot be read: {error.strerror}") from None

    def _read(self) -> ssl.SSLContext:
        for path in self._files():
            with open(path, "rb"):
                pass
        if self._server is None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        else:
            context = self._server(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # As in Go and in browsers, only subjectAltName counts.
        context.hostname_checks_common_name = False
        if self.cert is not None and self._key is not None:
            _load_chain(context, self.cert, self._key)
        if self.cacert is not None:
            try:
                context.load_verify_locations(self.cacert)
            except ssl.SSLError:
                raise UnusableCertificate(f"{self.cacert} holds no certificates in PEM form") from None
            context.verify_mode = ssl.CERT_REQUIRED
        elif self._server is None:
            context.load_default_certs()
        return context


def _identity(path: Path) -> tuple[int, ...]:
    """Return numbers that change when the file is replaced, written or made readable; () if it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


# OpenSSL gives the last reason for a key of another type than the certificate's.
_NOT_ITS_KEY = frozenset({"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"})


def _load_chain(context: ssl.SSLContext, cert: Path, key: Path) -> None:
    # Without this callback, OpenSSL would ask for the passphrase at the terminal.
    def encrypted() -> NoReturn:
        raise UnusableCertificate(f"{key} is encrypted: it has to be stored without a passphrase")

    try:
        context.load_cert_chain(cert, key, password=encrypted)
    except ssl.SSLError as error:
        if error.reason in _NOT_ITS_KEY:
            raise UnusableCertificate(f"{key} is not the key of the certificate in {cert}") from None
        with open(cert, "rb") as file:
            there = b"-----BEGIN CERTIFICATE-----" in file.read()
        wrong = f"{key} holds no private key" if there else f"{cert} holds no certificate"
        raise UnusableCertificate(f"{wrong} in PEM form") from None


# --- errors of a connection, explained -------------------------------------------------------------------

# OpenSSL's numbers for an expired certificate, and for a chain that ends with an unknown authority.
_EXPIRED = 10
_UNKNOWN_AUTHORITY = frozenset({2, 18, 19, 20, 21})
# Only a strict check, which is Python's default, refuses a certificate with these numbers.
_NOT_BY_RFC_5280 = range(78, 95)
_NO_TLS = frozenset({"HTTP_REQUEST", "WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"})


def explained(error: ssl.SSLError, whom: str = "it", trust: str = "") -> str:
    """Explain why TLS with `whom` failed. `trust` is the setting that names the trusted authorities."""
    if refusal := refused_us(error):
        return f"{whom} refused our certificate: {refusal}"
    certificate = "its certificate" if whom == "it" else f"the certificate of {whom}"
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNKNOWN_AUTHORITY:
            hint = f"; set {trust}" if trust else ""
            return f"{certificate} is not trusted: {error.verify_message}{hint}"
        if error.verify_code == _EXPIRED:
            return f"{certificate} has expired"
        if error.verify_code in _NOT_BY_RFC_5280:
            return (
                f"{certificate} or its authority's is refused: {error.verify_message}; "
                "issue that certificate again with the extensions of RFC 5280, "
                "such as keyUsage=critical,keyCertSign for an authority"
            )
        return f"{certificate} is refused: {error.verify_message.rstrip('.')}"
    if error.reason in _NO_TLS:
        return f"{whom} does not speak TLS"
    if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return f"{whom} shows no certificate"
    return f"TLS with {whom} failed: {_words(error)}"


def refused_us(error: ssl.SSLError) -> str:
    """Return why the other side refused our certificate; empty if the error has another cause."""
    reason = error.reason or ""
    about = "CERTIFICATE" in reason or "UNKNOWN_CA" in reason or "ACCESS_DENIED" in reason
    return _words(error) if about and "ALERT" in reason else ""


def _words(error: ssl.SSLError) -> str:
    if error.reason is None:
        return str(error)
    return error.reason.lower().rpartition("alert_")[2].replace("_", " ")


# --- when certificates expire -------------------------------------------------------------------------------
# The standard library decodes only a peer's certificate, and workers do not install `cryptography`. So this
# walks the few fields of X.509 (RFC 5280, section 4.1) that come before the dates.

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
# These are tags of DER.
_VERSION = 0xA0
_UTC_TIME = 0x17


class _Validity(NamedTuple):
    issuer: bytes
    subject: bytes
    expires: datetime


def expiries(cert: Path | None, cacert: Path | None) -> dict[str, datetime]:
    """Return when the chain in `cert` and the authority in `cacert` expire, by the path of each file.

    Of several authorities, the ones that signed `cert` count, or else all. The one that lasts longest
    decides, because an old one stays in the file during a renewal. Files that cannot be read are left out:
    loading them for a connection reports that.
    """
    chain = _validities(cert)
    trusted = _validities(cacert)
    signers = [signer for signer in trusted if any(signer.subject == link.issuer for link in chain)]
    of_signers = {str(cacert): max(signer.expires for signer in signers or trusted)} if trusted else {}
    return of_signers | ({str(cert): min(link.expires for link in chain)} if chain else {})


def _validities(path: Path | None) -> list[_Validity]:
    if not path:
        return []
    try:
        with open(path, "rb") as file:
            return [_decode(base64.b64decode(block)) for block in _PEM.findall(file.read())]
    except OSError, ValueError, IndexError:
        return []


def _decode(der: bytes) -> _Validity:
    (_, whole), *_ = _fields(der)
    (_, signed), *_ = _fields(whole)
    _serial, _algorithm, issuer, validity, subject, *_ = (
        value for tag, value in _fields(signed) if tag != _VERSION
    )
    _, (tag, end) = _fields(validity)
    century = b"" if tag != _UTC_TIME else b"20" if end < b"50" else b"19"
    expires = datetime.strptime((century + end).decode(), "%Y%m%d%H%M%S%z").astimezone(UTC)
    return _Validity(issuer, subject, expires)


def _fields(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each value in `der`."""
    while der:
        length = der[1]
        start = 2
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        yield der[0], der[start : start + length]
        der = der[start + length :]
