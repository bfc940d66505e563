"""Live parts stay right, and a form acts on what its user saw, also after the Back button."""

import pytest
from playwright.sync_api import Page, expect

from jobguard import Client, observe
from jobguard.operate.config import put_config
from jobguard.runs.records.run import Verdict
from tests.harness.sample_records import ANN, done, ended
from tests.webui.stored_jobs import fail, path_of, planned_by_hand

pytestmark = pytest.mark.slow

PATIENCE_MS = 30_000


def test_older_continues_after_the_runs_that_are_shown(client: Client, tab: Page) -> None:
    def fail_runs(numbers: range) -> None:
        ended(client, *(done("poll", 1000 - each, Verdict.FAILED, f"number {each}!") for each in numbers))

    fail_runs(range(60))
    tab.goto("/runs/?job=poll")
    fail_runs(range(60, 80))
    expect(tab.get_by_text("number 79!")).to_be_visible(timeout=PATIENCE_MS)
    expect(tab.get_by_text("number 29!")).to_have_count(0)
    tab.get_by_role("link", name="Older").click()
    expect(tab.get_by_text("number 29!")).to_be_visible()


def test_a_card_goes_although_its_menu_was_used(client: Client, tab: Page) -> None:
    fail(client, "digest")
    tab.goto("/")
    card = tab.get_by_role("article", name="digest")
    for _ in ("open", "close"):
        card.get_by_text("More", exact=True).click()
    ended(client, done("digest", 0))
    expect(card).to_have_count(0, timeout=PATIENCE_MS)


def test_the_back_button_does_not_put_old_text_into_a_new_form(client: Client, tab: Page) -> None:
    put_config(client, "batch", 250, actor=ANN)
    tab.goto("/config/value?key=batch")
    tab.get_by_role("textbox", name="Value").fill("500")
    tab.get_by_role("link", name="All changes").click()
    tab.wait_for_url("**/audit/*")
    put_config(client, "batch", 300, actor=ANN)
    tab.go_back()
    with tab.expect_response(lambda answer: answer.request.method == "POST"):
        tab.get_by_role("button", name="Save").click()
    assert observe.config_value(client, "batch").value == 300


def test_a_backfill_never_starts_another_window_than_the_typed_one(client: Client, tab: Page) -> None:
    planned_by_hand(client, "hourly", "0 * * * *")
    tab.goto(f"{path_of('hourly')}/backfill?start=2025-11-01T00:00&end=2025-11-02T00:00&zone=UTC")
    tab.get_by_label("Until just before").fill("2025-11-01T03:00")
    tab.get_by_role("button", name="Start 24 runs").click()
    expect(tab.get_by_role("button", name="Start 3 runs")).to_be_visible()
    tab.get_by_label("Until just before").fill("2025-11-01T02:00")
    tab.keyboard.press("Enter")
    expect(tab.get_by_role("button", name="Start 2 runs")).to_be_visible()
    assert not observe.runs(client).items
    tab.get_by_role("button", name="Start 2 runs").click()
    expect(tab.get_by_text("2 runs of hourly will start.")).to_be_visible()
