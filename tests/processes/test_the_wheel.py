"""What `pip install` brings: the light core for a worker, and a node that starts from the wheel alone."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import redis_broker
from tests.harness.gateway import Gateway
from tests.harness.ports import free_ports
from tests.harness.stores import eventually
from tests.harness.wheel import Environment, wheel
from tests.manual.links import check_links

__all__ = ["wheel"]

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    environment = Environment(tmp_path_factory.mktemp("installed"))
    environment.install(str(wheel))
    return environment


def test_a_workers_install_is_light(environment: Environment) -> None:
    brought = environment.packages()
    assert "celery" in brought
    assert not brought & {"flask", "sqlalchemy", "alembic", "uvicorn", "gunicorn", "redis", "grpcio"}


def test_nothing_of_ours_takes_a_name_users_may_have(environment: Environment) -> None:
    names = ("store", "webui", "tests")
    code = f"from importlib.util import find_spec; print([n for n in {names} if find_spec(n)])"
    assert environment.run("python", "-c", code).strip() == "[]"


def test_the_installed_documentation_is_whole(environment: Environment) -> None:
    folder = environment.folder / "venv" / "share" / "doc" / "jobguard"
    pages = list(folder.rglob("*.md"))
    assert folder / "README.md" in pages
    for page in pages:
        check_links(page)
    assert f"Documentation: {folder / 'README.md'}\n" in environment.run("jobguard", "--help")


def test_a_command_whose_extra_is_missing_says_what_to_install(environment: Environment) -> None:
    done = subprocess.run(
        [str(environment.bin / "jobguard"), "store"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode != 0
    assert "jobguard[store]" in done.stderr
    assert "Traceback" not in done.stderr


def test_with_the_extra_redis_celery_can_use_one(wheel: Path, environment: Environment) -> None:
    """`all` and `demo` bring the same. Celery loads its transport when it connects, not before."""
    environment.install(f"{wheel}[redis]")
    code = (
        "from kombu import Connection; print(Connection('redis://127.0.0.1').get_transport_cls().__module__)"
    )
    assert environment.run("python", "-c", code).strip() == "kombu.transport.redis"


def test_the_demo_kills_worker_beat_and_store_and_each_run_is_once_only(
    wheel: Path, environment: Environment, tmp_path: Path
) -> None:
    environment.install(f"{wheel}[store,ui,redis]")
    with redis_broker.running(tmp_path) as broker:
        printed = environment.run("jobguard", "demo", "--exit", "--broker", broker.url)
    assert "Once-only:" in printed
    for step in (
        "rejected attempt 1: already",
        "killed worker",
        "resumed it as attempt",
        "killed beat",
        "killed store",
        "both workers have it",
        "of 24 subtasks succeeded",
    ):
        assert step in printed


@pytest.fixture
def node(wheel: Path, environment: Environment) -> Iterator[str]:
    environment.install(f"{wheel}[store]")
    client, peer = free_ports(2)
    url, peer_url = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    command = [str(environment.bin / "jobguard"), "store", "--listen-client-urls", url]
    command += ["--listen-peer-urls", peer_url, "--initial-cluster", f"default={peer_url}"]
    process = subprocess.Popen(command, cwd=environment.folder, stderr=subprocess.PIPE)
    try:
        yield url
    finally:
        process.terminate()
        _, errors = process.communicate(timeout=60)
    assert b"Traceback" not in errors, errors.decode()


def test_a_node_started_from_the_wheel_works(node: str) -> None:
    with Gateway(node) as gateway:

        def answer() -> Any:
            try:
                return gateway.put("k1", "v")
            except ConnectionRefusedError:
                return None  # not yet

        assert eventually(answer, 60, "an answer")["header"]["revision"] == "2"
