"""docs/containers.md takes a FastAPI site from a wheel to an alarm, and to the pages behind its own login."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from tests.harness import postgres
from tests.harness.mailbox import mailbox
from tests.harness.pages import Shell, shows
from tests.harness.ports import free_ports
from tests.harness.receiver import receiver
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.harness.wheel import Environment, wheel  # noqa: F401
from tests.manual.containers_guide import (
    ALARM,
    CHECKS,
    PROCFILE,
    RELEASE,
    REPOSITORY,
    REQUIREMENT,
    START,
    VARIABLES,
    Team,
    append,
)
from tests.manual.example_site import answers
from tests.manual.mounted_sites import FASTAPI

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

CELERY = """
import os
from celery import Celery

app = Celery("shop", broker=os.environ["REDIS_URL"])
app.conf.worker_concurrency = 1
app.conf.beat_schedule = {"digest": {"task": "shop.send_digest", "schedule": 86400}}

@app.task(name="shop.send_digest")
def send_digest():
    if os.path.exists("broken"):
        raise ConnectionError("the mail server refuses")
"""
SITE = """
from types import SimpleNamespace
from fastapi import FastAPI, Response

app = FastAPI()

@app.get("/login/{name}")
def login(name: str, response: Response):
    response.set_cookie("session", name)

async def signed_in_user(request):
    name = request.cookies.get("session")
    return name and SimpleNamespace(email=f"{name}@example.org", is_superuser=name == "ann")
"""


@pytest.fixture
def team(wheel: Path, tmp_path: Path) -> Iterator[Team]:  # noqa: F811
    venv, shop, (port,) = Environment(tmp_path), tmp_path / "shop", free_ports(1)
    (shop / "shop").mkdir(parents=True)
    for name, text in {"__init__": "", "celery": CELERY, "main": SITE}.items():
        (shop / "shop" / f"{name}.py").write_text(text)
    ours = REQUIREMENT.replace(REPOSITORY, wheel.as_uri())
    theirs = "fastapi uvicorn celery[redis] psycopg2-binary flask a2wsgi honcho"
    (shop / "requirements.txt").write_text("\n".join([*theirs.split(), ours]))
    venv.install(f"--requirement={shop / 'requirements.txt'}")
    assert "django" not in venv.packages()
    with (
        postgres.server(tmp_path) as database,
        redis(tmp_path / "redis") as broker,
        mailbox() as mail,
        receiver() as monitor,
        closing(Shell(shop)) as shell,
    ):
        team = Team(shop, venv, shell, f"http://127.0.0.1:{port}", database.url, mail, monitor)
        team.run(f"export PATH={venv.bin}:$PATH REDIS_URL={broker.url} PORT={port} TMPDIR={tmp_path}")
        yield team
        # honcho must end its own processes, because they have left the shell's session.
        shell.run("kill $(jobs -p); wait")


def set_up(team: Team) -> None:
    append(team.shop / "shop" / "main.py", FASTAPI)
    variables = VARIABLES
    for example, ours in {
        "mailto://[^']*": team.mail.url,
        "https://shop.example.org.*": f"{team.site}/jobs/",
        "https://monitor.example.org": team.monitor.url,
    }.items():
        variables = re.sub(example, ours, variables)
    own = f"DATABASE_URL={team.database_url}\nJOBGUARD_WEB_TOKEN=a-long-and-random-text-for-a-test\n"
    (team.shop / ".env").write_text(own + variables)
    procfile = re.sub("gunicorn.*", "uvicorn shop.main:app --port $PORT --workers 2", PROCFILE)
    procfile = re.sub(r"python manage\.py migrate --check", "false", procfile)
    procfile = procfile.replace("python manage.py migrate", "true").replace(" --scheduler django", "")
    (team.shop / "Procfile").write_text(procfile)
    team.run(*RELEASE)
    team.run(*START)
    for command, *lines in CHECKS:
        team.wait_for(f"honcho run {command}", *lines)
    eventually(lambda: answers(f"{team.site}/login/customer"), 120, "the site answers")


def test_a_team_gets_to_an_alarm_and_to_the_pages_behind_its_own_login(team: Team, browser: Browser) -> None:
    set_up(team)
    (team.shop / "broken").touch()
    team.run("honcho run jobguard trigger digest")
    alarm = team.mail_about("digest failed")
    assert shows(alarm, re.sub(r"https://\S+/runs", f"{team.site}/jobs/runs", ALARM).splitlines())
    (link,) = re.findall(r"Run: (\S+)", alarm)

    with browser.new_context() as context:
        page = context.new_page()
        page.set_default_timeout(120_000)
        for visit in (link, f"{team.site}/login/customer"):
            page.goto(visit)
            page.goto(link)
            expect(page.locator("body")).to_contain_text("Sign in to this site first")
        page.goto(f"{team.site}/login/ann")
        page.goto(link)
        expect(page.get_by_role("main")).to_contain_text("the mail server refuses")
        (team.shop / "broken").unlink()
        page.get_by_role("link", name="Run it again").click()
        page.get_by_role("button", name="Run it again").click()
        expect(page.get_by_text("The run starts again now")).to_be_visible(timeout=60_000)
        team.mail_about("Recovered: digest failed")
        page.goto(f"{team.site}/jobs/audit/")
        expect(page.get_by_role("main")).to_contain_text("ann@example.org")
    team.wait_for("honcho run jobguard status", "All is well.")
