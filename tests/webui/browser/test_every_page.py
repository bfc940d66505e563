"""Every page fits on a phone and on a wide screen, and can be read by everybody, in both themes."""

import pytest
from flask import Flask
from playwright.sync_api import Browser, Page, expect

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from jobguard_webui import auth
from tests.harness.browser import overflow, violations
from tests.harness.config_readers import silent_reader
from tests.harness.sample_records import NOT_SOON, done, ended, queue, run_of, worker
from tests.webui.browser.conftest import signed_in

pytestmark = pytest.mark.slow

ANN = Actor(by="ann", via="test", reason="asked_for_by_all_customers" * 15)


@pytest.mark.parametrize("width", [390, pytest.param(1440, marks=pytest.mark.release)])
@pytest.mark.parametrize("theme", ["light", pytest.param("dark", marks=pytest.mark.release)])
def test_every_page_fits_and_is_accessible(
    client: Client, app: Flask, browser: Browser, theme: str, width: int
) -> None:
    """This also holds for pages that are added later."""
    paths = [
        rule.rule
        for rule in app.url_map.iter_rules()
        if "GET" in (rule.methods or ()) and not rule.arguments
        if rule.endpoint not in auth.OPEN and not rule.rule.startswith(("/api/", "/metrics"))
    ]
    assert len(paths) > 8
    lease = client.grant(600).id
    worker(client, "prefork", lease=lease)
    for job in ("reports.tasks.digest_of_all_customers", "billing"):
        schedules.add(
            client, job, schedules.Definition(task="tasks.send_to_all", cron="30 2 * * *"), actor=ANN
        )
        run_of(client, job, lease=lease)
        ended(client, done(job, 100_000))
    schedules.pause(client, "billing", actor=ANN)
    client.put(client.key("config", "digest", "batch"), "500")
    with queue(client, "nightly", 2), signed_in(app, browser, color_scheme=theme) as tab:
        tab.set_viewport_size({"width": width, "height": 900})
        for path in paths:
            answer = tab.goto(path)
            assert answer
            assert answer.status < 500, path
            assert overflow(tab) == [], path
            assert violations(tab) == [], path


@pytest.mark.parametrize("width", [360, 390])
def test_on_a_phone_the_header_has_two_lines_and_a_menu(tab: Page, width: int) -> None:
    tab.set_viewport_size({"width": width, "height": 900})
    header = tab.get_by_role("banner").bounding_box()
    assert header
    assert header["height"] < 90
    for name in ("Locks", "Cluster"):
        expect(tab.get_by_role("link", name=name, exact=True)).to_be_visible()
    expect(tab.get_by_role("link", name="Audit")).to_be_hidden()
    tab.get_by_role("button", name="More").click()
    expect(tab.get_by_role("button", name="Sign out")).to_be_visible()
    tab.get_by_role("link", name="Audit").click()
    expect(tab.get_by_role("heading", name="Audit")).to_be_visible()


def test_on_a_wide_screen_the_header_has_one_line_even_in_a_wide_font(tab: Page) -> None:
    tab.set_viewport_size({"width": 1280, "height": 900})
    tab.evaluate("document.body.style.letterSpacing = '0.1em'")
    header = tab.get_by_role("banner").bounding_box()
    assert header
    assert (header["height"] < 60, overflow(tab)) == (True, [])


def test_ticked_jobs_stay_ticked_while_the_page_updates_itself(client: Client, tab: Page) -> None:
    for job in ("billing", "digest"):
        schedules.add(client, job, schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    tab.goto("/schedules/")
    expect(tab.get_by_role("button", name="Pause…")).to_be_hidden()
    tab.get_by_label("Select digest").check()
    tab.get_by_role("heading", name="Jobs").click()  # takes the focus from the box
    for _ in range(2):  # the second one is sent after the first was shown
        tab.wait_for_event("response", lambda answer: answer.url.endswith("/schedules/"))
    expect(tab.get_by_label("Select digest")).to_be_checked()
    tab.get_by_role("button", name="Run now…").click()
    expect(tab.get_by_role("heading", name="Start digest")).to_be_visible()


def test_a_values_page_with_its_readers_and_forms_fits_a_phone(client: Client, tab: Page) -> None:
    put_config(client, "db/host", "db1", actor=ANN)
    silent_reader(client, "web3.eu-central-1.compute.internal")
    put_config(client, "db/host", "db2", actor=ANN)
    tab.set_viewport_size({"width": 390, "height": 900})
    tab.goto("/config/value?key=db/host")
    tab.get_by_role("link", name="Roll back…").first.click()
    tab.get_by_text("Delete it").click()
    assert (overflow(tab), violations(tab)) == ([], [])
    tab.get_by_role("button", name="Roll back").click()
    expect(tab.locator("#now pre")).to_have_text("db1")
