"""Certificate files are read again when they change. If they cannot be used, the old context stays."""

import errno
import logging
import os
import socket
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.tls import Certificates, UnusableCertificate
from tests.harness.certificates import Authority, Pair

pytestmark = pytest.mark.covers("E25")


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def shown(context: ssl.SSLContext, authority: Authority) -> int:
    """Return the serial number of the certificate that a server with this context shows."""
    ours, theirs = socket.socketpair()
    trusting = ssl.create_default_context(cafile=str(authority.cacert))

    def serve() -> None:
        with context.wrap_socket(theirs, server_side=True) as server:
            server.recv(1)

    thread = threading.Thread(target=serve)
    thread.start()
    with trusting.wrap_socket(ours, server_hostname="localhost") as client:
        certificate = client.getpeercert()
        client.send(b".")
    thread.join()
    assert certificate is not None
    return int(str(certificate["serialNumber"]), 16)


def serving(pair: Pair) -> Certificates:
    return Certificates(server=ssl.SSLContext, cert=pair.cert, key=pair.key)


def test_only_replaced_files_are_read_again(authority: Authority) -> None:
    pair = authority.issue("node")
    certificates = serving(pair)
    context = certificates.context()
    before = shown(context, authority)
    assert certificates.context() is context
    pair.replace_by(authority.issue("renewed"))
    assert shown(certificates.context(), authority) != before
    assert shown(context, authority) == before, "what has begun goes on as it began"


def test_between_the_two_files_of_a_renewal_the_old_pair_is_in_use(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "jobguard.tls")
    pair, renewed = authority.issue("node"), authority.issue("renewed")
    certificates = serving(pair)
    before = shown(certificates.context(), authority)
    os.replace(renewed.cert, pair.cert)
    for _ in range(3):
        assert shown(certificates.context(), authority) == before
    assert levels(caplog) == ["WARNING"], "once per change"
    assert (
        f"{pair.key} is not the key of the certificate in {pair.cert}; the previously loaded files"
        in caplog.text
    )
    os.replace(renewed.key, pair.key)
    assert shown(certificates.context(), authority) != before
    assert levels(caplog) == ["WARNING", "INFO"]


