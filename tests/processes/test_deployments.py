"""The commands in examples/deploy start a store that a beat, a worker and the web UI use.

Neither systemd nor Docker nor Kubernetes runs them. But each gets only the environment that its file gives
it, with the paths and ports of this test.
"""

import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from jobguard import Client, observe
from jobguard.settings import Settings
from tests.harness import helm
from tests.harness.gateway import Gateway
from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
DEPLOY, PROJECT = ROOT / "examples" / "deploy", ROOT / "examples" / "plain" / "proj.py"
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"  # systemd's default


class Machine:
    """A folder that stands for a host's root, and the programs that run there."""

    def __init__(self, root: Path, broker: str) -> None:
        self.root, self.broker = root, broker
        self.port, _, self.metrics_port, self.web_port = free_ports(4)
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def moved(self, text: str) -> str:
        return re.sub(r"(?<![\w/])/(?=(?:opt|etc|srv|var|run)/)", f"{self.root}/", text)

    def install(self, venv: str) -> None:
        link = Path(self.moved(venv))
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(sys.prefix)

    def install_image(self) -> dict[str, str]:
        """Install jobguard where the Containerfile does, and return the image's environment."""
        (path,) = re.findall(
            r"^ENV PATH=(\S+)/bin:\$PATH", (DEPLOY / "Containerfile").read_text(), re.MULTILINE
        )
        self.install(path)
        shutil.copy(PROJECT, self.root)
        return {"PATH": self.moved(f"{path}/bin:{SYSTEM_PATH}")}

    def start(self, name: str, command: str, env: Mapping[str, str], folder: Path) -> None:
        if " web" in command and f":{self.web_port}" not in command:
            command += f" --bind 127.0.0.1:{self.web_port}"
        env = {**env, "REDIS_URL": self.broker, "OUTBOX": str(self.root / "outbox.db")}
        with (self.root / f"{name}.log").open("wb") as log:
            self.running[name] = subprocess.Popen(
                shlex.split(command), cwd=folder, env=env, stdout=log, stderr=log, start_new_session=True
            )

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def has_run(self) -> bool:
        for name, process in self.running.items():
            if process.poll() is not None:
                pytest.fail(f"{name} has ended: {(self.root / f'{name}.log').read_text()}")
        return any("succeeded" in log.read_text() for log in self.root.glob("*worker.log"))

    def check(self, app: Path) -> None:
        eventually(self.has_run, 180, "the job runs")
        with Client.from_settings(Settings.from_folder(str(app)), timeout=30) as client:
            assert "ran" in {run.verdict for run in observe.runs(client).items}
        token = {"Authorization": f"Bearer {(app / 'web-token').read_text().strip()}"}
        with Gateway(f"http://127.0.0.1:{self.web_port}") as web:
            eventually(lambda: b"digest" in web.get("/api/v1/runs", token).body, 60, "the web UI shows it")


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with redis(tmp_path / "redis") as broker:
        machine = Machine(tmp_path, broker.url)
        yield machine
        for name in list(machine.running):
            machine.kill(name)


def test_the_systemd_units_start_after_the_guides_installation(machine: Machine) -> None:
    (venv,) = re.findall(r"python3 -m venv (\S+)", (ROOT / "docs" / "production.md").read_text())
    machine.install(venv)
    machine.install("/srv/proj/.venv")
    shutil.copy(PROJECT, machine.moved("/srv/proj"))
    init = [machine.moved(f"{venv}/bin/jobguard"), "cluster", "init", f"db1=127.0.0.1:{machine.port}"]
    subprocess.run(
        [*init, "--out", "cluster"], cwd=machine.root, check=True, capture_output=True, timeout=120
    )
    for folder, place in (("db1", "/etc/jobguard/node"), ("app", "/etc/jobguard/app")):
        shutil.copytree(machine.root / "cluster" / folder, machine.moved(place))
    for unit in (DEPLOY / "systemd").glob("*.service"):
        lines = re.findall(r"^(\w+)=(.*)", machine.moved(unit.read_text()), re.MULTILINE)
        given = dict(lines)
        variables = [word for name, words in lines if name == "Environment" for word in shlex.split(words)]
        env = {"PATH": SYSTEM_PATH} | dict(word.split("=", 1) for word in variables)
        for kind, parent in (("RuntimeDirectory", "run"), ("StateDirectory", "var/lib")):
            (machine.root / parent / given.get(kind, "")).mkdir(parents=True, exist_ok=True)
        machine.start(unit.stem, given["ExecStart"], env, Path(given.get("WorkingDirectory", "/")))
    machine.check(machine.root / "etc/jobguard/app")


