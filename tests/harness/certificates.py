"""Make certificates for tests, signed by an authority of their own."""

import os
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key


@dataclass(frozen=True)
class Pair:
    """A certificate and its key."""

    cert: Path
    key: Path

    def replace_by(self, other: Pair) -> None:
        """Replace first the certificate and then the key, as a renewal does."""
        os.replace(other.cert, self.cert)
        os.replace(other.key, self.key)


class Authority:
    def __init__(self, directory: Path, name: str = "ca") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._ca = trustme.CA(organization_name=name)
        self.cacert = directory / f"{name}.pem"
        self._ca.cert_pem.write_to_path(str(self.cacert))

    def drop_key_usage(self) -> None:
        """Replace `cacert` with a certificate like that of `openssl req -x509`, which has no key usage."""
        old = x509.load_pem_x509_certificate(self.cacert.read_bytes())
        key = load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        new = x509.CertificateBuilder(
            issuer_name=old.issuer,
            subject_name=old.subject,
            public_key=old.public_key(),
            serial_number=old.serial_number,
            not_valid_before=old.not_valid_before_utc,
            not_valid_after=old.not_valid_after_utc,
            extensions=[kept for kept in old.extensions if not isinstance(kept.value, x509.KeyUsage)],
        )
        self.cacert.write_bytes(new.sign(key, SHA256()).public_bytes(Encoding.PEM))

    def issue(
        self,
        name: str,
        *hosts: str,
        common_name: str | None = None,
        expired: bool = False,
        days: float | None = None,
    ) -> Pair:
        """Issue a certificate for these hosts, by default for loopback. It lasts `days`, or for ever."""
        long_ago = datetime.now(UTC) - timedelta(days=30)
        end = None if days is None else datetime.now(UTC) + timedelta(days=days)
        issued = self._ca.issue_cert(
            *(hosts or ("127.0.0.1", "localhost")),
            common_name=common_name,
            not_before=long_ago,
            not_after=long_ago + timedelta(days=1) if expired else end,
        )
        pair = Pair(self._directory / f"{name}.pem", self._directory / f"{name}-key.pem")
        pair.cert.write_bytes(b"".join(each.bytes() for each in issued.cert_chain_pems))
        issued.private_key_pem.write_to_path(str(pair.key))
        return pair


@dataclass(frozen=True)
class Tls:
    """The certificates of a cluster that speaks only TLS, and asks peers and clients for a certificate."""

    authority: Authority
    node: Pair
    client: Pair

    @classmethod
    def make(cls, directory: Path) -> Tls:
        authority = Authority(directory)
        return cls(authority, authority.issue("node", "127.0.0.1"), authority.issue("client"))

    @property
    def flags(self) -> list[str]:
        """The flags for a node, which are the same for etcd and jobguard's store."""
        pair = [str(self.node.cert), str(self.node.key)]
        return [
            *("--cert-file", pair[0], "--key-file", pair[1]),
            *("--client-cert-auth", "--trusted-ca-file", str(self.authority.cacert)),
            *("--peer-cert-file", pair[0], "--peer-key-file", pair[1]),
            *("--peer-client-cert-auth", "--peer-trusted-ca-file", str(self.authority.cacert)),
        ]

    @property
    def settings(self) -> dict[str, str]:
        """The settings for a client."""
        return {
            "cacert": str(self.authority.cacert),
            "cert": str(self.client.cert),
            "key": str(self.client.key),
        }

    @property
    def environment(self) -> dict[str, str]:
        return {f"JOBGUARD_{name.upper()}": value for name, value in self.settings.items()}

    @cached_property
    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(self.authority.cacert))
        context.load_cert_chain(self.client.cert, self.client.key)
        return context
