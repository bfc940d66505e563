"""The commands and files of docs/django.md take examples/django to production.

They run in one shell, with the paths, ports and mail server of this test. The test stands in for pip and
systemd, and leaves out the commands that need root.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from jobguard import observe
from tests.harness.debian import NGINX, environment, program
from tests.harness.mailbox import Mailbox, mailbox
from tests.harness.nginx import MAIN
from tests.harness.pages import Shell, blocks, steps
from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.source_tree import ROOT
from tests.harness.stores import eventually
from tests.manual.example_site import EXAMPLE, answers
from tests.manual.first_switch import run_former_beat

_, BOTH_STORES, WEB_UI, *_ = (ROOT / "docs" / "django.md").read_text().split("\n## ")
PRODUCTION = re.sub(r"### With PostgreSQL.*?(?=###)", "", BOTH_STORES, flags=re.DOTALL)
OWN_SERVICES = {"shop-worker": "celery -A shop worker -c 1", "shop-beat": "celery -A shop beat"}
ADD_PEOPLE_AND_BREAK_THE_JOB = """
from django.contrib.auth.models import Permission, User
from django.db import connection
for name in ("ann", "zoë", "customer"):
    user = User.objects.create_user(name, password="secret", is_staff=name != "customer")
    user.user_permissions.add(Permission.objects.get(codename="view_periodictask"))
connection.cursor().execute("drop table shop_sent")
"""


def test_production_takes_at_most_fifteen_steps() -> None:
    by_hand = 1 + len(blocks(PRODUCTION, "(?:toml|ini)"))  # a folder is moved, and files are edited
    assert len(steps("".join(blocks(PRODUCTION, "console")))) + by_hand <= 15


def test_the_example_has_the_guides_view() -> None:
    (view,) = blocks(WEB_UI, "python")
    assert view in (EXAMPLE / "shop" / "urls.py").read_text()


class Server:
    """A folder that stands for a server's root, with the example in /srv/proj and a shell there."""

    def __init__(self, root: Path, broker: str, mail: Mailbox) -> None:
        self.root, self.mail, self.project = root, mail, root / "srv" / "proj"
        self.store, self.peer, self.django, self.web, self.nginx = free_ports(5)
        shutil.copytree(EXAMPLE, self.project, ignore=shutil.ignore_patterns("*.db", "*.jobguard"))
        self.path("/etc/systemd/system").mkdir(parents=True)
        self.shell = Shell(self.project)
        self.run(f"export REDIS_URL={broker}")
        self.run("python manage.py migrate", "Applying shop.0002")
        run_former_beat(self.shell, "celery -A shop")

    def moved(self, text: str) -> str:
        for there, here in {
            r"(?<![\w/])/(?=(opt|etc|var)/)": f"{self.root}/",
            r"sudo -u proj |\.venv/bin/": "",
            r"app1\.example\.org": f"127.0.0.1:{self.store}",
            r"relay\.example\.org:25": f"127.0.0.1:{self.mail.port}",
            r"https://monitor\.example\.org": f"http://127.0.0.1:{self.django}",
            r"127\.0\.0\.1:8000\b": f"127.0.0.1:{self.django}",
            r"127\.0\.0\.1:8001\b": f"127.0.0.1:{self.web}",
        }.items():
            text = re.sub(there, here, text)
        return text

    def path(self, name: str) -> Path:
        return Path(self.moved(name))

    def run(self, command: str, *lines: str) -> None:
        """Repeat a command until it succeeds, and prints `lines`."""
        checked = command if command.endswith("&") else f"{command} &&"
        eventually(
            lambda: self.shell.says(f"{checked} echo succeeded", [*lines, "succeeded\n"]),
            120,
            f"`{command}` says {lines}",
        )

    def follow(self, block: str) -> None:
        for command, *lines in steps(self.moved(block)):
            match command.split():
                case ["python3", "-m", "venv", venv, *_]:
                    Path(venv, "share/doc").mkdir(parents=True)
                    Path(venv, "share/doc/jobguard").symlink_to(ROOT)
                    Path(venv, "bin").symlink_to(Path(sys.executable).parent)
                case ["chown", "-R", _, folder]:
                    assert Path(folder).is_dir()
                case [_, "install", _] | ["useradd", *_] | ["systemctl", "reload", "nginx"]:
                    pass
                case ["systemctl", "enable", "--now", unit]:
                    self.start_unit(unit)
                case ["systemctl", "restart", *services]:
                    for name in services:
                        self.start_service(name, f"env $(cat shop.env) {OWN_SERVICES[name]}")
                case _:
                    self.run(command, *lines)

    def start_unit(self, name: str) -> None:
        unit = self.moved(self.path(f"/etc/systemd/system/{name}.service").read_text())
        variables = re.findall(r"^Environment=(.*)", unit, re.MULTILINE)
        variables += [f"$(cat {file})" for file in re.findall(r"^EnvironmentFile=-?(.*)", unit, re.MULTILINE)]
        (command,) = re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)
        self.start_service(name, f"env -i {' '.join(variables)} {command}")

    def start_service(self, name: str, command: str) -> None:
        """Give a service a session of its own, as systemd does.

        Linux shares the processors among sessions. On a busy machine, a store in the shell's session got so
        little time that no login succeeded.
        """
        self.run(f"setsid {command} > {name}.log 2>&1 &")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with redis(tmp_path / "redis") as broker, mailbox() as mail:
        server = Server(tmp_path, broker.url, mail)
        yield server
        server.shell.close()


