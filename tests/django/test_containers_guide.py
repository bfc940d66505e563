"""docs/containers.md, with its own Procfile, leads to an alarm, to the web UI and to a deploy that waits."""

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from playwright.sync_api import Page, expect

from tests.harness import postgres
from tests.harness.browser import launched
from tests.harness.mailbox import mailbox
from tests.harness.pages import Shell, blocks, shows
from tests.harness.ports import free_ports
from tests.harness.receiver import receiver
from tests.harness.redis_broker import running as redis
from tests.harness.source_tree import ROOT
from tests.harness.stores import eventually
from tests.harness.wheel import Environment, wheel  # noqa: F401
from tests.manual.containers_guide import (
    ALARM,
    CHECKS,
    HOLD,
    INSTALL,
    PAGE,
    PROBE,
    PROCFILE,
    RELEASE,
    REPOSITORY,
    REQUIREMENT,
    START,
    VARIABLES,
    Team,
    append,
)
from tests.manual.example_site import EXAMPLE, answers
from tests.manual.first_switch import run_former_beat

pytestmark = pytest.mark.slow

MOUNT = blocks((ROOT / "docs" / "web-ui.md").read_text(), "python")[:2]

DATABASE = """
INSTALLED_APPS.remove("jobguard.fencing.django")
DATABASES["default"] = dict(ENGINE="django.db.backends.postgresql", NAME="app", USER="app")
DATABASES["default"].update(HOST="127.0.0.1", PORT={port})
CELERY_WORKER_CONCURRENCY = 1
"""
WSGI = """
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
"""
TASK = """
import logging, os, time
from celery import shared_task

@shared_task(name="shop.send_digest")
def send_digest():
    logging.getLogger(__name__).info("writing to 412 subscribers")
    if os.path.exists("broken"):
        raise ConnectionError("the mail server refuses")
    while os.path.exists("slow"):
        open("begun", "w").close()
        time.sleep(0.1)
"""
FILL = """
from django.contrib.auth.models import User
from django_celery_beat.models import IntervalSchedule
User.objects.create_superuser("ann", password="secret")
IntervalSchedule.objects.update(every=1, period="days")
"""
MAKE_DUE = """
from django.utils.timezone import now
from django_celery_beat.models import ClockedSchedule, PeriodicTask
clocked = ClockedSchedule.objects.create(clocked_time=now())
PeriodicTask.objects.create(name="welcome", task="shop.send_digest", clocked=clocked, one_off=True)
"""


def test_the_compose_file_has_the_procfiles_commands_and_the_probe() -> None:
    services = yaml.safe_load(*blocks(PAGE, "yaml"))["services"]
    del services["db"], services["broker"]
    (port,) = (each.partition(":")[2] for each in services["web"]["ports"])
    commands = dict(line.split(": ", 1) for line in PROCFILE.replace("$PORT", port).splitlines())
    commands["release"] = shlex.join(["sh", "-c", commands["release"]])
    assert {name: each["command"] for name, each in services.items()} == commands
    assert {each["env_file"] for each in services.values()} == {".env"}
    assert services["beat"]["healthcheck"]["test"] == PROBE[0].replace("$", "$$")


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    venv, shop, (port,) = Environment(tmp_path), tmp_path / "shop", free_ports(1)
    shutil.copytree(EXAMPLE, shop, ignore=shutil.ignore_patterns("*.db", "*.jobguard"))
    (shop / "shop" / "tasks.py").write_text(TASK)
    (shop / "shop" / "wsgi.py").write_text(WSGI)
    (shop / "requirements.txt").write_text("django-celery-beat\ncelery[redis]\ngunicorn\npsycopg2-binary\n")
    venv.install(f"--requirement={shop / 'requirements.txt'}")
    with (
        postgres.server(tmp_path) as database,
        redis(tmp_path / "redis") as broker,
        mailbox() as mail,
        receiver() as monitor,
        closing(Shell(shop)) as shell,
    ):
        append(shop / "shop" / "settings.py", DATABASE.format(port=database.port))
        team = Team(shop, venv, shell, f"http://127.0.0.1:{port}", database.url, mail, monitor)
        team.run(f"export PATH={venv.bin}:$PATH REDIS_URL={broker.url} PORT={port} TMPDIR={tmp_path}")
        team.run(f"python manage.py migrate -v0 && python manage.py shell -c {shlex.quote(FILL)}")
        run_former_beat(shell, "celery -A shop")
        yield team
        # honcho must end its own processes, because they have left the shell's session.
        shell.run("kill $(jobs -p); wait")


@pytest.mark.release
@pytest.mark.timeout(1500)
def test_a_team_gets_to_an_alarm_the_web_ui_and_a_deploy(wheel: Path, team: Team) -> None:  # noqa: F811
    set_up(team, wheel)
    probe_each_beat(team)
    with launched() as browser:
        page = browser.new_page()
        page.set_default_timeout(120_000)
        repair_a_failure(team, page)
        use_the_admin(team.site, page)
    deploy_while_a_job_runs(team)


