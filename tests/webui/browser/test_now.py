"""The first page in a real browser: few clicks fix what is wrong, also by keyboard and on a phone."""

import re
from datetime import timedelta

import msgspec
import pytest
from playwright.sync_api import Page, expect

from jobguard import Client, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Active, Open, Verdict
from tests.harness.browser import overflow, violations
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put, run_of
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

ANN = Actor(by="ann", via="test", reason="asked for")
NIGHTLY = schedules.Definition(task="t", cron=NOT_SOON)
LONG = "reports.monthly.customers." + "x" * 120
MARKUP = "<img src=x onerror=alert(1)>"


def fail(client: Client, *jobs: str, error: str) -> None:
    for job in jobs:
        schedules.add(client, job, NIGHTLY, actor=ANN)
        ended(client, msgspec.structs.replace(done(job, 60, Verdict.FAILED), error=error))


def hang(client: Client, job: str) -> None:
    keys = Keys(client.namespace)
    schedules.add(client, job, NIGHTLY, actor=ANN)
    ended(client, *(done(job, 86400 * day) for day in range(5, 1, -1)), done(job, 30, Verdict.SKIPPED))
    run = run_of(client, job, lease=client.grant(600).id)
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        since = msgspec.structs.replace(decode(kv.value, Active), since=NOW - timedelta(hours=24))
        put(client, key, since, kv.lease)


@pytest.mark.parametrize("width", [pytest.param(390, marks=pytest.mark.release), 1440])
def test_sixty_failed_jobs_run_again_with_two_clicks(client: Client, tab: Page, width: int) -> None:
    fail(client, *(f"job-{number:02}" for number in range(60)), error="OperationalError: connection refused")
    tab.set_viewport_size({"width": width, "height": 900})
    tab.reload()
    tab.get_by_role("link", name="Run all 60 again…").click()
    expect(tab.get_by_role("checkbox", checked=True)).to_have_count(60)
    tab.get_by_role("button", name="Run the selected jobs again").click()
    expect(tab.get_by_role("status").filter(has_text="60 runs start again now")).to_be_visible()
    opened = client.prefix(Keys(client.namespace).prefix("open")).kvs
    assert len({decode(kv.value, Open).job for kv in opened}) == 60


def test_the_menu_of_a_hanging_job_leads_to_its_release(client: Client, tab: Page) -> None:
    hang(client, "digest")
    tab.reload()
    expect(tab.get_by_role("heading", level=1)).to_have_text(
        "No beat leads, so no job is planned. 2 problems need attention."
    )
    card = tab.get_by_role("article", name="digest")
    expect(card).to_contain_text("One later run was skipped.")
    expect(card).to_contain_text("It usually takes 2.0 s.")
    stop, menu = card.get_by_role("link", name="Stop…"), card.get_by_label("More actions for digest")
    menu.click()
    assert (overflow(tab), violations(tab)) == ([], [])
    stop.focus()
    tab.keyboard.press("Escape")
    expect(menu).to_be_focused()
    expect(stop).to_be_hidden()
    menu.press("Enter")
    stop.focus()
    tab.keyboard.press("Enter")
    expect(tab.get_by_role("button", name="Stop digest")).to_be_visible()


def test_on_a_phone_the_first_problem_comes_before_the_numbers(client: Client, tab: Page) -> None:
    fail(client, "digest", error="no route to host")
    tab.set_viewport_size({"width": 360, "height": 640})
    expect(tab.get_by_role("article", name="digest")).to_be_visible()
    expect(tab.get_by_role("article").first).to_be_in_viewport(ratio=1)
    expect(tab.get_by_role("link", name="jobs healthy")).not_to_be_in_viewport()


def test_the_page_updates_itself_and_counts_in_the_title(client: Client, tab: Page) -> None:
    expect(tab).to_have_title("Now · jobguard")
    fail(client, "digest", error="no route to host")
    expect(tab).to_have_title("(2) Now · jobguard")
    expect(tab.get_by_role("article", name="digest")).to_be_visible()


@pytest.mark.parametrize(
    "width", [390, *(pytest.param(each, marks=pytest.mark.release) for each in (820, 1024, 1440))]
)
@pytest.mark.parametrize("theme", ["light", pytest.param("dark", marks=pytest.mark.release)])
def test_it_fits_and_is_accessible_with_any_names(client: Client, tab: Page, theme: str, width: int) -> None:
    fail(client, LONG, error=f"{MARKUP} {'long' * 200}")
    fail(client, MARKUP, *(f"{LONG}{number}" for number in range(12)), error="lost\n  <b>line 2</b>")
    hang(client, "digest")
    tab.emulate_media(color_scheme="dark" if theme == "dark" else "light")
    tab.on("dialog", lambda dialog: pytest.fail(f"a name or an error ran as a script: {dialog.message}"))
    tab.set_viewport_size({"width": width, "height": 900})
    tab.goto("/")
    expect(tab.get_by_role("article")).to_have_count(5)  # one is about the missing worker
    assert overflow(tab) == []
    assert violations(tab) == []
    tab.get_by_role("link", name="Run all 13 again…").click()
    assert overflow(tab) == []
    assert violations(tab) == []


def test_a_slash_begins_a_search(client: Client, tab: Page) -> None:
    schedules.add(client, "digest", NIGHTLY, actor=ANN)

    def is_known() -> bool:  # all viewers share a reading for up to two seconds
        tab.goto("/search/?q=digest")
        return tab.get_by_role("heading", name="digest", exact=True).is_visible()

    eventually(is_known, what="the new job is found")
    tab.goto("/runs/")
    tab.keyboard.press("/")
    tab.keyboard.type("a/b")  # in the field, it is a letter like others
    field = tab.get_by_role("searchbox", name="Search jobs")
    expect(field).to_have_value("a/b")
    field.fill("dig")
    tab.keyboard.press("Enter")
    expect(tab.get_by_role("heading", name="digest")).to_be_visible()


def test_undone_runs_are_one_line_on_a_phone_and_the_page_says_when_it_waits(
    client: Client, tab: Page
) -> None:
    fail(client, "digest", "export", error=MARKUP + LONG)
    ended(client, done("digest", 1), done("export", 1))
    tab.set_viewport_size({"width": 390, "height": 800})
    tab.reload()
    undone, control = tab.locator("#undone"), tab.get_by_role("button", name="Auto-refresh")
    assert undone.evaluate("part => part.offsetHeight") < 50
    undone.get_by_text("Some runs have gone wrong").click()
    expect(
        undone.get_by_text(re.compile(r"digest: the run due at (\w+ \d+ \w+, )?\d\d:\d\d failed"))
    ).to_be_visible()
    expect(control).to_have_text("Auto-refresh is paused")
    assert (overflow(tab), violations(tab)) == ([], [])
    undone.get_by_text("Some runs have gone wrong").click()
    control.focus()
    expect(control).to_have_text("Auto-refresh")
