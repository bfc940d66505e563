"""The commands in examples/deploy start a store that a beat, a worker and the web UI use.

Neither systemd nor Docker runs them. But each gets only the environment that its file gives it, with the
paths and ports of this test.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from jobguard import Client, observe
from jobguard.settings import Settings
from tests.harness.gateway import Gateway
from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually

ROOT = Path(__file__).resolve().parents[2]
DEPLOY, PROJECT = ROOT / "examples" / "deploy", ROOT / "examples" / "plain" / "proj.py"
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"  # systemd's default


class Machine:
    """A folder that stands for a host's root, and the programs that run there."""

    def __init__(self, root: Path, broker: str) -> None:
        self.root, self.broker = root, broker
        self.port, _, self.web_port = free_ports(3)
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def moved(self, text: str) -> str:
        return re.sub(r"(?<![\w/])/(?=(?:opt|etc|srv|var|run)/)", f"{self.root}/", text)

    def install(self, venv: str) -> None:
        link = Path(self.moved(venv))
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(sys.prefix)

    def start(self, name: str, command: str, env: Mapping[str, str], folder: Path) -> None:
        if " web" in command:
            command += f" --bind 127.0.0.1:{self.web_port}"
        env = {**env, "REDIS_URL": self.broker, "OUTBOX": str(self.root / "outbox.db")}
        with (self.root / f"{name}.log").open("wb") as log:
            self.running[name] = subprocess.Popen(
                shlex.split(command), cwd=folder, env=env, stdout=log, stderr=log, start_new_session=True
            )

    def check(self, app: Path) -> None:
        def has_run() -> bool:
            for name, process in self.running.items():
                if process.poll() is not None:
                    pytest.fail(f"{name} has ended: {(self.root / f'{name}.log').read_text()}")
            return any("succeeded" in log.read_text() for log in self.root.glob("*worker.log"))

        eventually(has_run, 180, "the job runs")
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
        for process in machine.running.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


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


@pytest.mark.long
def test_the_services_of_the_compose_file_start(machine: Machine) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    (path,) = re.findall(r"^ENV PATH=(\S+)/bin:\$PATH", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)
    machine.install(path)
    shutil.copy(PROJECT, machine.root)
    image, cluster = {"PATH": machine.moved(f"{path}/bin:{SYSTEM_PATH}")}, machine.root / "cluster"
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