def set_up(team: Team, built: Path) -> None:
    shop = team.shop
    append(
        shop / "requirements.txt", REQUIREMENT.replace(REPOSITORY, built.as_uri()).replace("[", "[django,")
    )
    for name, lines in zip(("settings.py", "urls.py"), MOUNT, strict=True):
        append(shop / "shop" / name, lines)
    variables = VARIABLES
    for example, ours in {
        "mailto://[^']*": team.mail.url,
        "https://shop.example.org": team.site,
        "https://monitor.example.org": team.monitor.url,
    }.items():
        variables = re.sub(example, ours, variables)
    (shop / ".env").write_text(f"DATABASE_URL={team.database_url}\n{variables}")
    (shop / "Procfile").write_text(PROCFILE.replace("0.0.0.0", "127.0.0.1"))

    wanted = INSTALL[0].replace("requirements.txt", str(shop / "requirements.txt")).split()[1:]
    team.venv.pip(*wanted, "--quiet", "--no-compile", "--constraint", str(ROOT / "constraints.txt"))
    assert not {"psycopg", "sqlalchemy"} & team.venv.packages()
    team.run(*RELEASE)
    team.run(*START)
    for command, *lines in CHECKS:
        team.wait_for(f"honcho run {command}", *lines)
    eventually(lambda: team.mail.mails, 120, "the test mail arrives")
    eventually(lambda: team.monitor.requests, 120, "the monitor gets a heartbeat")
    eventually(lambda: answers(f"{team.site}/admin/login/"), 120, "the site answers")


def probe_each_beat(team: Team) -> None:
    """Give each beat's file a /tmp of its own, as in a container. A container without a beat fails."""
    folder, probe = team.shop.parent, f"honcho run sh -c {shlex.quote(PROBE[0])}"
    eventually(lambda: len(list(folder.glob("jobguard-beat-*"))) == 2, 120, "both beats have started")
    said = []
    for file in folder.glob("jobguard-beat-*"):
        (own := folder / f"tmp-of-{file.name}").mkdir()
        assert team.shell.run(f"TMPDIR={own} {probe}")[0] == 1
        (own / file.name).hardlink_to(file)
        said.append(team.run(f"TMPDIR={own} {probe}"))
    standby, leader = sorted(said)
    assert shows(standby, PROBE[1:])
    assert leader.startswith("leader")


def repair_a_failure(team: Team, page: Page) -> None:
    (team.shop / "broken").touch()
    team.run("honcho run jobguard trigger digest")
    alarm = team.mail_about("digest failed")
    assert shows(alarm, ALARM.replace("https://jobs.example.org", f"{team.site}/admin/jobguard").splitlines())

    (link,) = re.findall(r"Run: (\S+)", alarm)
    page.goto(link)
    page.get_by_label("Username").fill("ann")
    page.get_by_label("Password").fill("secret")
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(link)
    expect(page.get_by_role("main")).to_contain_text("the mail server refuses")
    expect(page.get_by_role("main")).to_contain_text("writing to 412 subscribers")

    page.goto(f"{team.site}/admin/django_celery_beat/periodictask/")
    page.locator(".field-job_state").get_by_role("link", name="failed").click()
    expect(page.get_by_role("main")).to_contain_text("Silence its alarms")
    page.get_by_role("link", name="in the Django admin").click()
    expect(page.locator("#id_name")).to_have_value("digest")

    (team.shop / "broken").unlink()
    page.goto(link)
    page.get_by_role("link", name="Run it again").click()
    page.get_by_role("button", name="Run it again").click()
    team.mail_about("Recovered: digest failed")


def use_the_admin(site: str, page: Page) -> None:
    rows = f"{site}/admin/django_celery_beat/periodictask/"
    page.goto(rows)
    page.get_by_role("row", name="digest").get_by_role("checkbox").check()
    page.locator("select[name=action]").select_option(label="Run selected tasks")
    page.locator("button[name=index]").click()
    page.get_by_role("link", name="A new run").click()
    expect(page.get_by_role("main")).to_contain_text("Ran on celery@", timeout=120_000)
    run = page.url

    page.goto(rows)
    expect(page.locator(f'.field-last_verdict a[href="{run.removeprefix(site)}"]')).to_have_text("ran")
    page.goto(f"{site}/admin/jobguard/audit/")
    expect(page.get_by_role("row", name="Run selected tasks")).to_contain_text("ann")


def deploy_while_a_job_runs(team: Team) -> None:
    """The release step waits for the digest, and a job that is due meanwhile starts after the restart."""
    shop, log = team.shop, team.shop / "release.log"
    (shop / "slow").touch()
    team.run("honcho run jobguard trigger digest")
    eventually((shop / "begun").exists, 120, "the digest is running")
    append(shop / "shop" / "models.py", "class Coupon(models.Model):\n    pass\n")
    team.run(f"python manage.py makemigrations shop && touch {log}")
    team.run(f"{RELEASE[0]} > {log} 2>&1 &")
    eventually(lambda: "digest of" in log.read_text(), 120, "the release step waits")
    team.run(f"python manage.py shell -c {shlex.quote(MAKE_DUE)}")
    assert "Applying" not in log.read_text()

    (shop / "slow").unlink()
    team.run("wait $!")
    assert shows(log.read_text(), [*HOLD.splitlines(), "Applying shop.0003_coupon... OK"])
    team.wait_for("honcho run jobguard status", "until the beats and workers have restarted")
    assert "Ran on" not in team.shell.run("honcho run jobguard runs list --job welcome")[1]
    team.shell.run("kill $(jobs -p); wait")
    team.run(*START)
    team.wait_for("honcho run jobguard runs list --job welcome", "Ran on celery@")
    team.wait_for("honcho run jobguard status", "All is well.")
