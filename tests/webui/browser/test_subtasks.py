"""The page of a run with subtasks, on a desk and on a phone."""

import pytest
from playwright.sync_api import Page, expect

from jobguard import Client, observe
from tests.harness.browser import overflow, violations
from tests.observe.fan_outs import fan_out, report
from tests.observe.scene import Scene

pytestmark = pytest.mark.slow


def test_the_failed_subtasks_of_a_run_can_be_read(
    client: Client, tab: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = fan_out(Scene(client, monkeypatch), 60, good=9000, bad=20, silent=980)
    tab.goto(f"/runs/{observe.run_id(run)}")
    tab.get_by_text("Task ids").click()
    expect(tab.get_by_text("id-a19")).to_be_visible()
    for width in (1280, 360):
        tab.set_viewport_size({"width": width, "height": 800})
        assert (overflow(tab), violations(tab)) == ([], [])


def test_an_operator_stops_the_waiting_for_subtasks(
    client: Client, tab: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene = Scene(client, monkeypatch)
    scene.awaits(600)
    tab.goto(f"/runs/{observe.run_id(report(scene, 600, good=9000, silent=1000, waits=True))}")
    tab.get_by_text("Stop waiting…").click()
    for width in (1280, 360):
        tab.set_viewport_size({"width": width, "height": 800})
        assert (overflow(tab), violations(tab)) == ([], [])
    tab.get_by_label("Reason").fill("the mail server is gone")
    tab.get_by_role("button", name="Stop this run").click()
    # The second badge comes from the jobs' health, which may need one refresh of the page.
    expect(tab.locator("#run .badge")).to_have_text(["stopped", "undone work"])
