"""From nothing to TLS, users, backups, two beats and the web UI, with the commands of docs/production.md."""

import os
import re
import shutil
import signal
import socket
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
from jobguard.runs.keys import Keys
from jobguard.settings import Settings
from tests.harness import forked
from tests.harness.gateway import Answer, Gateway
from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually

pytestmark = pytest.mark.release

PROJECT = """
import os
import sys
from celery import Celery

# A busy node must not count as lost.
if "doctor" in sys.argv:
    from jobguard.doctor import store
    from jobguard.observe.facts import cluster

    store._TIMEOUT_S = cluster.MEMBER_ANSWER_S = 30.0

app = Celery("proj", broker=os.environ["BROKER"])
app.conf.beat_schedule = {"hello": {"task": "proj.hello", "schedule": 2.0}}
# A busy host must not make a run late, missed or skipped.
app.conf.jobguard_jobs = {"hello": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}}


@app.task
def hello():
    pass
"""
HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
ADDED = "127.0.0.5"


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
            only_that = said.startswith("Nothing is urgent. One thing can wait.") and ": held up" in said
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


def test_a_secure_cluster_from_its_first_start_to_a_restore(site: Site) -> None:
    site.succeeds("cluster", "init", *(f"{host}:{site.port}" for host in HOSTS), "--out", site.out)
    the_nodes_never_serve_openly(site)
    with redis(site.folder / "redis") as broker:
        site.env |= {"BROKER": broker.url, "JOBGUARD_ENABLED": "1", "JOBGUARD_CONFIG_DIR": "cluster/app"}
        the_apps_folder_is_all_that_programs_need(site)
    certificates_are_renewed_and_a_host_is_added(site)
    a_lost_disk_is_replaced(site)
    a_backup_is_restored_with_its_users(site)


def the_nodes_never_serve_openly(site: Site) -> None:
    first = HOSTS[0]
    site.start_node(first)
    site.logs(first, "not serving clients until authentication is on")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((first, site.port)).close()
    assert site.stop(first) == 0
    for host in HOSTS:
        site.start_node(host)
    for host in HOSTS:
        site.logs(host, "ready:")
        site.rejects_strangers(host)
        site.logs(host, "backed up to")
    with site.client("app") as app, pytest.raises(NotPermitted):
        app.put("/other", "1")
    assert site.jobguard("cluster", "user", "list").exit_code != 0
    with site.client("app") as app:
        backups = app.status().backups
        assert backups is not None
        assert (backups.age_s is not None, backups.stopped) == (True, False)


def the_apps_folder_is_all_that_programs_need(site: Site) -> None:
    (site.folder / "proj.py").write_text(PROJECT)
    programs = {
        "worker": "celery -A proj worker --concurrency 1",
        "beat1": "celery -A proj beat --schedule beat1",
        "beat2": "celery -A proj beat --schedule beat2",
        "web": f"jobguard web --bind 127.0.0.1:{site.web_port}",
    }
    for name, command in programs.items():
        site.start(name, command)
    eventually(lambda: "Ran on celery@" in site.succeeds("runs", "list"), 90, "the job runs")
    site.logs("web", f"Sign in with the token in {site.out / 'app' / 'web-token'}")
    token = {"Authorization": f"Bearer {(site.out / 'app' / 'web-token').read_text().strip()}"}
    assert site.get("/api/v1/cluster", {}).status == 401
    eventually(lambda: b'"well"' in site.get("/api/v1/cluster", token).body, 60, "the UI sees the store")
    site.becomes_well()
    eventually(lambda: "1 stands by" in site.jobguard("doctor").stdout, 60, "both beats are up")
    site.start("doctor", "celery -A proj jobguard doctor")
    assert site.running["doctor"].wait(90) == 0
    findings = (site.folder / "doctor.log").read_text()
    if site.had_outage():
        findings = re.sub(r"warn +jobs +An outage of the store.*", "", findings)
    assert set(re.findall(r"^(?:warn|fail) +(\w+)", findings, re.MULTILINE)) == {"notify", "heartbeat"}, (
        findings
    )
    site.start("run", "jobguard run --lock nightly -- touch done")
    assert site.running["run"].wait(90) == 0
    assert (site.folder / "done").exists()
    for name in programs:
        assert site.stop(name) == 0


def certificates_are_renewed_and_a_host_is_added(site: Site) -> None:
    site.succeeds("cluster", "renew", "--out", site.out)
    for _ in range(2):  # as after an interruption
        site.succeeds("cluster", "add-host", f"{ADDED}:{site.port}", "--out", site.out)
    site.start_node(ADDED)
    site.logs(ADDED, "ready:")
    site.rejects_strangers(ADDED)
    with site.client("app") as app:
        assert len(app.urls) == 4
        eventually(lambda: [each.isLearner for each in app.members()] == [False] * 4, 60, "the fourth votes")
    assert "a member already" in site.succeeds(
        "cluster", "add-host", f"{ADDED}:{site.port}", "--out", site.out
    )
    taken = site.jobguard("cluster", "add-host", f"s5={ADDED}:{site.port}", "--out", site.out)
    assert ("has this name or this address" in taken.stderr, (site.out / "s5").exists()) == (True, False)


def a_lost_disk_is_replaced(site: Site) -> None:
    """In the order of a pod, which is restarted before the operator has done anything."""
    host = HOSTS[2]
    assert site.stop(host) == 0
    shutil.rmtree(site.folder / "data" / host)
    site.start_node(host)
    assert site.running[host].wait(90) == 1
    site.logs(host, "member replace")
    site.succeeds("cluster", "member", "replace", host, "--config-dir", site.out / "admin")
    site.start_node(host)
    site.logs(host, "ready:")
    site.rejects_strangers(host)
    site.logs(host, "backed up to")


def a_backup_is_restored_with_its_users(site: Site) -> None:
    site.succeeds("store", "backup", site.folder / "by-hand.jobguard", user="admin")
    site.succeeds("schedules", "add", "yearly", "--task", "proj.hello", "--cron", "0 0 1 1 *")
    site.succeeds("pause", "hello", "--reason", "for the move")
    site.succeeds("config", "set", "limit", "42")
    kept = what_operators_made(site)
    backup = next_scheduled_backup(site, HOSTS[0])
    for host in (ADDED, *HOSTS):
        assert site.stop(host) == 0
    backup = backup.rename(site.folder / backup.name)
    (site.folder / "data").rename(site.folder / "old")
    for host in HOSTS[:2]:
        data = site.folder / "data" / host
        site.succeeds("store", "restore", backup, "--config-dir", site.out / host, "--data-dir", data)
        site.start_node(host)
    site.logs(HOSTS[0], "ready:")
    site.rejects_strangers(HOSTS[0])
    assert what_operators_made(site) == kept
    assert "Ran on celery@" in site.succeeds("runs", "list")
    site.succeeds("config", "set", "restored", "true")


def what_operators_made(site: Site) -> dict[bytes, bytes]:
    with site.client("app") as app:
        parts = ("schedules", "controls", "config", "done", "audit")
        found = [app.prefix(Keys().prefix(part)).kvs for part in parts]
    assert all(found)
    return {kv.key: kv.value for kvs in found for kv in kvs}


def next_scheduled_backup(site: Site, host: str) -> Path:
    """Make the first backup, which is empty, two hours older. A node that starts sees that one is due."""
    (first,) = site.backups(host)
    os.utime(first, (first.stat().st_mtime - 7200,) * 2)
    assert site.stop(host) == 0
    site.start_node(host)
    site.logs(host, "backed up to")
    (second,) = {*site.backups(host)} - {first}
    return second
