"""The pages of the runs in a real browser: what fits on the screen, and what works by keyboard."""

import pytest
from msgspec.structs import replace
from playwright.sync_api import Page, expect

from jobguard import Client, observe
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Ground, Open, Verdict
from tests.harness.browser import overflow, violations
from tests.harness.sample_records import NOW, done, ended, put, run_of

pytestmark = pytest.mark.slow

WIDTHS = (390, *(pytest.param(each, marks=pytest.mark.release) for each in (820, 1024, 1440)))


@pytest.mark.parametrize("width", WIDTHS)
def test_the_runs_fit_on_every_screen(client: Client, tab: Page, width: int) -> None:
    run_of(client, "reports.tasks.digest_of_all_customers", lease=client.grant(600).id)
    why = "2026-11-24T02:00:00Z is running on worker-with-a-long-name-1 pid 4242 since 2026-11-24T02:00:01Z"
    ended(
        client,
        done("reports.tasks.digest_of_all_customers", 100_000, Verdict.SKIPPED, why),
        done("export", 60, Verdict.FAILED),
        done("nightly", 200_000),
    )
    tab.set_viewport_size({"width": width, "height": 900})
    tab.goto("/runs/")
    assert overflow(tab) == []
    assert violations(tab) == []


def test_only_a_phone_folds_the_filter(tab: Page) -> None:
    tab.goto("/runs/")
    expect(tab.get_by_label("Job contains")).to_be_visible()
    tab.set_viewport_size({"width": 390, "height": 900})
    expect(tab.get_by_label("Job contains")).to_be_hidden()
    tab.get_by_text("Filter the runs").press("Enter")
    expect(tab.get_by_label("Job contains")).to_be_visible()


def test_what_went_wrong_is_one_key_away(client: Client, tab: Page) -> None:
    overlapped = replace(done("digest", 3600, Verdict.SKIPPED), ground=Ground.IN_THE_WAY)
    ended(client, done("export", 3600, Verdict.FAILED), overlapped, done("a", 90_000))
    tab.get_by_role("link", name="Undone runs of the last 24 h").press("Enter")  # on the first page
    rows = tab.locator("tbody th")
    expect(rows).to_have_text(["export"])
    tab.locator(".several summary").press("Enter")
    assert violations(tab) == []
    tab.get_by_label("skipped").press("Space")
    tab.get_by_label("Job contains").fill("DIG")
    tab.keyboard.press("Enter")
    expect(rows).to_have_text(["digest"])
    tab.get_by_role("link", name="Show all").press("Enter")
    expect(rows).to_have_text(["a", "digest", "export"])


def test_a_waiting_run_is_stopped_on_its_page(client: Client, tab: Page) -> None:
    waiting = Open(n=1, r=0, job="digest", nominal=NOW, task="t", send_error="TypeError: no such argument")
    put(client, Keys(client.namespace).open(waiting.occurrence), waiting)
    tab.goto(f"/runs/{observe.run_id(waiting.occurrence)}")
    tab.get_by_text("Stop…").press("Enter")
    assert (overflow(tab), violations(tab)) == ([], [])
    tab.get_by_label("Reason").fill("wrong arguments")
    tab.keyboard.press("Enter")
    expect(tab.locator("#run")).to_contain_text("Ended while it was waiting, by ")
