"""`jobguard cluster init` and `renew` write folders that nodes and clients accept."""

import ssl
import stat
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from jobguard.cli import main, provision
from jobguard.provision import certificates, files, folders
from jobguard.settings import Settings
from jobguard.system.extras import install_command
from jobguard_store import __main__ as node_program
from jobguard_store.config import NodeConfig
from tests.harness.ports import REFUSING


def jobguard(*words: object, env: Mapping[str, str] | None = None) -> Result:
    return CliRunner().invoke(main, list(map(str, words)), env=env, catch_exceptions=False)


def contents(folder: Path) -> dict[Path, bytes]:
    return {each.relative_to(folder): each.read_bytes() for each in folder.rglob("*") if each.is_file()}


@pytest.fixture
def out(tmp_path: Path) -> Path:
    done = jobguard("cluster", "init", "db1", "10.0.0.2", "s3=[fd00::3]:4000", "--out", tmp_path / "cluster")
    assert done.exit_code == 0, done.output
    return tmp_path / "cluster"


def config_of(folder: Path, *flags: str, env: Mapping[str, str] | None = None) -> NodeConfig:
    """Return what `jobguard store --config-dir` would run with."""
    with CliRunner().isolation(env=env):
        context = node_program.store.make_context("store", ["--config-dir", str(folder), *flags])
    given: dict[str, Any] = {name: value for name, value in context.params.items() if value is not None}
    config = NodeConfig.from_flags(**given)
    config.check_schemes()
    return config


def shake_hands(server: Path, client: Path, host: str) -> None:
    """Connect two nodes in memory, with the strict checks of Python 3.13. Raises SSLError."""
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context, folder in zip(contexts, (server, client), strict=True):
        context.load_cert_chain(folder / "node.pem", folder / "node-key.pem")
        context.load_verify_locations(folder / "ca.pem")
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = contexts[1].wrap_bio(down, up, server_hostname=host), contexts[0].wrap_bio(up, down, True)
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.getpeercert() for end in ends)


def test_a_node_listens_at_its_address_or_for_a_name_everywhere(out: Path) -> None:
    configs = [config_of(out / name) for name in ("db1", "10.0.0.2", "s3")]
    assert [(*each.listen_client_urls, *each.listen_peer_urls) for each in configs] == [
        ("https://[::]:2379", "https://[::]:2380"),
        ("https://10.0.0.2:2379", "https://10.0.0.2:2380"),
        ("https://[fd00::3]:4000", "https://[fd00::3]:4001"),
    ]
    assert Settings.from_folder(str(out / "app")).endpoints == tuple(
        each.advertise_client_urls[0] for each in configs
    )
    for each in configs:
        assert (set(each.initial_users), each.backup_interval_s) == ({"root", "app"}, 12 * 3600)
        assert each.peer_tls.cacert == str(out / each.name / "ca.pem")


def test_flags_and_variables_come_before_the_folder(out: Path) -> None:
    config = config_of(out / "db1", "--backup-interval", "0", env={"JOBGUARD_STORE_CERT_FILE": "other.pem"})
    assert (config.backup_interval_s, config.client_tls.cert) == (0, "other.pem")


def test_secrets_are_private_and_only_where_they_are_needed(out: Path) -> None:
    assert {stat.S_IMODE(each.stat().st_mode) for each in out.glob("*")} == {0o700}
    assert {stat.S_IMODE(each.stat().st_mode) for each in out.glob("*/*")} == {0o600}
    written = contents(out)
    for secret in ("admin/ca-key.pem", "admin/password", "app/password", "app/web-token", "db1/node-key.pem"):
        having = [str(path) for path, content in written.items() if written[Path(secret)].strip() in content]
        assert having == [secret]


@pytest.mark.slow
def test_certificates_are_valid_for_their_host_and_their_cluster_alone(out: Path, tmp_path: Path) -> None:
    for name, host in (("db1", "db1"), ("10.0.0.2", "10.0.0.2"), ("s3", "fd00::3")):
        shake_hands(out / name, out / "db1", host)
    with pytest.raises(ssl.SSLError, match="mismatch"):
        shake_hands(out / "s3", out / "db1", "db1")
    assert "Copy its backups" in jobguard("cluster", "init", "db1", "--out", tmp_path / "other").stderr
    with pytest.raises(ssl.SSLError):
        shake_hands(out / "db1", tmp_path / "other" / "db1", "db1")


@pytest.mark.slow
def test_init_never_overwrites(out: Path) -> None:
    before = contents(out)
    done = jobguard("cluster", "init", "db7", "db8", "db9", "--out", out)
    assert (done.exit_code, "is never overwritten" in done.stderr) == (2, True)
    assert contents(out) == before