@pytest.mark.release
def test_the_services_of_the_compose_file_start(machine: Machine) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    image, cluster = machine.install_image(), machine.root / "cluster"
    init = re.sub(r"store(\d)", rf"\g<0>=127.0.0.1\1:{machine.port}", services.pop("init")["command"])
    words = shlex.split(init.replace("/data", str(cluster)))
    subprocess.run(words, env=image, check=True, capture_output=True, timeout=120)
    del services["redis"]
    for name, service in services.items():
        (folder,) = (each["volume"]["subpath"] for each in service["volumes"] if isinstance(each, dict))
        own = {"/etc/jobguard": cluster / folder, "/data": machine.root / name, "/tmp": machine.root}

        def mounted(text: str, own: dict[str, Path] = own) -> str:
            return re.sub("|".join(own), lambda found: str(own[found[0]]), text)

        env = image | {variable: mounted(value) for variable, value in service.get("environment", {}).items()}
        machine.start(name, mounted(service["command"]), env, machine.root)
    machine.check(cluster / "app")


@pytest.mark.release
def test_the_manuals_lines_for_compose_start_a_node_with_backups(machine: Machine) -> None:
    (lines,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / "production.md").read_text(), re.DOTALL)
    lines = re.sub(r"(0\.0\.0\.0|store):2379", f"127.0.0.1:{machine.port}", lines)
    services = yaml.safe_load(lines.replace(" /data", f" {machine.root}/data"))["services"]
    image = machine.install_image()
    peers = f" --listen-peer-urls http://127.0.0.1:{machine.port + 1}"
    machine.start("store", services["store"]["command"] + peers, image, machine.root)
    for name in ("beat", "worker"):
        command = f"celery -A proj {name} --loglevel INFO"
        machine.start(name, command, image | services[name]["environment"], machine.root)
    eventually(machine.has_run, 180, "the job runs")
    assert list(machine.root.glob("data/backups/*.jobguard"))


