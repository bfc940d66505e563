"""The five steps of docs/django-app.md, from a wheel, lead to an alarm and to its repair in a browser."""

import re
import shlex
import shutil
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.harness import postgres
from tests.harness.browser import launched
from tests.harness.mailbox import Mailbox, mailbox
from tests.harness.pages import Shell, blocks, shows, steps
from tests.harness.ports import free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.processes.test_django_guide import EXAMPLE, ROOT, answers
from tests.processes.test_the_wheel import Environment, wheel  # noqa: F401 - a fixture

SET_UP = (ROOT / "docs" / "django-app.md").read_text().split("\n## ")[1]
DATABASE = """
INSTALLED_APPS.remove("jobguard.fencing.django")
DATABASES["default"] = dict(ENGINE="django.db.backends.postgresql", NAME="app", USER="app")
DATABASES["default"].update(HOST="127.0.0.1", PORT={port})
"""
TASK = """
import os
from celery import shared_task

@shared_task(name="shop.send_digest")
def send_digest():
    assert os.path.exists("fixed"), "the mail server refuses"
"""
FILL = """
from django.contrib.auth.models import User
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from django.utils.timezone import now, timedelta
User.objects.create_superuser("ann", password="secret")
IntervalSchedule.objects.update(every=1, period="days")
PeriodicTask.objects.update(last_run_at=now() - timedelta(hours=25))
"""


def test_it_takes_five_steps() -> None:
    assert re.findall(r"^\*\*(\d+)\. ", SET_UP, re.MULTILINE) == list("12345")


def append(path: Path, text: str) -> None:
    path.write_text(f"{path.read_text()}\n{text}")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_they_lead_to_an_alarm_and_the_pages_behind_the_login(wheel: Path, tmp_path: Path) -> None:  # noqa: F811
    venv, shop, (port,) = Environment(tmp_path), tmp_path / "shop", free_ports(1)
    site = f"http://127.0.0.1:{port}"
    for each in ("django-celery-beat", "celery[redis]", "psycopg2-binary"):
        venv.install(each)
    shutil.copytree(EXAMPLE, shop, ignore=shutil.ignore_patterns("*.db", "*.jobguard"))
    (shop / "shop" / "tasks.py").write_text(TASK)
    with postgres.server(tmp_path) as database, redis(tmp_path / "redis") as broker, mailbox() as mail:
        append(shop / "shop" / "settings.py", DATABASE.format(port=database.port))
        shell = Shell(shop)

        def run(command: str, *lines: str) -> None:
            code, printed = shell.run(command)
            assert code == 0
            assert shows(printed, list(lines))

        try:
            run(f"export PATH={venv.bin}:$PATH REDIS_URL={broker.url}")
            run(f"python manage.py migrate -v0 && python manage.py shell -c {shlex.quote(FILL)}")

            ((install,), test_alarm) = (steps(each)[0] for each in blocks(SET_UP, "console"))
            venv.install(shlex.split(install)[-1].replace("/path/to/jobguard", str(wheel)))
            assert not {"gunicorn", "psycopg", "sqlalchemy"} & venv.packages()
            for name, lines in zip(("settings.py", "urls.py"), blocks(SET_UP, "python"), strict=True):
                append(shop / "shop" / name, lines)
            here = {"postgres": database.url, "mailto": mail.url, "https": f"{site}/jobs/"}
            for name, value in re.findall(r"(\w+)=(\w+).*", *blocks(SET_UP, "ini")):
                run(f"export {name}='{here.get(value, value)}'")
            run("python manage.py migrate -v0")
            run(f"python manage.py runserver --noreload 127.0.0.1:{port} > site.log 2>&1 &")
            run("celery -A shop worker -c 1 > worker.log 2>&1 & celery -A shop beat > beat.log 2>&1 &")
            run(*test_alarm)

            eventually(lambda: answers(f"{site}/admin/login/"), 120, "the site answers")
            with launched() as browser:
                repair_the_job(browser.new_page(), mail, site, shop)
        finally:
            shell.close()


def repair_the_job(page: Page, mail: Mailbox, site: str, shop: Path) -> None:
    def alarms() -> list[str]:
        return [each.get_body("plain").get_content() for each in mail.mails if "digest" in each["Subject"]]

    page.set_default_timeout(120_000)
    link = re.findall(rf"{site}/jobs/\S+", eventually(alarms, 240, "the alarm arrives")[0])[0]
    page.goto(link)
    page.get_by_label("Username").fill("ann")
    page.get_by_label("Password").fill("secret")
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(link)
    expect(page.get_by_role("main")).to_contain_text("the mail server refuses")

    rows = f"{site}/admin/django_celery_beat/periodictask/"
    page.goto(rows)
    page.locator(".field-job_state").get_by_role("link", name="failed").click()
    page.get_by_role("link", name="in the Django admin").click()
    expect(page.locator("#id_name")).to_have_value("digest")

    (shop / "fixed").touch()
    page.goto(rows)
    page.get_by_role("row", name="digest").get_by_role("checkbox").check()
    page.locator("select[name=action]").select_option(label="Run selected tasks")
    page.locator("button[name=index]").click()
    page.get_by_role("link", name="A new run").click()
    expect(page.get_by_role("main")).to_contain_text("Ran on celery@", timeout=120_000)
    run = page.url

    page.goto(rows)
    expect(page.locator(f'.field-last_verdict a[href="{run.removeprefix(site)}"]')).to_have_text("ran")
    page.get_by_role("row", name="digest").locator(".field-job_state a").click()
    page.locator("#pause-reason").fill("a holiday")
    page.locator("#pause-reason").press("Enter")
    expect(page.get_by_role("main")).to_contain_text("digest is paused", timeout=120_000)
    page.goto(f"{site}/jobs/audit/")
    expect(page.get_by_role("row", name="Run selected tasks")).to_contain_text("ann")