def test_an_init_that_fails_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fills_up(path: Path, content: bytes, create: Any = files.create_file) -> None:
        if path.name == "node.pem":
            raise OSError(28, "No space left on device")
        create(path, content)

    monkeypatch.setattr(files, "create_file", fills_up)
    assert "No space left" in jobguard("cluster", "init", "db1", "--out", tmp_path).stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("hosts", "said"),
    [
        ("https://db1:2379", "is not of the form"),
        ("db1,db2,db3", "is not of the form"),
        ("0.0.0.0", "is not of the form"),
        ("10.0.0.256", "is not of the form"),
        ("db1:65535", "is not of the form"),
        ("db1 DB1", "db1 is named twice"),
        ("a=db1:2379 b=db1:2380", "at least two apart"),
        ("db1:2379 db1:2479", "two nodes are called db1"),
        ("app", "as in s1=app"),
        ("../x=db1", "cannot be the name of a node"),
        ("fd00::1", "as in s1=fd00::1"),
    ],
)
def test_wrong_hosts_are_explained(hosts: str, said: str, tmp_path: Path) -> None:
    done = jobguard("cluster", "init", *hosts.split(), "--out", tmp_path / "cluster")
    assert (done.exit_code, said in done.stderr) == (2, True), done.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_missing_extra_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provision, "find_spec", lambda name: None)
    done = jobguard("cluster", "init", "db1", "--out", tmp_path)
    assert done.stderr == f"Error: jobguard cluster init needs: {install_command('certificates')}\n"


def test_renew_replaces_expired_certificates_and_nothing_else(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "NODE_LIFETIME", timedelta(hours=-1))
        folders.renew(out)
    with pytest.raises(ssl.SSLError, match="expired"):
        shake_hands(out / "db1", out / "s3", "db1")
    (out / "db1" / "node.pem").chmod(0o640)
    before = contents(out)
    done = jobguard("cluster", "renew", "--out", out)
    assert str((datetime.now(UTC) + timedelta(days=730)).year) in done.stdout
    shake_hands(out / "db1", out / "s3", "db1")
    assert {path.name for path, content in contents(out).items() if before[path] != content} == {"node.pem"}
    assert stat.S_IMODE((out / "db1" / "node.pem").stat().st_mode) == 0o640


def test_renew_takes_the_folder_admin_from_elsewhere(out: Path, tmp_path: Path) -> None:
    admin, before = (out / "admin").rename(tmp_path / "moved"), contents(out)
    assert "name it with --admin" in jobguard("cluster", "renew", "--out", out).stderr
    done = jobguard("cluster", "renew", "--out", out, "--admin", admin)
    assert (done.exit_code, "keep the owner" in done.stderr) == (0, True)
    assert {path.name for path, content in contents(out).items() if before[path] != content} == {"node.pem"}
    shake_hands(out / "db1", out / "s3", "db1")


def test_a_file_whose_group_we_cannot_give_is_replaced(out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def not_permitted(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr("os.chown", not_permitted)
    assert jobguard("cluster", "renew", "--out", out).exit_code == 0


def test_renew_does_not_sign_a_strangers_certificate(out: Path) -> None:
    (out / "s3" / "node.pem").write_bytes(certificates.Authority.create().issue("db1")[0])
    before = contents(out)
    assert "another authority has signed it" in jobguard("cluster", "renew", "--out", out).stderr
    assert contents(out) == before
    assert "--out must be the folder" in jobguard("cluster", "renew", "--out", out / "app").stderr


def test_a_new_endpoint_leaves_other_settings_as_they_are(out: Path) -> None:
    file = out / "app" / "settings.toml"
    file.write_text(file.read_text() + "# ours\nnamespace = 'shop'\n")
    for _ in range(2):
        folders.add_endpoint(out, "https://db4:2379")
    assert Settings.from_folder(str(out / "app")).endpoints[2:] == (
        "https://[fd00::3]:4000",
        "https://db4:2379",
    )
    assert file.read_text().endswith("# ours\nnamespace = 'shop'\n")


def test_a_mounted_secret_is_followed_to_its_next_version(out: Path, tmp_path: Path) -> None:
    """Kubernetes links each file through `..data`, and points that link elsewhere when the Secret changes."""
    mount = tmp_path / "mount"
    mount.mkdir()
    (mount / "..data").symlink_to(out / "db1")
    for file in (out / "db1").iterdir():
        file.chmod(0o440)
        (mount / file.name).symlink_to(f"..data/{file.name}")
    assert config_of(mount).client_tls.cert == str(mount / "node.pem")


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        ("store.toml", None, "has no store.toml: name the folder of this host"),
        ("store.toml", "backup-cont = 3", "unknown setting backup-cont; did you mean backup_count?"),
        ("users.json", None, "users.json cannot be read"),
        ("users.json", '{"root": "secret"}', "the bcrypt hash of each user's password"),
    ],
)
def test_a_node_does_not_start_with_a_damaged_folder(
    out: Path, file: str, text: str | None, said: str
) -> None:
    (out / "db1" / file).unlink()
    if text is not None:
        (out / "db1" / file).write_text(text)
    with pytest.raises(Exception, match=said.rstrip("?")):
        config_of(out / "db1")


@pytest.mark.parametrize("command", [["locks", "list"], ["store", "backup", "saved.jobguard"]])
def test_a_variable_that_overrides_a_typed_folder_is_named(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "settings.toml").write_text(f'endpoints = ["{REFUSING[:-1]}"]')
    left_over = {"JOBGUARD_ENDPOINTS": REFUSING, "JOBGUARD_TIMEOUT": "0.01"}
    result = CliRunner(env=left_over).invoke(main, [*command, "--config-dir", str(tmp_path)])
    assert f"JOBGUARD_ENDPOINTS overrides the endpoints in {tmp_path}" in result.stderr