class Kubelet:
    """Starts the chart's pods, and the beat and worker of app.yaml, as processes with loopback addresses."""

    def __init__(self, machine: Machine, nodes: int) -> None:
        self.machine, self.image = machine, machine.install_image()
        self.cluster = machine.root / "cluster"
        self.app = helm.by_name((DEPLOY / "kubernetes" / "app.yaml").read_text())
        self.ports = {2379: machine.port, 2381: machine.metrics_port, 8000: machine.web_port}
        self.addresses = {f"jobguard-{index}": f"127.0.0.1{index}" for index in range(nodes)}
        hosts = " ".join(f"{name}={address}:{machine.port}" for name, address in self.addresses.items())
        self.run(f"jobguard cluster init {hosts} --out {self.cluster}")

    def run(self, command: str) -> None:
        subprocess.run(shlex.split(command), env=self.image, check=True, timeout=120)

    def start(self, **values: object) -> None:
        """Start each pod that does not run yet, and wait until all probes succeed."""
        pods = {}
        for resource in (helm.render(**values) | self.app).values():
            name, spec = resource["metadata"]["name"], resource.get("spec")
            if resource["kind"] == "StatefulSet":
                pods |= {f"{name}-{index}": spec["template"]["spec"] for index in range(spec["replicas"])}
            elif resource["kind"] == "Deployment":
                pods[name] = spec["template"]["spec"]
        for name in pods.keys() - self.machine.running.keys():
            self._start(name, pods[name])
        for name, pod in pods.items():
            (container,) = pod["containers"]
            for kind in container.keys() & {"startupProbe", "livenessProbe", "readinessProbe"}:
                eventually(partial(self._probe, name, container, kind), 120, f"the {kind} of {name} succeeds")

    def _start(self, name: str, pod: Any) -> None:
        (container,) = pod["containers"]
        volumes = {each["name"]: each for each in pod["volumes"]}
        places = {"/tmp": str(self.machine.root)}
        for mount in container["volumeMounts"]:
            places[mount["mountPath"]] = str(self._folder(name, volumes.get(mount["name"])))
        places |= {f"0.0.0.0:{port}": f"{self._address(name)}:{own}" for port, own in self.ports.items()}
        env: dict[str, str] = {}
        for source in container.get("envFrom", ()):
            env |= self.app[f"ConfigMap {source['configMapRef']['name']}"]["data"]
        for each in container.get("env", ()):
            env[each["name"]] = (
                each.get("value") or {"metadata.name": name}[each["valueFrom"]["fieldRef"]["fieldPath"]]
            )

        def inside(text: str) -> str:
            text = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)
            return re.sub("|".join(places), lambda found: places[found[0]], text)

        variables = self.image | {variable: inside(value) for variable, value in env.items()}
        self.machine.start(name, shlex.join(map(inside, container["command"])), variables, self.machine.root)

    def _folder(self, pod: str, volume: Any) -> Path:
        match volume:
            case {"secret": {"secretName": secret}}:
                return self.cluster / ("app" if secret == "jobguard-app" else secret)
            case {"persistentVolumeClaim": {"claimName": claim}}:
                return self.machine.root / claim
        return self.machine.root / f"data-{pod}"  # from the StatefulSet's template

    def _address(self, pod: str) -> str:
        return self.addresses.get(pod, "127.0.0.1")

    def _probe(self, pod: str, container: Any, kind: str) -> bool:
        get = container[kind]["httpGet"]
        (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == get["port"])
        tls = ssl.create_default_context(cafile=self.cluster / "app/ca.pem") if "scheme" in get else None
        with (
            Gateway(f"http://{self._address(pod)}:{self.ports[port]}", context=tls) as gateway,
            suppress(OSError),
        ):
            return gateway.get(get["path"]).status == 200
        return False


@pytest.mark.release
def test_the_pods_of_the_chart_start(machine: Machine) -> None:
    kubelet = Kubelet(machine, nodes=3)
    kubelet.start()
    machine.check(kubelet.cluster / "app")
    with Gateway(f"http://127.0.0.10:{machine.metrics_port}") as scraped:
        assert b"etcd_server_has_leader" in scraped.get("/metrics").body


@pytest.mark.release
def test_one_pod_of_the_chart_is_restored_from_its_backup_volume(machine: Machine) -> None:
    kubelet, data = Kubelet(machine, nodes=1), machine.root / "data-jobguard-0"
    values = {
        "nodes": 1,
        "backupVolume": {"persistentVolumeClaim": {"claimName": "backups"}},
        "store": {"env": [{"name": "JOBGUARD_STORE_BACKUP_INTERVAL", "value": "2s"}]},
    }

    def backups() -> list[Path]:
        return sorted(machine.root.glob("backups/jobguard-0/*.jobguard"))

    kubelet.start(**values)
    machine.check(kubelet.cluster / "app")
    with Client.from_settings(Settings.from_folder(str(kubelet.cluster / "app")), timeout=30) as client:
        client.put("/jobguard/kept", "yes")
    before = set(backups())
    eventually(lambda: len(set(backups()) - before) > 1, 60, "a backup begins after the write")
    machine.kill("jobguard-0")
    shutil.rmtree(data)
    config = kubelet.cluster / "jobguard-0"
    kubelet.run(f"jobguard store restore {backups()[-1]} --config-dir {config} --data-dir {data}/node")
    kubelet.start(**values)
    with Client.from_settings(Settings.from_folder(str(kubelet.cluster / "app")), timeout=30) as client:
        assert [each.value for each in client.prefix("/jobguard/kept").kvs] == [b"yes"]
