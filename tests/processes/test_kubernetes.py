"""Kubernetes' API server keeps its data in three nodes of our store, and judges our manifests."""

import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from tests.harness import helm
from tests.harness.kubernetes import ApiServer, api_server
from tests.harness.stores import CALM, Cluster, eventually, leader_of, running

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
WRITES_MAX = 20_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running("jobguard", tmp_path_factory.mktemp("store"), 3, CALM) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def server(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("kubernetes"), cluster.endpoints) as server:
        labelled = server.kubectl(
            "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted"
        )
        assert labelled.returncode == 0, labelled.stderr
        careless = ("create", "deployment", "careless", "--image", helm.IMAGE, "--dry-run=server")
        eventually(lambda: "PodSecurity" in server.kubectl(*careless).stderr, what="a careless pod's refusal")
        yield server


def test_no_acknowledged_write_is_lost_when_the_leader_is_killed_twice(
    cluster: Cluster, server: ApiServer
) -> None:
    acknowledged: dict[str, str] = {}
    enough = Event()

    def write() -> None:
        for number in range(WRITES_MAX):
            if enough.is_set():
                return
            answer = server.http.request("POST", CONFIG_MAPS, json={"metadata": {"name": f"map-{number}"}})
            if answer.status == 201:
                acknowledged[f"map-{number}"] = answer.json()["metadata"]["resourceVersion"]

    def wait_for_more_writes() -> None:
        wanted = len(acknowledged) + 100
        eventually(lambda: len(acknowledged) >= wanted, 240, "a hundred more writes")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            for _ in range(2):
                wait_for_more_writes()
                leader = leader_of(cluster.nodes)
                leader.kill()
                wait_for_more_writes()
                leader.start()
                cluster.wait_healthy()
        finally:
            enough.set()
            writer.result()

    # A list could come from the server's cache, but a single object is read from the store.
    for name, revision in acknowledged.items():
        stored = server.http.request("GET", f"{CONFIG_MAPS}/{name}")
        assert (stored.status, stored.json()["metadata"].get("resourceVersion")) == (200, revision), name


def test_a_streaming_list_is_refused_and_an_ordinary_one_works(server: ApiServer) -> None:
    streaming = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
    answer = server.http.request("GET", f"/api/v1/namespaces?{streaming}&timeoutSeconds=30")
    assert json.loads(answer.data.splitlines()[0])["type"] == "ERROR"
    assert "namespace/default" in server.kubectl("get", "namespaces", "-o", "name", "--chunk-size=1").stdout


@pytest.mark.parametrize("file", ["deploy/kubernetes/app.yaml", "run/cronjob.yaml"])
def test_a_manifest_passes_pod_security_restricted(server: ApiServer, file: str) -> None:
    applied = server.kubectl("apply", "--dry-run=server", "-f", str(ROOT / "examples" / file))
    assert applied.returncode == 0, applied.stderr


@pytest.mark.parametrize("maintenance", [False, True])
def test_the_chart_passes_pod_security_restricted(server: ApiServer, maintenance: bool) -> None:
    manifests = helm.run("template", "jobguard", helm.CHART, *helm.options(maintenance=maintenance))
    applied = server.kubectl("apply", "--dry-run=server", "-f", "-", manifests=manifests)
    assert applied.returncode == 0, applied.stderr


def test_the_manuals_admin_pod_passes_pod_security_restricted(server: ApiServer) -> None:
    page = (ROOT / "docs" / "production.md").read_text()
    (command,) = re.findall(r"^\$ kubectl (run .*?)\n\$", page, re.MULTILINE | re.DOTALL)
    started = server.kubectl(*shlex.split(command.replace("\\\n", "")))
    assert started.returncode == 0, started.stderr
    (container,) = server.http.request("GET", "/api/v1/namespaces/default/pods/admin").json()["spec"][
        "containers"
    ]
    assert container["args"] == ["sleep", "3600"]
