"""Hosts that are set up with the commands of docs/production.md."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.cli import main
from jobguard.errors import NotPermitted
from jobguard.settings import Settings
from tests.harness import forked
from tests.harness.gateway import Answer, Gateway
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")


class Site:
    """The operator's folder, and the programs that were started in it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.out = folder, folder / "cluster"
        self.port, _, self.web_port = free_ports(3)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("JOBGUARD_")}
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def jobguard(self, *words: object, user: str = "app", timeout_s: int = 30) -> Result:
        env = {"JOBGUARD_CONFIG_DIR": str(self.out / user), "JOBGUARD_TIMEOUT": str(timeout_s)}
        return CliRunner(env=env).invoke(main, list(map(str, words)), catch_exceptions=False)

    def succeeds(self, *words: object, user: str = "app") -> str:
        done = self.jobguard(*words, user=user)
        assert done.exit_code == 0, done.output
        return done.stdout

    def start(self, name: str, command: str) -> None:
        program, *words = command.split()
        with (self.folder / f"{name}.log").open("wb") as log:
            self.running[name] = forked.popen(
                [Path(sys.executable).with_name(program), *words],
                cwd=self.folder,
                env=self.env,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_node(self, host: str) -> None:
        self.start(host, f"jobguard store --config-dir cluster/{host} --data-dir data/{host}")

    def logs(self, name: str, text: str) -> None:
        log = self.folder / f"{name}.log"
        eventually(lambda: text in log.read_text(), 90, f"{log} says {text}")

    def stop(self, name: str) -> int:
        self.running[name].terminate()
        code = self.running[name].wait(60)
        del self.running[name]
        return code

    def client(self, user: str) -> Client:
        return Client.from_settings(Settings.from_folder(str(self.out / user)), timeout=30)

    def rejects_strangers(self, host: str) -> None:
        url, authority = f"https://{host}:{self.port}", self.out / "app" / "ca.pem"
        with Client(url, cacert=authority, timeout=30) as stranger, pytest.raises(NotPermitted):
            stranger.get("/jobguard/a", serializable=True)

    def get(self, path: str, headers: dict[str, str]) -> Answer:
        """Ask the web UI on a new connection, because it closes one that was idle for two seconds."""
        with Gateway(f"http://127.0.0.1:{self.web_port}") as web:
            return web.get(path, headers)

    def had_outage(self) -> bool:
        """Whether a busy host kept the store from answering a beat. `status` mentions that for a day."""
        logs = "".join(each.read_text() for each in self.folder.glob("beat*.log"))
        return "store does not answer" in logs or "cannot stand for election" in logs

    def becomes_well(self) -> None:
        said = ""

        def is_well() -> bool:
            nonlocal said
            said = self.jobguard("status").output
            only_that = said.startswith("Nothing is urgent. One thing can wait") and ": held up" in said
            return said.startswith("All is well.") or (only_that and self.had_outage())

        try:
            eventually(is_well, 60)
        except AssertionError:
            pytest.fail(f"status still says: {' '.join(said.split())}", pytrace=False)

    def backups(self, host: str) -> list[Path]:
        return list(self.folder.glob(f"data/{host}/backups/*.jobguard"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    for process in site.running.values():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