def levels(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the levels of the log lines about certificates. Sessions of earlier tests may still log."""
    return [record.levelname for record in caplog.records if record.name == "jobguard.tls"]


def test_a_slow_reader_does_not_bring_back_old_certificates(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files were replaced while it read them, and another thread has read the new ones."""
    pair = authority.issue("node")
    certificates = serving(pair)
    real = Certificates._load

    def slowly(self: Certificates) -> ssl.SSLContext:
        made = real(self)
        monkeypatch.setattr(Certificates, "_load", real)
        pair.replace_by(authority.issue("newest"))
        self.context()
        return made

    pair.replace_by(authority.issue("renewed"))
    monkeypatch.setattr(Certificates, "_load", slowly)
    outdated = shown(certificates.context(), authority)
    assert shown(certificates.context(), authority) == shown(real(certificates), authority) != outdated


def test_files_that_are_gone_for_a_moment_change_nothing(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    pair = authority.issue("node")
    certificates = serving(pair)
    context = certificates.context()
    elsewhere = pair.key.with_suffix(".away")
    os.replace(pair.key, elsewhere)
    assert certificates.context() is context
    assert f"{pair.key} cannot be read: No such file or directory" in caplog.text
    os.replace(elsewhere, pair.key)
    assert certificates.context() is not context


def test_a_renewed_pair_is_used_after_a_moment_without_descriptors(
    authority: Authority, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first read after a renewal failed. Then the old certificate was used until it expired."""
    pair = authority.issue("node")
    certificates = serving(pair)
    context = certificates.context()
    pair.replace_by(authority.issue("renewed"))

    def opened(path: Path, *_: str) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), path)

    with monkeypatch.context() as running_out:
        running_out.setattr("jobguard.etcd.tls.open", opened, raising=False)
        for _ in range(3):
            assert certificates.context() is context
    assert f"{pair.cert} cannot be read: Too many open files" in caplog.text
    assert levels(caplog) == ["WARNING"], "once per change"
    assert certificates.context() is not context


@pytest.mark.parametrize("reading", ["load_cert_chain", "load_verify_locations"])
def test_files_that_go_while_they_are_read_change_nothing(
    authority: Authority, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, reading: str
) -> None:
    """The error was not one of jobguard's, so it ended the thread that renews a lease."""
    pair = authority.issue("client")
    certificates = Certificates(cert=pair.cert, key=pair.key, cacert=authority.cacert)
    context = certificates.context()
    pair.replace_by(authority.issue("renewed"))
    read = getattr(ssl.SSLContext, reading)

    def too_late(*args: Any, **named: Any) -> None:
        pair.key.unlink()
        authority.cacert.unlink()
        read(*args, **named)

    monkeypatch.setattr(ssl.SSLContext, reading, too_late)
    assert certificates.context() is context
    assert "cannot be read: No such file or directory; the previously loaded files" in caplog.text


def test_links_that_are_turned_as_kubernetes_does_are_followed(authority: Authority, tmp_path: Path) -> None:
    pairs = [authority.issue(name) for name in ("one", "two")]
    for number, pair in enumerate(pairs):
        folder = tmp_path / f"..data{number}"
        folder.mkdir()
        os.replace(pair.cert, folder / "tls.crt")
        os.replace(pair.key, folder / "tls.key")
    (tmp_path / "..data").symlink_to(tmp_path / "..data0")
    certificates = serving(Pair(tmp_path / "..data" / "tls.crt", tmp_path / "..data" / "tls.key"))
    before = shown(certificates.context(), authority)
    (tmp_path / "..new").symlink_to(tmp_path / "..data1")
    os.replace(tmp_path / "..new", tmp_path / "..data")
    assert shown(certificates.context(), authority) != before


def encrypted(pair: Pair) -> None:
    key = load_pem_private_key(pair.key.read_bytes(), password=None)
    locked = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"p"))
    Path(f"{pair.key}.new").write_bytes(locked)
    os.replace(f"{pair.key}.new", pair.key)


def of_another_kind(pair: Pair) -> None:
    rsa = trustme.CA().issue_cert("localhost", key_type=trustme.KeyType.RSA)
    rsa.private_key_pem.write_to_path(str(pair.key))


@pytest.mark.parametrize(
    ("damage", "sentence"),
    [
        (lambda pair: pair.cert.unlink(), "node.pem cannot be read: No such file or directory"),
        (lambda pair: pair.key.unlink(), "node-key.pem cannot be read: No such file or directory"),
        (lambda pair: pair.cert.write_text("nonsense"), "node.pem holds no certificate in PEM form"),
        (lambda pair: pair.key.write_text("nonsense"), "node-key.pem holds no private key in PEM form"),
        (lambda pair: pair.cert.write_bytes(b""), "node.pem holds no certificate in PEM form"),
        (of_another_kind, "node-key.pem is not the key of the certificate in"),
        (encrypted, "node-key.pem is encrypted: it has to be stored without a passphrase"),
    ],
)
def test_an_unusable_file_is_explained_in_a_sentence(
    authority: Authority, damage: Callable[[Pair], None], sentence: str
) -> None:
    pair = authority.issue("node")
    damage(pair)
    with pytest.raises(UnusableCertificate, match=sentence):
        serving(pair)
    with pytest.raises(ConfigurationError, match=sentence):
        Client("https://localhost", cert=pair.cert, key=pair.key)


def test_a_file_without_an_authority_and_half_a_pair_are_refused(authority: Authority) -> None:
    pair = authority.issue("node")
    authority.cacert.write_text("nonsense")
    with pytest.raises(ConfigurationError, match=r"ca\.pem holds no certificates in PEM form"):
        Client("https://localhost", cacert=authority.cacert)
    for half in ({"cert": pair.cert}, {"key": pair.key}):
        with pytest.raises(ConfigurationError, match="a certificate and its key must be given together"):
            Client("https://localhost", **half)  # type: ignore[arg-type]