@pytest.mark.release
@pytest.mark.timeout(600)
def test_the_steps_lead_to_an_alarm_and_djangos_login(server: Server) -> None:
    start_the_store, switch_on = blocks(PRODUCTION, "console")
    server.follow(start_the_store)
    shutil.rmtree(server.path("/etc/jobguard/admin"))
    with server.path("/etc/jobguard/app/settings.toml").open("a") as settings:
        settings.write(server.moved(*blocks(PRODUCTION, "toml")))
    variables = re.findall(r"^Environment=(.*\n)", *blocks(PRODUCTION, "ini"), re.MULTILINE)
    (server.project / "shop.env").write_text(server.moved("".join(variables)))
    server.follow(switch_on)
    server.run(server.moved("jobguard runs list --config-dir /etc/jobguard/app"), "Ran on celery@")

    (server.project / "add.py").write_text(ADD_PEOPLE_AND_BREAK_THE_JOB)
    server.run("python manage.py shell < add.py")
    eventually(lambda: "digest failed" in " ".join(server.mail.subjects), 180, "the alarm arrives")

    server.path("/etc/jobguard/web.env").write_text(server.moved(*blocks(WEB_UI, "ini")))
    server.follow(*blocks(WEB_UI, "console"))
    server.run(f"python manage.py runserver --noreload 127.0.0.1:{server.django} > django.log 2>&1 &")
    block = f"server {{ listen 127.0.0.1:{server.nginx}; location / {{ proxy_pass http://127.0.0.1:8000; }}"
    locations = (EXAMPLE / "nginx.conf").read_text()
    (server.root / "nginx.conf").write_text(MAIN.format(server=server.moved(f"{block}\n{locations}}}")))
    command = [program(*NGINX), "-p", server.root, "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(command, env=environment("nginx")) as nginx:
        try:
            site = f"http://127.0.0.1:{server.nginx}"
            eventually(lambda: answers(f"{site}/admin/login/"), 120, "Django answers through nginx")
            eventually(lambda: answers(f"http://127.0.0.1:{server.web}/readyz"), 120, "the web UI is ready")
            only_staff_get_in(site)
        finally:
            nginx.terminate()


def only_staff_get_in(site: str) -> None:
    for name, pausing in (("customer", 302), ("zoë", 403), ("ann", 303)):
        with requests.Session() as browser:
            browser.trust_env = False
            browser.headers.update({"X-Remote-User": "ann", "Sec-Fetch-Site": "same-origin"})
            login = browser.get(f"{site}/jobs/runs/")
            assert login.url == f"{site}/admin/login/?next=/jobs/runs/"
            form = {"username": name, "password": "secret", "csrfmiddlewaretoken": login.cookies["csrftoken"]}
            page = browser.post(login.url, form)
            assert (page.url == f"{site}/jobs/runs/" and name in page.text) == (name != "customer")
            pause = f"{site}/jobs/schedules/{observe.job_id('digest')}/pause"
            assert browser.post(pause, {"reason": "test"}, allow_redirects=False).status_code == pausing
