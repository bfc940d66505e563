"""The forms that change jobs and locks, in a real browser: how many clicks they need, and what they tell."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from flask import Flask
from playwright.sync_api import Browser, Page, expect

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import StoredSchedule
from jobguard_webui import create_app
from jobguard_webui.app import STORE_TIMEOUT_S
from tests.harness.browser import overflow, violations
from tests.harness.sample_records import NOW, put, queue, run_of, worker
from tests.harness.stores import eventually, running
from tests.webui.browser.conftest import signed_in
from tests.webui.conftest import TOKEN

pytestmark = pytest.mark.slow

AUCKLAND = ZoneInfo("Pacific/Auckland")
EVIL = "reports.<script>alert('job')</script>.digest_of_all_customers"


def planned(client: Client, job: str) -> None:
    record = StoredSchedule(
        job=job, task="t", text="every 60 s", fingerprint="every 60000000 us", since=NOW - timedelta(hours=1)
    )
    put(client, Keys(client.namespace).schedule(job), record)


@pytest.mark.parametrize("scripts", [True, False], ids=["with JavaScript", "without"])
def test_a_pause_of_two_hours_takes_three_clicks(
    client: Client, app: Flask, browser: Browser, scripts: bool
) -> None:
    planned(client, "digest")
    with signed_in(app, browser, java_script_enabled=scripts) as tab:
        tab.get_by_role("link", name="Jobs", exact=True).click()
        tab.get_by_role("rowheader").get_by_role("link", name="digest").click()
        tab.get_by_label("Reason to pause").fill("mail server moves")
        tab.get_by_role("button", name="Pause for 2 hours").click()
        expect(tab.get_by_text("digest is paused until")).to_be_visible()
    found = observe.schedule(client, "digest")
    assert (found.paused_by, found.paused_why) == ("ada (shared token)", "mail server moves")
    assert found.paused_until is not None
    assert timedelta(minutes=110) < found.paused_until - datetime.now(UTC) <= timedelta(hours=2)


def test_until_eight_means_eight_where_the_viewer_is(client: Client, app: Flask, browser: Browser) -> None:
    planned(client, "digest")
    with signed_in(app, browser, timezone_id="Pacific/Auckland") as tab:
        tab.get_by_role("link", name="Jobs", exact=True).click()
        tab.get_by_role("rowheader").get_by_role("link", name="digest").click()
        tab.get_by_label("Reason to pause").fill("mail server moves")
        tab.get_by_role("button", name="Until 08:00").click()
        expect(tab.get_by_text(re.compile(r"digest is paused until .* 08:00\."))).to_be_visible()
    until = observe.schedule(client, "digest").paused_until
    assert until is not None
    assert f"{until.astimezone(AUCKLAND):%H:%M}" == "08:00"
    assert timedelta() < until - datetime.now(UTC) <= timedelta(hours=25)  # the clocks may change


def test_a_pause_works_by_keyboard_alone(client: Client, tab: Page) -> None:
    planned(client, "digest")
    tab.goto(f"/schedules/{observe.job_id('digest')}")
    tab.get_by_text("Pause the job").focus()
    tab.keyboard.press("Tab")
    tab.keyboard.type("mail server moves")
    for _ in range(3):  # to the third button
        tab.keyboard.press("Tab")
    tab.keyboard.press("Enter")
    expect(tab.get_by_text("digest is paused until resumed")).to_be_visible()
    assert observe.schedule(client, "digest").paused_until is None


def test_a_run_that_begins_meanwhile_is_named_before_the_job_is_started(client: Client, tab: Page) -> None:
    planned(client, "digest")
    tab.goto(f"/schedules/{observe.job_id('digest')}")
    expect(tab.get_by_role("heading", name="Running")).to_be_hidden()
    run_of(client, "digest", lease=client.grant(600).id)
    expect(tab.get_by_text("by the job's policy a new one is skipped")).to_be_visible()
    expect(tab.get_by_role("heading", name="Running")).to_be_visible()
    tab.get_by_role("link", name="Stop that run first").click()
    expect(tab.get_by_label("Run it again as attempt 2")).to_be_checked()
    tab.get_by_label("Reason").fill("it hangs")
    tab.get_by_label("Type the name to confirm").fill("digest")
    tab.get_by_role("button", name="Stop digest").click()
    expect(tab.get_by_text("The run starts again.")).to_be_visible()


def test_a_release_works_again_by_itself_once_the_store_does(browser: Browser, tmp_path: Path) -> None:
    with running("jobguard", tmp_path, 3) as cluster:
        patient = Client(cluster.endpoints, timeout=30)
        of_pages = patient.at(patient.urls, timeout=STORE_TIMEOUT_S)
        with queue(patient, "nightly"), signed_in(create_app(of_pages, token=TOKEN), browser) as tab:
            (lock,) = observe.locks(patient).items
            for node in cluster.nodes[1:]:
                node.kill()
            page = f"/locks/{lock.id}"
            eventually(lambda: tab.goto(page) and tab.get_by_text("Disabled: the store has no").is_visible())
            expect(tab.get_by_label("Reason")).to_be_disabled()
            for node in cluster.nodes[1:]:
                node.start()
            cluster.wait_healthy()
            # From here on, a pause of a busy host must not count as another outage.
            of_pages.timeout = patient.timeout
            expect(tab.get_by_label("Reason")).to_be_enabled(timeout=60_000)
            expect(tab.get_by_text("Disabled: the store has no")).to_be_hidden()
            tab.get_by_label("Reason").fill("stuck")
            tab.get_by_label("Type the name to confirm").fill("nightly")
            tab.get_by_role("button", name="Release nightly").click()
            expect(tab.get_by_text("nightly was released")).to_be_visible()


@pytest.mark.parametrize("theme", ["light", pytest.param("dark", marks=pytest.mark.release)])
def test_the_forms_fit_on_every_screen_and_show_names_as_text(
    client: Client, app: Flask, browser: Browser, theme: str
) -> None:
    lease = client.grant(600).id
    worker(client, "prefork", lease=lease)
    planned(client, EVIL)
    run_of(client, EVIL, lease=lease)
    schedules.pause(client, EVIL, actor=Actor(by=EVIL, via="test", reason=EVIL))
    (lock,) = observe.locks(client).items
    with signed_in(app, browser, color_scheme=theme) as tab:
        tab.on("dialog", lambda dialog: pytest.fail(f"a name was run as a script: {dialog.message}"))
        for path in (f"/schedules/{observe.job_id(EVIL)}", f"/locks/{lock.id}"):
            for width in (390, 1440):
                tab.set_viewport_size({"width": width, "height": 900})
                tab.goto(path)
                assert overflow(tab) == [], (path, width)
                assert violations(tab) == [], (path, width)


def test_dates_with_seconds_can_be_changed_to_full_minutes(client: Client, tab: Page) -> None:
    at, until = (datetime(2199, month, 1, 0, 0, 45, tzinfo=UTC) for month in (1, 6))
    definition = schedules.Definition(task="t", at=at, until=until)
    schedules.add(client, "sale", definition, actor=Actor(by="ann", via="test", reason=""))
    tab.goto(f"/schedules/{observe.job_id('sale')}/edit")
    tab.get_by_label("Date and time").fill("2199-02-01T06:00")
    tab.get_by_label("End date").fill("2199-03-01T06:00")
    tab.get_by_role("button", name="See what changes").click()
    expect(tab.get_by_text("until Fri 2199-03-01 06:00")).to_be_visible()


def test_enter_in_the_field_for_another_time_pauses_until_then(client: Client, tab: Page) -> None:
    planned(client, "digest")
    tab.goto(f"/schedules/{observe.job_id('digest')}")
    expect(tab.get_by_role("link", name="Pause…")).to_be_hidden()  # its form is in sight
    tab.set_viewport_size({"width": 390, "height": 800})
    tab.get_by_role("link", name="Pause…").click()
    expect(tab.get_by_label("Reason to pause")).to_be_focused()
    tab.keyboard.type("mail server moves")
    tab.get_by_text("Until another time").click()
    tab.get_by_label("Until", exact=True).fill("2199-01-02T09:00")
    tab.get_by_label("Until", exact=True).press("Enter")
    expect(tab.get_by_text("digest is paused until Wed 2199-01-02 09:00")).to_be_visible()


def test_one_box_selects_all_jobs(client: Client, tab: Page) -> None:
    for job in ("billing", "digest"):
        planned(client, job)
    tab.goto("/schedules/")
    expect(tab.get_by_label("Select digest")).to_be_visible(timeout=30_000)
    tab.get_by_label("Select all jobs").check()
    tab.get_by_role("button", name="Pause…").click()
    expect(tab.get_by_role("heading", name="Pause 2 jobs")).to_be_visible()


def test_open_pages_say_that_the_store_is_down_and_recover(browser: Browser, tmp_path: Path) -> None:
    with running("jobguard", tmp_path, 1) as cluster:
        app = create_app(Client(cluster.endpoints, timeout=STORE_TIMEOUT_S), token=TOKEN)
        with signed_in(app, browser) as tab:
            said = "The store does not answer in time. If it is down, no job can start."
            expect(tab.get_by_role("heading", name="No jobs yet")).to_be_visible(timeout=60_000)
            cluster.nodes[0].kill()
            expect(tab.get_by_text(said)).to_be_visible(timeout=60_000)
            expect(tab).to_have_title("Store unreachable · jobguard")
            expect(tab.get_by_text("store nodes up")).to_be_hidden()
            assert violations(tab) == []
            other = tab.context.new_page()
            other.goto("/cluster/")
            expect(other.get_by_role("heading", name=said)).to_be_visible()
            assert violations(other) == []
            cluster.nodes[0].start()
            expect(other.get_by_role("heading", name="Members")).to_be_visible(timeout=60_000)
            expect(tab.get_by_text("store nodes up")).to_be_visible(timeout=60_000)
            expect(tab).to_have_title("Now · jobguard")
